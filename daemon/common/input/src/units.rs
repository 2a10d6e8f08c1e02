//! Durations, sizes and booleans, as written in the config file, in flags and in `config set`.

use std::time::Duration;

/// Size units and their powers of two, largest first.
pub const SIZE_UNITS: [(&str, u32); 5] = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10), ("B", 0)];
/// Duration units for output, in milliseconds, largest first.
const TIME_UNITS: [(&str, u64); 5] =
    [("d", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1000), ("ms", 1)];

/// Parses a size in bytes: `1048576`, `1MiB`, `64 kib`, `1.5Gi`, `256mb`. As in Redis, `mb` is a power of 1024, and `m` a
/// power of 1000, which it also is in Kubernetes.
///
/// # Errors
/// A message with the accepted spellings.
pub fn size(text: &str) -> Result<u64, String> {
    let lower = text.trim().to_ascii_lowercase();
    let (number, unit) =
        lower.split_at(lower.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(lower.len()));
    let bytes = || {
        let unit = unit.trim_start();
        let power = unit.chars().next().and_then(|prefix| "kmgt".find(prefix)).map_or(0, |index| index + 1);
        let factor = match (power, &unit[power.min(1)..]) {
            (0, "" | "b") if !number.contains('.') => 1,
            (1.., "") => 1000_u128.pow(power as u32),
            (1.., "b" | "i" | "ib") => 1 << (10 * power),
            _ => return None,
        };
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let scale = 10_u128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
        u64::try_from(format!("{whole}{fraction}").parse::<u128>().ok()?.checked_mul(factor)? / scale).ok()
    };
    bytes().ok_or_else(|| {
        format!("invalid size `{text}`: use a number of bytes, KiB, MiB, GiB or TiB, such as 512MiB")
    })
}

/// Formats a size so that [`size`] reads it back exactly.
pub fn format_size(bytes: u64) -> String {
    let unit = SIZE_UNITS.iter().find(|(_, shift)| bytes > 0 && bytes.trailing_zeros() >= *shift);
    unit.map_or_else(|| format!("{bytes}B"), |(unit, shift)| format!("{}{unit}", bytes >> shift))
}

/// Parses a duration: `30s`, `1.5 h`, `1m30s`. A number without a unit is a multiple of `bare_unit`.
///
/// # Errors
/// A message with the accepted spellings.
pub fn duration(text: &str, bare_unit: Duration) -> Result<Duration, String> {
    // Lower case also keeps humantime from reading `5M` as five months.
    let lower = text.trim().to_ascii_lowercase();
    let (number, unit) =
        lower.strip_suffix('s').map_or((&*lower, bare_unit.as_secs_f64()), |number| (number, 1.0));
    let parsed = match number.parse::<f64>() {
        Ok(number) => Duration::try_from_secs_f64(number * unit).ok(),
        Err(_) if may_overflow(&lower) => None,
        Err(_) => humantime::parse_duration(&lower).ok(),
    };
    parsed.ok_or_else(|| {
        format!("invalid duration `{text}`: use a number with us, ms, s, min, h or d, such as 30s")
    })
}

/// Whether the terms of a duration could add up to 2^64 seconds, a sum at which humantime panics.
fn may_overflow(text: &str) -> bool {
    let digits = |text: &str| text.bytes().filter(u8::is_ascii_digit).count();
    let terms: Vec<_> = text.split(char::is_alphabetic).map(digits).filter(|digits| *digits > 0).collect();
    // A sum of fewer than 58 terms of up to 10 digits each stays below 2^64 seconds, even if the unit is years.
    terms.len() > 50 || terms.len() > 1 && terms.iter().any(|digits| *digits > 10)
}

/// Parses a duration whose default unit is the second.
///
/// # Errors
/// As [`duration`].
pub fn seconds(text: &str) -> Result<Duration, String> {
    duration(text, Duration::from_secs(1))
}

/// Formats milliseconds so that [`duration`] reads them back exactly.
pub fn format_millis(millis: u64) -> String {
    let unit = TIME_UNITS.iter().find(|(_, factor)| millis > 0 && millis.is_multiple_of(*factor));
    unit.map_or_else(|| format!("{millis}s"), |(unit, factor)| format!("{}{unit}", millis / factor))
}

/// Parses a boolean.
///
/// # Errors
/// A message with the accepted spellings.
pub fn boolean(text: &str) -> Result<bool, String> {
    match &*text.trim().to_ascii_lowercase() {
        "yes" | "true" | "on" | "1" => Ok(true),
        "no" | "false" | "off" | "0" => Ok(false),
        _ => Err(format!("invalid boolean `{text}`: use `yes`, `no`, `true`, `false`, `on` or `off`")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formatted_values_round_trip() {
        for bytes in [0, 1, 1023, 1024, 1536, 10 << 20, (10 << 20) + 1, 3 << 40] {
            assert_eq!(size(&format_size(bytes)), Ok(bytes));
        }
        for millis in [0, 1, 999, 1000, 1500, 60_000, 90_000, 3_600_000, 172_800_000] {
            assert_eq!(seconds(&format_millis(millis)), Ok(Duration::from_millis(millis)));
        }
        assert_eq!((&*format_size(10 << 20), &*format_millis(90_000)), ("10MiB", "90s"));
    }

    #[test]
    fn common_spellings_are_accepted() {
        for text in ["65536", "65536B", "64 KiB", "64kib", " 64Ki ", "64kb", "0.0625 MB", "65.536k"] {
            assert_eq!(size(text), Ok(65_536), "{text}");
        }
        for text in ["90", "90.0", "90s", "90 S", "1m30s", "1.5M", "1.5 min", "90000ms", "90 seconds"] {
            assert_eq!(seconds(text), Ok(Duration::from_secs(90)), "{text}");
        }
        assert_eq!((boolean("Yes"), boolean("off")), (Ok(true), Ok(false)));
    }

    #[test]
    fn errors_show_a_valid_example() {
        for text in
            ["", "MiB", "1.5", "1,5MiB", "1.2.3MB", ".MB", "1Mbit", "1i", "1é", "-1", "99999999999TiB"]
        {
            assert!(size(text).is_err_and(|error| error.contains("512MiB")), "{text}");
        }
        for text in ["", "s", "-1", "-1ms", "nan", "inf", "1,5s", "1m30", "99999999999999999999d"] {
            assert!(seconds(text).is_err_and(|error| error.contains("30s")), "{text}");
        }
        assert!(seconds("18446744073709551615s 1000ms").is_err());
        assert!(boolean("maybe").is_err());
    }
}
