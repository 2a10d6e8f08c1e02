//! Self-checking values. Each write has a unique number that determines all its bytes, so corruption is detected.

use bytes::Bytes;

/// The number of a value, unique per write of a run.
pub(crate) type Value = u64;

fn filler(value: Value, at: usize) -> u8 {
    (value as u8).wrapping_mul(31).wrapping_add(at as u8)
}

/// Encodes a value as `v<number>/<length>:`, padded with a pattern to `length` bytes.
pub(crate) fn encode(value: Value, length: usize) -> Bytes {
    let mut length = length;
    while name(value, length).len() >= length {
        length += 1;
    }
    let mut bytes = name(value, length).into_bytes();
    bytes.push(b':');
    let from = bytes.len();
    bytes.extend((from..length).map(|at| filler(value, at)));
    Bytes::from(bytes)
}

/// The text with which a value starts.
fn name(value: Value, length: usize) -> String {
    format!("v{value}/{length}")
}

/// Returns the number that `bytes` encode, or `None` if they are corrupted or truncated.
pub(crate) fn decode(bytes: &[u8]) -> Option<Value> {
    let colon = bytes.iter().take(32).position(|byte| *byte == b':')?;
    let words = std::str::from_utf8(&bytes[..colon]).ok()?;
    let (number, length) = words.strip_prefix('v')?.split_once('/')?;
    let value: Value = number.parse().ok()?;
    let length: usize = length.parse().ok()?;
    let whole = bytes.len() == length
        && bytes.iter().enumerate().skip(colon + 1).all(|(at, byte)| *byte == filler(value, at));
    whole.then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_round_trips_and_corruption_or_truncation_is_detected() {
        for (value, length) in [(1, 0), (7, 8), (u64::MAX, 0), (100_000, 9), (12, 64), (99, 100_000)] {
            let bytes = encode(value, length);
            assert!(bytes.len() >= length);
            assert_eq!(decode(&bytes), Some(value));
            let mut broken = bytes.to_vec();
            if let Some(last) = broken.last_mut() {
                *last ^= 1;
            }
            assert_eq!(decode(&broken), None);
            assert_eq!(decode(&bytes[..bytes.len() - 1]), None);
        }
    }
}
