//! The settings file of the scheduled backups. `systemd/backup.conf` describes its keys.

use std::path::{Path, PathBuf};

use haystack_wire::message::ledger::Schedule;
use serde::Deserialize;

use crate::failure::Failure;
use crate::settings::{INTERVALS, interval_ms, time_of_day_ms};

/// Begins the comment that marks a file as another cluster's.
const MARK: &str = "# Inherited `copy`";

pub(crate) struct Settings {
    /// `None` if this host takes no backups.
    pub(crate) schedule: Option<Schedule>,
    pub(crate) dir: PathBuf,
    pub(crate) keep: usize,
    pub(crate) copy: Vec<String>,
    /// Whether `init --from` took the file from another cluster.
    pub(crate) is_inherited: bool,
    pub(crate) includes_caches: bool,
    /// Whether the file sets `caches`.
    pub(crate) names_caches: bool,
}

/// The file as it is written. Numbers and times may have quotes or not.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Written {
    every: Option<toml::Value>,
    at: Option<toml::Value>,
    dir: Option<PathBuf>,
    keep: Option<toml::Value>,
    copy: Vec<String>,
    caches: Option<toml::Value>,
}

impl Settings {
    pub(crate) fn read(file: &Path) -> Result<Self, Failure> {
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
        let Written { every, at, dir, keep, copy, caches } = toml::from_str(text).map_err(|error| {
            let line = haystack_input::text::line_of(text, error.span().map_or(0, |span| span.start));
            format!("line {line}: {}", error.message())
        })?;
        if !copy.is_empty() && !copy[1..].iter().any(|word| word.contains("{path}")) {
            return Err(copy_form.to_owned());
        }
        let every_ms = interval_ms(&spelling(every, "1d")).ok_or(format!("`every` must be {INTERVALS}"))?;
        let at_ms = time_of_day_ms(&spelling(at, "03:00"));
        let at_ms = at_ms.ok_or("`at` must be a time of day in UTC, such as \"03:00\"")?;
        let dir = dir.unwrap_or_else(|| "/var/backups/haystack".into());
        let keep = spelling(keep, "7").parse().ok().filter(|count| *count > 0);
        Ok(Self {
            schedule: (every_ms > 0).then_some(Schedule { every_ms, at_ms }),
            dir: Some(dir).filter(|dir| dir.is_absolute()).ok_or("`dir` must be an absolute path")?,
            keep: keep.ok_or("`keep` must be a number of backups, at least 1")?,
            is_inherited: is_marked(text),
            copy,
            names_caches: caches.is_some(),
            includes_caches: haystack_input::units::boolean(&spelling(caches, "true"))
                .map_err(|_| "`caches` must be true or false")?,
        })
    }
}

/// Marks the text of another cluster's file as inherited.
pub(crate) fn as_inherited(text: &str) -> String {
    if is_marked(text) {
        return text.to_owned();
    }
    let effect = "Backups are isolated until you run `haystackctl config set backup_isolation no`";
    format!("{}\n\n{MARK} and `dir`. {effect}.\n", text.trim_end())
}

fn is_marked(text: &str) -> bool {
    text.lines().any(|line| line.starts_with(MARK))
}

/// A value in lower case, without its quotes.
fn spelling(value: Option<toml::Value>, default: &str) -> String {
    match value {
        None => default.to_owned(),
        Some(toml::Value::String(text)) => text.trim().to_ascii_lowercase(),
        Some(toml::Value::Integer(number)) => number.to_string(),
        Some(toml::Value::Boolean(choice)) => choice.to_string(),
        Some(toml::Value::Datetime(time)) => time.to_string(),
        Some(other) => other.type_str().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::instances::BACKUP_TEMPLATE;

    const MINUTE_MS: u64 = 60_000;
    const HOUR_MS: u64 = 60 * MINUTE_MS;
    const DAY_MS: u64 = 24 * HOUR_MS;

    #[test]
    fn periods_begin_at_the_configured_time() {
        let start = |text, now| Settings::parse(text).unwrap().schedule.map(|it| it.period(now).start_ms);
        assert_eq!(start(BACKUP_TEMPLATE, 9 * DAY_MS + 3 * HOUR_MS), Some(9 * DAY_MS + 3 * HOUR_MS));
        assert_eq!(start("", 9 * DAY_MS + 3 * HOUR_MS - 1), Some(8 * DAY_MS + 3 * HOUR_MS));
        assert_eq!(start("every = '6h'\nat = '0:30'", DAY_MS + 7 * HOUR_MS), Some(DAY_MS + 390 * MINUTE_MS));
        assert_eq!(start("every = 'never'", DAY_MS), None);
    }

    #[test]
    fn common_spellings_mean_the_defaults() {
        let meaning = |text| Settings::parse(text).map(|it| (it.schedule, it.keep));
        for text in [
            "every = 'daily'",
            "every = '24h'",
            "every = ' Daily '",
            "at = '03:00:00'",
            "at = 03:00:00",
            "at = '3:00 UTC'",
            "keep = '7'",
        ] {
            assert_eq!(meaning(text), Ok((Some(Schedule::DEFAULT), 7)), "{text}");
        }
    }

    #[test]
    fn only_an_explicit_setting_omits_caches() {
        // Release 0.5.0 wrote the comment.
        let texts = ["", BACKUP_TEMPLATE, "# caches = false", "caches = true", "caches = false"];
        assert_eq!(
            texts.map(|text| Settings::parse(text).unwrap().includes_caches),
            [true, true, true, true, false]
        );
    }

    #[test]
    fn a_file_stays_inherited_whatever_its_settings_become() {
        let is_inherited = |text: &str| Settings::parse(text).unwrap().is_inherited;
        let marked = as_inherited(BACKUP_TEMPLATE);
        let edited = format!("{marked}copy = ['upload', '{{path}}', 'production']");
        let of_release_0_6 = "# Inherited `copy`, digest 3f2a. With this destination, it runs only after ...";
        assert_eq!(
            [BACKUP_TEMPLATE, &marked, &edited, of_release_0_6].map(is_inherited),
            [false, true, true, true]
        );
        assert_eq!(as_inherited(&marked), marked);
    }

    #[test]
    fn invalid_settings_are_named_without_the_command() {
        for (text, key) in [
            ("every = '5min'", "every"),
            ("at = '24:00'", "at"),
            ("dir = 'here'", "dir"),
            ("at = '3pm'", "at"),
            ("at = '03:00+02:00'", "at"),
            ("every = 24", "every"),
            ("keep = 0", "keep"),
            ("keep = '7d'", "keep"),
            ("kep = 1", "kep"),
            ("caches = ['1']", "caches"),
            ("copy = 'upload secret {path}'", "copy"),
            ("copy = ['upload', 'secret']", "copy"),
        ] {
            let problem = Settings::parse(text).err().unwrap();
            assert!(problem.contains(&format!("`{key}`")) && !problem.contains("secret"), "{problem}");
        }
    }

    #[test]
    fn a_malformed_line_is_named_by_its_number() {
        for line in ["at = 3:00", "keep = seven", "copy = ['upload', secret]", "keep"] {
            let problem = Settings::parse(&format!("every = '1d'\n\n{line}\n")).err().unwrap();
            assert!(problem.starts_with("line 3: ") && !problem.contains("secret"), "{problem}");
        }
    }
}
