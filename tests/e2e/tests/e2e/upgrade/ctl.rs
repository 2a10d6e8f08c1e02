//! Runs the `haystackctl` of any release.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;

use haystack_e2e::{Cluster, feed, text};
use serde_json::Value;

/// One release's `haystackctl`, with the addresses and the key of a cluster.
pub(super) struct Ctl {
    program: PathBuf,
    template: Command,
}

impl Ctl {
    pub(super) fn new(program: PathBuf, cluster: &Cluster) -> Self {
        Self { program, template: cluster.ctl_command(&["--timeout", "120"]) }
    }

    pub(super) fn command(&self, line: &str) -> Command {
        let mut command = Command::new(&self.program);
        command.args(self.template.get_args()).args(line.split(' '));
        command
    }

    /// Runs a command line, checks its exit status and returns its output.
    pub(super) fn run(&self, line: &str, input: &str, status: i32) -> String {
        let mut command = self.command(line);
        let output = feed(&mut command, input.as_bytes());
        let out = text(&output.stdout);
        let err = text(&output.stderr);
        assert_eq!(output.status.code(), Some(status), "{command:?}\n{out}{err}");
        out
    }

    pub(super) fn ok(&self, line: &str) -> String {
        self.run(line, "", 0)
    }

    /// Runs a command line that must be refused, and returns its standard error.
    pub(super) fn refusal(&self, line: &str) -> String {
        let output = self.command(line).output().unwrap();
        assert_eq!(output.status.code(), Some(3), "{line}: {output:?}");
        text(&output.stderr)
    }

    pub(super) fn backup(&self) -> Vec<u8> {
        let output = self.command("backup -").output().unwrap();
        assert!(output.status.success(), "{}", text(&output.stderr));
        output.stdout
    }

    /// Runs a command line that reads a backup or a dump from standard input.
    pub(super) fn read(&self, line: &str, file: &[u8]) {
        let output = feed(&mut self.command(line), file);
        assert!(output.status.success(), "{line}: {}", text(&output.stderr));
    }

    /// Takes a lock, and returns its fencing token.
    pub(super) fn token(&self) -> u64 {
        self.ok("lock job -- printenv HAYSTACK_FENCING_TOKEN").trim().parse().unwrap()
    }

    pub(super) fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("--json {line}"))).unwrap()
    }

    /// Loads `count` records with keys that start with `data-`, and returns them as lines of a dump.
    pub(super) fn load(&self, batch: &str, count: usize) -> BTreeSet<String> {
        let record = |n: usize| format!("data-{batch}-{n}\t{}\n", n.to_string().repeat(1 + n % 100));
        let input: String = (0..count).map(record).collect();
        self.run("load -", &input, 0);
        input.lines().map(str::to_owned).collect()
    }

    pub(super) fn assert_data(&self, expected: &BTreeSet<String>) {
        let dump = self.ok("dump");
        let found = dump.lines().filter(|line| line.starts_with("data-")).map(str::to_owned).collect();
        let wrong: Vec<&String> = expected.symmetric_difference(&found).collect();
        assert!(wrong.is_empty(), "{} records differ, the first: {}", wrong.len(), wrong[0]);
    }
}
