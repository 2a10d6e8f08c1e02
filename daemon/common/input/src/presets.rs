//! The lines of a generated config that the operator's own settings override.
//!
//! Scripts add keys to the config that `haystackctl init` writes, and TOML forbids a repeated key. Each key that `init`
//! begins to write would therefore break the scripts that add it.

/// The lines that some releases of `init` write, and others do not. Stored configs may have any of them.
const PRESETS: [&str; 5] = [
    "partitions = \"auto\"",
    "memory_ceiling = \"auto\"",
    "memory_share = \"most\"",
    "resp_threads = \"auto\"",
    "resp_redeliver = \"unread\"",
];

/// The comment that `init --in-memory` writes. Up to release 0.6.0, it wrote nothing else.
pub const MEMORY_MODE_COMMENT: &str =
    "# Data is kept in memory only. Set `durable = true` to keep it on disk.";
/// The line that follows that comment. In a config without the comment, it is the operator's own.
pub const MEMORY_MODE: &str = "durable = false";

/// A config without the presets whose keys another line sets. All lines keep their numbers.
pub fn without_overridden(config: &str) -> String {
    let mut lines: Vec<&str> = config.split('\n').collect();
    for preset in PRESETS.into_iter().chain(config.contains(MEMORY_MODE_COMMENT).then_some(MEMORY_MODE)) {
        let is_repeated = lines.iter().filter(|line| key_of(line) == key_of(preset)).count() > 1;
        if is_repeated && let Some(line) = lines.iter_mut().find(|line| line.trim_end() == preset) {
            *line = "";
        }
    }
    lines.join("\n")
}

fn key_of(line: &str) -> Option<&str> {
    line.split_once('=').map(|(key, _)| key.trim().trim_matches(['"', '\'']))
}
