//! The types of settings: their bounds, and how users spell their values.

use std::time::Duration;

use haystack_input::units::{self, format_millis, format_size};
use haystack_status::time_of_day;
use haystack_wire::message::election::{LEASE_MAX, LEASE_MIN};
use haystack_wire::message::roles::{PREFERRED_ZONES_MAX, is_zone_list};

use super::Value;

/// The milliseconds of a lease that is simply turned on. It survives the loss of a heartbeat, and ends before an election does.
const LEASE_ON: u64 = 400;
const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

#[derive(Clone, Copy)]
pub(super) enum Kind {
    /// A number from 1.
    Count {
        max: u64,
    },
    Switch,
    /// Milliseconds, or `default`.
    Duration {
        min_ms: u64,
    },
    /// Bytes, or `default`. The minimum catches a forgotten unit.
    Size {
        min: u64,
        max: u64,
    },
    /// Bytes per second, or 0 for `unlimited`.
    Rate {
        min: u64,
    },
    /// Milliseconds, 0 for `off`, or `default`.
    Lease,
    /// A switch, or `default`.
    Choice,
    /// Milliseconds between backups, 0 for `never`, or `default`.
    Interval,
    /// Milliseconds after midnight in UTC, or `default`.
    TimeOfDay,
    /// Names with commas between them, or `default`.
    Zones,
}

/// The spellings of [`interval_ms`].
pub(crate) const INTERVALS: &str = "from \"1h\" to \"30d\", \"hourly\", \"daily\", \"weekly\" or \"never\"";

/// Parses the time between backups, in lower case. It is 0 if there are none.
pub(crate) fn interval_ms(text: &str) -> Option<u64> {
    let millis = match text {
        "never" | "off" | "false" => return Some(0),
        "hourly" => HOUR_MS,
        "daily" | "nightly" => DAY_MS,
        "weekly" => 7 * DAY_MS,
        _ => units::seconds(text).ok()?.as_millis().try_into().ok()?,
    };
    (HOUR_MS..=30 * DAY_MS).contains(&millis).then_some(millis)
}

/// Parses `3:00`, `03:00:00` or `03:00 utc`.
pub(crate) fn time_of_day_ms(text: &str) -> Option<u64> {
    let time = text.strip_suffix("utc").or_else(|| text.strip_suffix('z')).unwrap_or(text).trim_end();
    let (hours, rest) = time.split_once(':')?;
    let (minutes, seconds) = rest.split_once(':').unwrap_or((rest, "0"));
    let below = |text: &str, limit: u64| text.parse::<u64>().ok().filter(|number| *number < limit);
    Some(below(hours, 24)? * HOUR_MS + below(minutes, 60)? * 60_000 + below(seconds, 60)? * 1000)
}

fn zones(text: &str) -> Option<Vec<String>> {
    if text.trim().eq_ignore_ascii_case("default") {
        return Some(Vec::new());
    }
    let zones = Vec::from_iter(text.split(',').map(|zone| zone.trim().to_owned()));
    is_zone_list(&zones).then_some(zones)
}

impl Kind {
    /// Returns `None` for an invalid text.
    pub(super) fn parse(self, text: &str) -> Option<Value> {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let has_default = !matches!(self, Self::Count { .. } | Self::Switch | Self::Rate { .. });
        let number = match self {
            Self::Zones => return zones(text).map(Value::Zones),
            _ if has_default && text.eq_ignore_ascii_case("default") => return Some(Value::Number(None)),
            Self::Count { max } => text.parse().ok().filter(|count| (1..=max).contains(count)),
            Self::Interval => interval_ms(&text.to_ascii_lowercase()),
            Self::TimeOfDay => time_of_day_ms(&text.to_ascii_lowercase()),
            Self::Switch | Self::Choice => units::boolean(text).ok().map(u64::from),
            Self::Duration { min_ms } => units::seconds(text).ok().map(millis).filter(|ms| *ms >= min_ms),
            Self::Size { min, max } => units::size(text).ok().filter(|bytes| (min..=max).contains(bytes)),
            Self::Rate { .. } if text.eq_ignore_ascii_case("unlimited") => Some(0),
            Self::Rate { min } => {
                units::size(text.strip_suffix("/s").unwrap_or(text)).ok().filter(|bytes| *bytes >= min)
            }
            Self::Lease => match units::boolean(text) {
                // Like any other number, `1` counts as milliseconds.
                Ok(is_on) if text != "1" => Some(if is_on { LEASE_ON } else { 0 }),
                _ => {
                    let is_valid = |ms: &u64| *ms == 0 || (LEASE_MIN.into()..=LEASE_MAX.into()).contains(ms);
                    units::duration(text, Duration::from_millis(1)).ok().map(millis).filter(is_valid)
                }
            },
        };
        number.map(|number| Value::Number(Some(number)))
    }

    pub(super) fn format(self, value: &Value) -> String {
        match (self, value.number()) {
            (Self::Zones, _) if !value.zones().is_empty() => value.zones().join(","),
            (Self::Zones, _) | (_, None) => "default".to_owned(),
            (Self::Count { .. }, Some(count)) => count.to_string(),
            (Self::Switch | Self::Choice, Some(0)) => "no".to_owned(),
            (Self::Switch | Self::Choice, Some(_)) => "yes".to_owned(),
            (Self::Lease, Some(0)) => "off".to_owned(),
            (Self::Interval, Some(0)) => "never".to_owned(),
            (Self::TimeOfDay, Some(millis)) => time_of_day(millis),
            (Self::Duration { .. } | Self::Lease | Self::Interval, Some(millis)) => format_millis(millis),
            (Self::Size { .. }, Some(bytes)) => format_size(bytes),
            (Self::Rate { .. }, Some(0)) => "unlimited".to_owned(),
            (Self::Rate { .. }, Some(bytes)) => format!("{}/s", format_size(bytes)),
        }
    }

    /// The valid values, for errors and help.
    pub(super) fn accepted(self) -> String {
        match self {
            Self::Count { max } => format!("a number from 1 to {max}"),
            Self::Zones => {
                format!("up to {PREFERRED_ZONES_MAX} different zones, such as `east,west`, or `default`")
            }
            Self::Switch => "`yes` or `no`".to_owned(),
            Self::Choice => "`yes`, `no` or `default`".to_owned(),
            Self::Interval => "1h to 30d, `hourly`, `daily`, `weekly`, `never` or `default`".to_owned(),
            Self::TimeOfDay => "a time of day in UTC, such as 03:00, or `default`".to_owned(),
            Self::Duration { min_ms } => {
                format!("a duration of at least {}, or `default`", format_millis(min_ms))
            }
            Self::Size { min, max: u64::MAX } => {
                format!("a size of at least {}, or `default`", format_size(min))
            }
            Self::Size { min, max } => {
                format!("a size from {} to {}, or `default`", format_size(min), format_size(max))
            }
            Self::Rate { min } => format!("a rate of at least {}/s, or `unlimited`", format_size(min)),
            Self::Lease => format!("`on`, `off`, {LEASE_MIN}ms to {LEASE_MAX}ms, or `default`"),
        }
    }
}
