//! Checks of the basic operations, which must hold on any healthy cluster.

use std::process::Command;

use crate::{feed, poll, text};

/// Builds a `haystackctl` command with these arguments for the cluster under test.
pub type Ctl<'a> = &'a dyn Fn(&[&str]) -> Command;

/// Checks the output and the exit status of `get`, `put`, `cas` and `delete`, on the key `greeting`.
pub fn check_exit_statuses(ctl: Ctl) {
    let cases: &[(&[&str], i32, Option<&str>)] = &[
        (&["get", "greeting"], 1, None),
        (&["put", "greeting", "hello"], 0, None),
        (&["get", "greeting"], 0, Some("hello")),
        (&["cas", "greeting", "--expect", "hello", "salut"], 0, None),
        (&["cas", "greeting", "--expect", "hello", "hallo"], 1, None),
        (&["cas", "greeting", "--absent", "hallo"], 1, None),
        (&["get", "greeting"], 0, Some("salut")),
        (&["delete", "greeting"], 0, None),
        (&["get", "greeting"], 1, None),
        (&["cas", "greeting", "--absent", "again"], 0, None),
        (&["get", "greeting"], 0, Some("again")),
        (&["wait", "--ready"], 0, None),
        (&["no-such-command"], 2, None),
        (&["get"], 2, None),
    ];
    for (args, code, expected) in cases {
        let output = ctl(args).output().unwrap();
        let said = format!("{args:?}: {}{}", text(&output.stdout), text(&output.stderr));
        assert_eq!(output.status.code(), Some(*code), "{said}");
        if let Some(expected) = expected {
            assert_eq!(text(&output.stdout).trim_end(), *expected, "{said}");
        }
    }
    poll("a healthy status", || ctl(&["status"]).output().unwrap().status.success().then_some(()));
}

/// Checks that a value with every byte can be read through each daemon.
pub fn check_binary_value(ctl: Ctl, addresses: &[String]) {
    let value: Vec<u8> = (0..=255).collect();
    let output = feed(&mut ctl(&["put", "bytes", "-"]), &value);
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    for addr in addresses {
        // A daemon that is not the leader forwards the request.
        let output = ctl(&["get", "bytes", "--connect", addr]).output().unwrap();
        assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
        assert_eq!(output.stdout, value, "through {addr}");
    }
}
