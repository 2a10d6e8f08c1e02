//! Rounded sizes and durations for display.

use std::time::Duration;

use haystack_input::units::SIZE_UNITS;

/// Formats a rounded size, such as `1.5 MiB`.
pub fn about(bytes: u64) -> String {
    let (unit, shift) = unit_of(bytes);
    format!("{} {unit}", in_unit(bytes, shift))
}

/// Like [`about`], but rounds up, so that a user can take the result for a limit that suffices.
pub fn at_least(bytes: u64) -> String {
    let (_, shift) = unit_of(bytes);
    let step = (1_u64 << shift).div_ceil(if bytes >> shift < 100 { 10 } else { 1 });
    about(bytes.saturating_add(step / 2))
}

/// Formats a rounded part of a total, such as `120 of 800 MiB`.
pub fn part(bytes: u64, all: u64) -> String {
    let (unit, shift) = unit_of(all);
    format!("{} of {} {unit}", in_unit(bytes, shift), in_unit(all, shift))
}

/// The largest unit that does not exceed `bytes`.
fn unit_of(bytes: u64) -> (&'static str, u32) {
    SIZE_UNITS.into_iter().find(|(_, shift)| bytes >> shift > 0).unwrap_or(("B", 0))
}

fn in_unit(bytes: u64, shift: u32) -> String {
    let number = bytes as f64 / (1_u64 << shift) as f64;
    if shift == 0 || bytes == 0 || number >= 99.95 { format!("{number:.0}") } else { format!("{number:.1}") }
}

/// Formats a rounded duration, such as `8 s`, `12 min` or `3.5 h`.
pub fn about_time(time: Duration) -> String {
    match time.as_secs_f64() {
        seconds if seconds < 99.5 => format!("{seconds:.0} s"),
        seconds if seconds < 99.5 * 60.0 => format!("{:.0} min", seconds / 60.0),
        seconds => format!("{:.1} h", seconds / 3600.0),
    }
}

/// Formats a rounded short duration, such as `0.25 ms` or `688 ms`.
pub fn about_micros(micros: u64) -> String {
    let millis = micros as f64 / 1000.0;
    if millis < 9.995 { format!("{millis:.2} ms") } else { format!("{millis:.0} ms") }
}

/// Converts a rate per minute into one per second, with one decimal. It rounds up, so that a rare event stays visible.
pub fn per_second(per_minute: u64) -> f64 {
    per_minute.div_ceil(6) as f64 / 10.0
}

/// Formats a rate per minute as a rounded one per second.
pub fn about_rate(per_minute: u64) -> String {
    match per_second(per_minute) {
        rate if rate < 10.0 => rate.to_string(),
        rate => format!("{rate:.0}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_durations_are_rounded_for_display() {
        assert_eq!((about(0), about(999)), ("0 B".to_owned(), "999 B".to_owned()));
        assert_eq!(about(1536), "1.5 KiB");
        assert_eq!([999, 1540, (120 << 20) + 1].map(at_least), ["999 B", "1.6 KiB", "121 MiB"]);
        assert_eq!(part(120 << 20, 800 << 20), "120 of 800 MiB");
        assert_eq!(part(512, 2048), "0.5 of 2.0 KiB");
        let times = [0.4, 99.0, 600.0, 7200.0].map(|seconds| about_time(Duration::from_secs_f64(seconds)));
        assert_eq!(times, ["0 s", "99 s", "10 min", "2.0 h"]);
        assert_eq!([250, 688_400].map(about_micros), ["0.25 ms", "688 ms"]);
        assert_eq!([0, 1, 90, 6010].map(about_rate), ["0", "0.1", "1.5", "100"]);
    }
}
