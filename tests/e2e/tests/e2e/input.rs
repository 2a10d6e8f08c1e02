//! `haystackctl` exits 0 only if it read its input as intended and delivered its output.

use std::fs::File;
use std::process::{Command, Stdio};

use haystack_e2e::{Dev, binary, feed, text};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn argument_that_looks_like_a_flag_is_rejected_unless_it_follows_a_double_dash() {
    let dev = Dev::start(&["--nodes", "1"]);
    for value in ["-hunter2", "-h", "--help", "--help=x", "-V", "-Very", "-5", "--json=no"] {
        for line in [
            "put k @",
            "put @ v",
            "cas k --absent @",
            "replace n1 @",
            "config set repair_after @",
            "get k --cluster @",
            "@ put k v",
        ] {
            let output = dev.ctl(&words(&line.replace('@', value)));
            assert_eq!(output.status.code(), Some(2), "{line} with {value}");
            assert!(!line.starts_with("put") || text(&output.stderr).contains("`--`"), "{line} with {value}");
        }
        assert!(dev.ctl(&["put", "--", value, value]).status.success());
        assert!(dev.ctl(&["cas", "--expect", value, "--", value, "new"]).status.success(), "{value}");
    }
    assert_eq!(dev.ctl(&words("get k")).status.code(), Some(1));
    assert_eq!(dev.ctl(&words("remove n1 --accept-data-loss=no")).status.code(), Some(2));
    for line in ["put help =x", "cas help --expect==x help --timeout 1min"] {
        assert!(dev.ctl(&words(line)).status.success(), "{line}");
    }
    assert_eq!(dev.ctl(&words("get help")).stdout, b"help");
}

#[test]
fn ambiguous_input_writes_nothing_until_the_format_is_given() {
    let dev = Dev::start(&["--nodes", "1"]);
    let load = |line| feed(&mut dev.ctl_command(&words(line)), b"oslo,\"n,o\"\r\n").status.code();
    assert_eq!(load("load -"), Some(2));
    assert_eq!(load("load - --format csv"), Some(0));
    assert_eq!(text(&dev.ctl(&["dump"]).stdout), "oslo\tn,o\n");
}

#[test]
fn lost_output_is_an_error_unless_the_reader_closed_the_pipe() {
    let dev = Dev::start(&["--nodes", "1"]);
    // The value exceeds a pipe's buffer, so printing it to a closed pipe fails even if a concurrently forked process
    // briefly holds the read end.
    assert!(feed(&mut dev.ctl_command(&words("put big -")), &[b'x'; 200_000]).status.success());
    let run = |line, out: Stdio| dev.ctl_command(&words(line)).stdout(out).output().unwrap().status.code();
    for line in ["get big", "dump", "events", "partitions"] {
        let (_, closed) = std::io::pipe().unwrap();
        assert_eq!(run(line, closed.into()), Some(0), "{line}");
    }
    for line in ["put k v", "get k", "dump", "key new", "status", "--version"] {
        assert_eq!(run(line, File::create("/dev/full").unwrap().into()), Some(2), "{line}");
    }
}

#[test]
fn init_creates_its_directory_and_a_valid_config_for_any_port() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("new");
    let run = |program, args: &[&str], path: &std::path::Path| {
        let output = Command::new(binary(program)).args(args).arg(path).output().unwrap();
        assert!(output.status.success(), "{}", text(&output.stderr));
    };
    run("haystackctl", &["init", "127.0.0.1:17431", "--dir"], &dir);
    run("haystackd", &["check-config"], &dir.join("haystackd.toml"));
}
