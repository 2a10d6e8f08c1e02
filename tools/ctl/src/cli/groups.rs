//! Groups the commands of `--help` by task, which clap cannot do.

use std::sync::LazyLock;

/// Each heading with its commands. A test checks that every command is here once.
const GROUPS: [(&str, &[&str]); 7] = [
    (
        "Read and write keys",
        &["get", "put", "delete", "cas", "incr", "ttl", "expire", "persist", "txn", "list", "watch", "lock"],
    ),
    ("Set up hosts", &["init", "install", "bundle", "certificate", "refresh", "kubernetes", "completions"]),
    (
        "Inspect the cluster",
        &[
            "status",
            "top",
            "members",
            "addresses",
            "partitions",
            "coordinator",
            "where",
            "events",
            "wait",
            "verify",
            "bug-report",
        ],
    ),
    ("Manage users, keys and settings", &["user", "key", "config", "cache"]),
    ("Back up and copy data", &["backup", "restore", "dump", "load", "import", "export"]),
    (
        "Change nodes and partitions",
        &[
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
    ("Upgrade and recover", &["rolling-check", "upgrade", "recover", "found"]),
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
    let group = |(heading, commands): &(&str, &[&str])| {
        Some(format!("  {heading}:\n{}\n", commands.iter().map(entry).collect::<Option<String>>()?))
    };
    let groups: Option<String> = GROUPS.iter().map(group).collect();
    groups.map_or_else(|| help.to_owned(), |groups| format!("{before}{TITLE}{groups}{after}"))
}
