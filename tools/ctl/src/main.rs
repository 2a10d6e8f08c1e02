//! The `haystackctl` executable.

fn main() -> std::process::ExitCode {
    haystackctl::main()
}
