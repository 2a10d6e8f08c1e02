//! The `bootstrap` key, and the file in which `haystackctl` keeps its default.

use std::fs::File;
use std::io::{self, ErrorKind, Write as _};
use std::path::Path;

use haystack_wire::message::maintenance::Mandate;

/// Earlier releases would reject the key in the config itself, so it has a file of its own beside that.
const FILE: &str = "bootstrap.conf";
/// A file that only `haystackctl` writes.
const MARK_OF_INIT: &str = "redis.names";
const WORDS: [(&str, Mandate); 3] =
    [("auto", Mandate::Presumed), ("follow", Mandate::Follow), ("restore", Mandate::Restore)];

pub(super) fn parse(text: &str) -> Result<Mandate, String> {
    let found = WORDS.iter().find(|(word, _)| text.trim().eq_ignore_ascii_case(word));
    found
        .map(|(_, mandate)| *mandate)
        .ok_or_else(|| format!("invalid value `{text}`: use auto, follow or restore"))
}

pub(super) fn word(mandate: Mandate) -> &'static str {
    WORDS.iter().find(|(_, other)| *other == mandate).map_or("auto", |(word, _)| word)
}

/// The default of a host whose config is in `dir`. A file that cannot be understood still shows that a cluster was founded.
pub(super) fn default_in(dir: &Path) -> Option<&'static str> {
    let text = match haystack_input::text::read_file(&dir.join(FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return None,
        read => read.unwrap_or_default(),
    };
    let table = text.parse::<toml::Table>().unwrap_or_default();
    Some(word(
        table.get("bootstrap").and_then(|value| parse(value.as_str()?).ok()).unwrap_or(Mandate::Follow),
    ))
}

/// Records that the cluster of a host from `haystackctl init --redis` is founded.
///
/// # Errors
/// If the daemon may not write in `dir`, as under systemd, which runs `haystackctl refresh` instead.
pub(crate) fn withdraw(dir: &Path) -> io::Result<()> {
    if !dir.join(MARK_OF_INIT).exists() || default_in(dir) == Some(word(Mandate::Follow)) {
        return Ok(());
    }
    // A torn file means the same.
    let mut file = File::create(dir.join(FILE))?;
    file.write_all(b"# This host has been a member of a cluster.\nbootstrap = \"follow\"\n")?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_withdraws_the_mandate_of_init_but_leaves_other_configs_alone() {
        let dir = tempfile::tempdir().unwrap();
        let after = || withdraw(dir.path()).map(|()| default_in(dir.path())).unwrap();
        assert_eq!(after(), None);
        std::fs::write(dir.path().join(MARK_OF_INIT), "").unwrap();
        assert_eq!(after(), Some("follow"));
    }

    #[test]
    fn only_a_missing_file_or_a_clear_word_lets_a_host_found_a_cluster() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(default_in(dir.path()), None);
        for (text, expected) in [
            ("bootstrap = 'Restore'\nuntil = 1", "restore"),
            ("\u{feff}bootstrap = \"auto\"\r\n", "auto"),
            ("bootstrap = 'follow'", "follow"),
            ("bootstrap = auto", "follow"),
            ("", "follow"),
        ] {
            std::fs::write(dir.path().join(FILE), text).unwrap();
            assert_eq!(default_in(dir.path()), Some(expected), "{text}");
        }
    }
}
