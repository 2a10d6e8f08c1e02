//! The `haystackd` executable.

/// With a million small records, mimalloc uses 10% less memory than glibc's allocator, which fragments more.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    haystackd::main()
}
