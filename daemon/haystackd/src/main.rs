//! The `haystackd` executable.

/// Stores a million small records in a tenth less memory than glibc's allocator, which fragments more.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    haystackd::main()
}
