//! The settings file of the scheduled backups. `systemd/backup.conf` describes its keys.

use std::path::{Path, PathBuf};

use haystack_input::units;
use serde::Deserialize;

use crate::failure::Failure;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;

#[derive(Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Settings {
    every: String,
    at: String,
    pub(super) dir: PathBuf,
    pub(super) keep: usize,
    pub(super) copy: Vec<String>,
}

/// The time in which the cluster takes one backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Period {
    pub(super) start_ms: u64,
    pub(super) length_ms: u64,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            every: "1d".to_owned(),
            at: "03:00".to_owned(),
            dir: "/var/backups/haystack".into(),
            keep: 7,
            copy: Vec::new(),
        }
    }
}

impl Settings {
    pub(super) fn read(file: &Path) -> Result<Self, Failure> {
        let text = haystack_input::text::read_file(file).map_err(|error| error.to_string());
        let settings = text.and_then(|text| Self::parse(&text));
        settings.map_err(|problem| Failure::usage(format!("backup settings {}: {problem}", file.display())))
    }

    fn parse(text: &str) -> Result<Self, String> {
        let copy_form = "`copy` must list a program and its arguments, one of which has {path}, as in \
                         [\"rclone\", \"copy\", \"{path}\", \"remote:haystack/{name}\"]";
        // The parser's own message would quote the command, which may hold credentials.
        if text.parse::<toml::Table>().is_ok_and(|table| table.get("copy").is_some_and(|it| !it.is_array())) {
            return Err(copy_form.to_owned());
        }
        let settings: Self = toml::from_str(text).map_err(|error| {
            let line = haystack_input::text::line_of(text, error.span().map_or(0, |span| span.start));
            format!("line {line}: {}", error.message())
        })?;
        let problem = if settings.every != "never" && settings.length_ms().is_none() {
            "`every` must be from 1h to 30d, or \"never\""
        } else if settings.offset_ms().is_none() {
            "`at` must be a time of day in UTC, such as \"03:00\""
        } else if !settings.dir.is_absolute() {
            "`dir` must be an absolute path"
        } else if settings.keep == 0 {
            "`keep` must be at least 1"
        } else if !settings.copy.is_empty() && !settings.copy[1..].iter().any(|word| word.contains("{path}"))
        {
            copy_form
        } else {
            return Ok(settings);
        };
        Err(problem.to_owned())
    }

    fn length_ms(&self) -> Option<u64> {
        let length = u64::try_from(units::seconds(&self.every).ok()?.as_millis()).ok()?;
        (HOUR_MS..=30 * DAY_MS).contains(&length).then_some(length)
    }

    fn offset_ms(&self) -> Option<u64> {
        let (hours, minutes) = self.at.split_once(':')?;
        let below = |text: &str, limit: u64| text.parse::<u64>().ok().filter(|number| *number < limit);
        Some(below(hours, 24)? * HOUR_MS + below(minutes, 60)? * MINUTE_MS)
    }

    /// The period that contains `now`, unless backups are off.
    pub(super) fn period(&self, now: u64) -> Option<Period> {
        let length_ms = self.length_ms()?;
        Some(Period { start_ms: now - now.saturating_sub(self.offset_ms()?) % length_ms, length_ms })
    }
}

impl Period {
    /// How long a backup may take from the start of its period, including the wait for a timer.
    pub(super) const fn grace_ms(self) -> u64 {
        HOUR_MS + self.length_ms / 8
    }

    /// When the backup of the next period is overdue.
    pub(super) const fn next_overdue_ms(self) -> u64 {
        self.start_ms + self.length_ms + self.grace_ms()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::instances::BACKUP_TEMPLATE;

    #[test]
    fn periods_begin_at_the_configured_time() {
        let start = |text, now| Settings::parse(text).unwrap().period(now).map(|period| period.start_ms);
        assert_eq!(start(BACKUP_TEMPLATE, 9 * DAY_MS + 3 * HOUR_MS), Some(9 * DAY_MS + 3 * HOUR_MS));
        assert_eq!(start("", 9 * DAY_MS + 3 * HOUR_MS - 1), Some(8 * DAY_MS + 3 * HOUR_MS));
        assert_eq!(start("every = '6h'\nat = '0:30'", DAY_MS + 7 * HOUR_MS), Some(DAY_MS + 390 * MINUTE_MS));
        assert_eq!(start("every = 'never'", DAY_MS), None);
    }

    #[test]
    fn invalid_settings_are_named_without_the_command() {
        for (text, key) in [
            ("every = '5min'", "every"),
            ("at = '24:00'", "at"),
            ("dir = 'here'", "dir"),
            ("keep = 0", "keep"),
            ("kep = 1", "kep"),
            ("copy = 'upload secret {path}'", "copy"),
            ("copy = ['upload', 'secret']", "copy"),
        ] {
            let problem = Settings::parse(text).err().unwrap();
            assert!(problem.contains(&format!("`{key}`")) && !problem.contains("secret"), "{problem}");
        }
    }

    #[test]
    fn a_malformed_line_is_named_by_its_number() {
        for line in ["at = 03:00", "keep = 'seven'", "copy = ['upload', secret]", "keep"] {
            let problem = Settings::parse(&format!("every = '1d'\n\n{line}\n")).err().unwrap();
            assert!(problem.starts_with("line 3: ") && !problem.contains("secret"), "{problem}");
        }
    }
}
