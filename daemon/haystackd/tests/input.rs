//! Spellings and encodings of the command line, the config file and the key file.
//!
//! Cargo builds a package's programs for its integration tests, so this file also makes `cargo test` build the daemon.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs::{self, File};
use std::process::Command;

use tempfile::NamedTempFile;

const FOUNDERS: &str = "founders = [\"127.0.0.1\"]\n";

fn haystackd(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_haystackd"));
    command.args(args).env_clear();
    command
}

/// The exit status, standard output and standard error of a run.
fn outcome(args: &[&str]) -> (i32, String, String) {
    let output = haystackd(args).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

fn file(bytes: impl AsRef<[u8]>) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    fs::write(&file, bytes).unwrap();
    file
}

fn check(bytes: impl AsRef<[u8]>) -> (i32, String, String) {
    outcome(&["check-config", file(bytes).path().to_str().unwrap()])
}

#[test]
fn values_that_look_like_flags_are_usage_errors() {
    for line in [
        "run --name -h",
        "run --zone -hall",
        "run --cluster --help",
        "dev --nodes -1",
        "check-config -host.toml",
        "check-config f -h",
        "-V run",
        "-Vx",
    ] {
        let (code, out, _) = outcome(&line.split(' ').collect::<Vec<_>>());
        assert_eq!((code, &*out), (2, ""), "{line}");
    }
}

#[test]
fn file_and_flags_accept_the_same_units() {
    for (key, value, shown) in [
        ("repair_after", "30s", "30"),
        ("repair_after", "1500ms", "1.5"),
        ("read_lease", "0.3s", "300"),
        ("busy_poll", "50us", "50"),
        ("leave_on_stop", "Yes", "true"),
        ("value_limit", "64 kib", "\"64KiB\""),
        ("log_level", "INFO,Links=DEBG", "\"info,links=debug\""),
    ] {
        let (_, out, error) = check(format!("{FOUNDERS}{key} = \"{value}\""));
        assert!(out.contains(&format!("{key} = {shown}\n")), "{key}: {out}{error}");
        // Without `founders` the daemon validates all flags and exits.
        let flag = format!("--{}", key.replace('_', "-"));
        let (code, _, error) = outcome(&["run", &flag, value]);
        assert!(code == 78 && !error.contains(&flag), "{error}");
    }
    assert!(check("repair_after = 30s").2.contains("repair_after = \"30s\""));
}

#[test]
fn config_and_key_files_may_have_a_byte_order_mark_or_be_utf16() {
    let encodings: [fn(String) -> Vec<u8>; 2] =
        [String::into_bytes, |text| text.encode_utf16().flat_map(u16::to_le_bytes).collect()];
    for encode in encodings {
        let key = file(encode(format!("\u{feff}{}", haystack_wire::keys::new_cluster_key([7; 32]))));
        let (code, _, error) = check(encode(format!("\u{feff}{FOUNDERS}key_file = {:?}\r\n", key.path())));
        assert_eq!(code, 0, "{error}");
    }
}

#[test]
fn failed_write_to_stdout_exits_with_71() {
    let config = file(FOUNDERS);
    for args in [&["--version"][..], &["--help"], &["check-config", config.path().to_str().unwrap()]] {
        let output = haystackd(args).stdout(File::create("/dev/full").unwrap()).output().unwrap();
        assert_eq!(output.status.code(), Some(71), "{args:?}");
    }
}
