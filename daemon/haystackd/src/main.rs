//! The `haystackd` executable.

/// mimalloc fragments the heap less than glibc's allocator.
#[global_allocator]
static ALLOCATOR: haystack_allocator::MiMalloc = haystack_allocator::MiMalloc;

fn main() -> std::process::ExitCode {
    haystackd::main()
}
