//! The lines of a generated config that the operator's own settings override.
//!
//! Scripts add keys to the config that `haystackctl init` writes, and TOML forbids a repeated key. Each key that `init`
//! begins to write would therefore break the scripts that add it.

/// The lines that `init` writes, but did not write in some earlier release. `durable` is left out: no release had that
/// key without writing it, and a stray line must not turn it off.
const PRESETS: [&str; 5] = [
    "partitions = \"auto\"",
    "memory_ceiling = \"auto\"",
    "memory_share = \"most\"",
    "resp_threads = \"auto\"",
    "resp_redeliver = \"unread\"",
];

/// A config without the presets whose keys another line sets. All lines keep their numbers.
pub fn without_overridden(config: &str) -> String {
    let mut lines: Vec<&str> = config.split('\n').collect();
    for preset in PRESETS {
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
