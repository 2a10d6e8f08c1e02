//! Edits the text of a config, and keeps its comments.

use crate::instances::Config;

pub(super) const FOUNDERS_COMMENT: &str =
    "# Initial members that bootstrap the cluster. The list must be identical on all of them.";
pub(super) const SEEDS_COMMENT: &str = "# Members of the existing cluster to join.";

/// A config without the statements that set these keys.
pub(super) fn without(config: &str, keys: &[&str]) -> String {
    replacing(config, keys, "").0
}

/// A config in which `key` has this value, given as TOML. An existing statement keeps its place.
pub(super) fn with(config: &str, key: &str, value: &str) -> String {
    let statement = format!("{key} = {value}\n");
    let (text, has_replaced) = replacing(config, &[key], &statement);
    if has_replaced { text } else { text + &statement }
}

/// The edited config, and whether it had one of the keys.
fn replacing(config: &str, keys: &[&str], replacement: &str) -> (String, bool) {
    let mut text = String::new();
    let mut has_replaced = false;
    let mut statement = String::new();
    for line in config.lines() {
        statement.extend([line, "\n"]);
        // A list may span several lines.
        let Ok(table) = statement.parse::<toml::Table>() else { continue };
        if keys.iter().any(|key| table.contains_key(*key)) {
            has_replaced = true;
            text += replacement;
        } else {
            text += &statement;
        }
        statement.clear();
    }
    (text + &statement, has_replaced)
}

/// The statement that sets `key` to a list of addresses.
pub(super) fn list(key: &str, addresses: &[String]) -> String {
    let quoted: Vec<String> = addresses.iter().map(|address| format!("\"{address}\"")).collect();
    format!("{key} = [{}]\n", quoted.join(", "))
}

/// A config that names these members under `key`, and no others.
pub(super) fn with_members(config: &str, key: &str, members: &[String]) -> String {
    let text = without(config, &Config::MEMBER_KEYS);
    let is_kept = |line: &&str| ![FOUNDERS_COMMENT, SEEDS_COMMENT].contains(line);
    let rest: String = text.lines().filter(is_kept).flat_map(|line| [line, "\n"]).collect();
    let comment = if key == "founders" { FOUNDERS_COMMENT } else { SEEDS_COMMENT };
    format!("{}\n\n{comment}\n{}", rest.trim_end(), list(key, members))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_replaced_even_if_their_list_spans_lines() {
        let old = "# Kept.\nfounders = [\n  'a', # First.\n  'b',\n]\n\"seeds\" = ['c']\ndurable = true\n";
        let new = with_members(old, "seeds", &["d".to_owned()]);
        assert!(new.starts_with("# Kept.\ndurable = true\n"), "{new}");
        assert_eq!(Config::parse(&new).unwrap().members(), ["d"]);
        assert_eq!(with_members(&new, "seeds", &["d".to_owned()]), new);
    }
}
