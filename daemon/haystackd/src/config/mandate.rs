//! The `bootstrap` key, and the file in which `haystackctl` keeps its default.

use std::io::ErrorKind;
use std::path::Path;

use haystack_wire::message::maintenance::Mandate;

/// Earlier releases would reject the key in the config itself, so it has a file of its own beside that.
const FILE: &str = "bootstrap.conf";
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

#[cfg(test)]
mod tests {
    use super::*;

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
