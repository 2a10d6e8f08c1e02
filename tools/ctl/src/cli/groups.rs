//! The layout of `--help`. It groups the commands by task, which clap cannot do.

use std::sync::LazyLock;

/// The exit statuses, for `--help`.
pub(super) const EXIT_STATUS: &str = "EXIT STATUS:
    0  success; `status`: ok
    1  key not found, comparison failed, or lock held; `status`: degraded; `--wait`, `rolling-check`: not yet complete
    2  invalid command line, invalid or unreadable input, or failed output
    3  refused: nothing was changed
    4  outcome unknown: the write or admin request may have been applied
    5  unreachable: no node or leader responded in time, and nothing was changed; `status`: unavailable

Put `--` before keys and values that may start with `-`: haystackctl put -- -5 minus

SIGNALS:
    Ctrl-C, SIGTERM and SIGHUP end a command with the status 128 plus the signal. These commands clean up first:
    watch                     prints its resume token, and exits 0
    load                      finishes the records in flight, and prints where to resume
    backup                    removes its temporary file, and exits 1
    restore, delete --prefix  say what is left, and exit 1; so does --wait after Ctrl-C
    events --follow           exits 0 after Ctrl-C
    verify                    removes its keys, and reports its result
    A second signal skips the cleanup, except in `backup`";

/// Each heading with its commands. A test checks that every command is here once.
const GROUPS: [(&str, &[&str]); 9] = [
    (
        "Everyday commands",
        &["status", "get", "put", "cas", "delete", "list", "watch", "top", "events", "backup"],
    ),
    (
        "Change membership and partitions",
        &[
            "members",
            "init",
            "drain",
            "keep",
            "remove",
            "replace",
            "rebalance",
            "set",
            "split",
            "transfer-leader",
            "plans",
            "abort",
        ],
    ),
    ("Update, expire and lock keys", &["incr", "ttl", "expire", "persist", "txn", "lock", "register"]),
    (
        "Inspect the cluster",
        &["addresses", "partitions", "coordinator", "where", "wait", "verify", "bug-report"],
    ),
    ("Manage encryption and settings", &["key", "config", "cache", "completions"]),
    ("Restore and copy data", &["restore", "dump", "load"]),
    ("Upgrade and recover", &["rolling-check", "upgrade", "recover", "found"]),
    ("Serve Redis clients", &["install", "bundle", "user", "certificate", "authority", "import", "export"]),
    ("Internal commands, which systemd and the Helm chart run", &["refresh", "kubernetes"]),
];

/// The names of the commands.
pub(super) static COMMANDS: LazyLock<Vec<&str>> =
    LazyLock::new(|| GROUPS.iter().flat_map(|(_, commands)| commands.iter().copied()).collect());

/// Sorts the commands in the program's help under their headings. The help of a command stays as it is.
pub(super) fn regroup(help: &str) -> String {
    const TITLE: &str = "SUBCOMMANDS:\n";
    let Some((before, rest)) = help.split_once(TITLE) else { return help.to_owned() };
    let (list, after) = rest.split_once("\n\n").unwrap_or((rest, ""));
    // On a narrow terminal, an entry continues in lines that are indented further.
    let mut entries: Vec<String> = Vec::new();
    for line in list.lines() {
        match entries.last_mut().filter(|_| line.starts_with("     ")) {
            Some(entry) => *entry += &format!("{line}\n"),
            None => entries.push(format!("{line}\n")),
        }
    }
    let entry = |command: &&str| {
        entries.iter().find(|entry| entry.split_whitespace().next() == Some(command)).cloned()
    };
    let group = |(heading, commands): (&str, &[&str])| {
        Some(format!("  {heading}:\n{}\n", commands.iter().map(entry).collect::<Option<String>>()?))
    };
    let groups: Option<String> = GROUPS.into_iter().map(group).collect();
    groups.map_or_else(|| help.to_owned(), |groups| format!("{before}{TITLE}{groups}{after}"))
}
