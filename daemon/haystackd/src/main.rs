//! The `haystackd` executable.

/// mimalloc fragments the heap less than glibc's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    haystackd::main()
}
