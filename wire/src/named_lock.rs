//! The value of a named lock, by which evictions and flushes tell the lock from data.
//!
//! The value is a label, a space and 32 hexadecimal digits. The first eight digits are fixed, and the others random. Since
//! the mark lies in the value, it passes through logs, snapshots and backups of every format.

use bytes::Bytes;

const DIGITS: usize = 32;
/// Random data ends with a space and this mark too rarely to take up a cache's memory.
const MARK: &str = "10c4ed5a";

/// The value for one acquisition of a lock. It keeps 96 bits of `random`.
pub fn owner(label: &str, random: u128) -> Bytes {
    format!("{label} {MARK}{:024x}", random << 32 >> 32).into()
}

/// Whether a key with this value is a named lock.
#[inline]
pub fn is_owner(value: &[u8]) -> bool {
    let Some(([label @ .., b' '], digits)) = value.split_last_chunk::<DIGITS>() else { return false };
    (digits.starts_with(MARK.as_bytes()) || is_default_label(label))
        && digits.iter().all(u8::is_ascii_hexdigit)
}

/// A stored lock of a client before 0.6.0 has no mark. The library's label is `pid N`, and that of
/// `haystackctl` is `pid N on HOST`.
fn is_default_label(label: &[u8]) -> bool {
    let Some(rest) = label.strip_prefix(b"pid ") else { return false };
    let (pid, host) = rest.split_at(rest.iter().take_while(|byte| byte.is_ascii_digit()).count());
    !pid.is_empty() && (host.is_empty() || host.starts_with(b" on "))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HASH: &str = "9f86d081884c7d659a2feaa0c55ad015";

    #[test]
    fn the_locks_of_this_and_earlier_releases_are_recognized() {
        assert_eq!(owner("job", 1), "job 10c4ed5a000000000000000000000001");
        for label in ["", "nightly report", &"x".repeat(5000)] {
            assert!(is_owner(&owner(label, u128::MAX)), "{label}");
        }
        for label in ["pid 7", "pid 4242 on n1.example"] {
            assert!(is_owner(format!("{label} {HASH}").as_bytes()), "{label}");
        }
    }

    #[test]
    fn data_that_ends_with_a_hash_is_no_lock() {
        for start in ["", " ", "Bearer ", "pid ", "pid  ", "pid 7 exited "] {
            assert!(!is_owner(format!("{start}{HASH}").as_bytes()), "{start}");
        }
    }
}
