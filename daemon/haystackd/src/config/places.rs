//! Where each setting came from, for error messages and relative paths.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::Settings;
use crate::error::Problem;

/// The start of every variable's name.
pub(super) const PREFIX: &str = "HAYSTACK_";
/// The password is no config key: a flag would show it in process lists, and config files are readable by all.
pub(super) const PASSWORD: &str = "resp_password";

/// The variable that sets `key`.
pub(super) fn variable(key: &str) -> String {
    format!("{PREFIX}{}", key.to_ascii_uppercase())
}

/// The file line, variable or flag that set each key.
#[derive(Debug, Default)]
pub(crate) struct Places {
    file: PathBuf,
    pub(super) lines: BTreeMap<String, usize>,
    /// The variable or flag that overrides the file, by key.
    overrides: BTreeMap<&'static str, String>,
    /// Keys with invalid values, which are treated as unset.
    broken: BTreeSet<String>,
    /// Unknown keys and invalid values.
    pub(super) problems: Vec<Problem>,
    /// Unknown variables that may belong to another program.
    pub(super) warnings: Vec<String>,
}

impl Places {
    pub(super) fn in_file(path: &Path) -> Self {
        Self { file: path.to_owned(), ..Self::default() }
    }

    /// Records that a variable sets `key`. Returns its setting, or none if it is invalid.
    pub(super) fn variable(&mut self, key: &'static str, parsed: Result<Settings, String>) -> Settings {
        self.overrides.insert(key, variable(key));
        self.broken.remove(key);
        parsed.map_err(|text| self.invalid(key, text)).unwrap_or_default()
    }

    /// Records which keys were set by flags.
    pub(super) fn overlaid(mut self, flags: &Settings) -> Self {
        for key in flags.given() {
            self.overrides.insert(key, format!("--{}", key.replace('_', "-")));
            self.broken.remove(key);
        }
        self
    }

    /// Records that the value of `key` is invalid.
    pub(super) fn invalid(&mut self, key: &str, text: String) {
        self.misspelled(key, Problem { place: self.of(key), text });
    }

    /// Records a problem with an attempt to set `key`.
    pub(super) fn misspelled(&mut self, key: &str, problem: Problem) {
        self.broken.insert(key.to_owned());
        self.problems.push(problem);
    }

    /// Where `key` was set, for a message.
    pub(super) fn of(&self, key: &str) -> String {
        match (self.overrides.get(key), self.lines.get(key)) {
            (Some(place), _) => place.clone(),
            (None, Some(line)) => format!("{}:{line}: {key}", self.file.display()),
            _ if key == PASSWORD => variable(key),
            // Variables configure this daemon, so name the one to set.
            _ if ["founders", "seeds"].iter().any(|key| self.overrides.get(key) == Some(&variable(key))) => {
                variable(key)
            }
            _ => key.to_owned(),
        }
    }

    /// Whether `key` was already reported as invalid, and so must not also be reported as missing.
    pub(super) fn is_broken(&self, key: &str) -> bool {
        self.broken.contains(key)
    }

    /// The base of a relative path in `key`: the config file's directory, or else the working directory.
    pub(super) fn base(&self, key: &str) -> PathBuf {
        let dir = self.file.parent().filter(|_| !self.overrides.contains_key(key));
        dir.map(Path::to_owned).unwrap_or_default()
    }
}
