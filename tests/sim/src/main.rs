//! The simulator's program.

fn main() -> std::process::ExitCode {
    haystack_sim::cli::main()
}
