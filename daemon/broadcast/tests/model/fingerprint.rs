//! Identifies a state by a hash of its `Debug` text, since the product's types are neither `Hash` nor `Eq`.
//!
//! The text is derived, so a field that the product gains is included without a change here.

use std::fmt::{self, Debug, Write};

use xxhash_rust::xxh3::xxh3_128;

const TEXT_MAX: usize = 8 << 10;

/// The fields that hold counters. They grow without limit, and no decision in the model depends on them.
const IGNORED: [&str; 2] = ["counters", "stats"];

struct Text {
    bytes: [u8; TEXT_MAX],
    len: usize,
    is_ignoring: bool,
}

impl Write for Text {
    /// A derived `Debug` writes each field name and each closing brace by a call of its own. If that changed, the counters
    /// would make every state new, and all searches would fail at their limits.
    fn write_str(&mut self, piece: &str) -> fmt::Result {
        if self.is_ignoring {
            self.is_ignoring = piece != " }";
        } else if piece == IGNORED[0] || piece == IGNORED[1] {
            self.is_ignoring = true;
        } else {
            // With debug assertions, `String` checks each copy, which would double the time of a search.
            let piece = piece.as_bytes();
            let mut at = 0;
            while at < piece.len() {
                self.bytes[self.len + at] = piece[at];
                at += 1;
            }
            self.len += piece.len();
        }
        Ok(())
    }
}

/// Among a million states, the probability that any two share a fingerprint is below 10^-26.
pub(crate) fn fingerprint(state: &dyn Debug) -> u128 {
    let mut text = Text { bytes: [0; TEXT_MAX], len: 0, is_ignoring: false };
    write!(text, "{state:?}").expect("writing never fails");
    assert!(!text.is_ignoring, "the counters have hidden the rest of the state");
    xxh3_128(&text.bytes[..text.len])
}

#[test]
fn only_counters_are_ignored() {
    #[derive(Debug)]
    #[expect(dead_code, reason = "only Debug reads the fields")]
    struct Counters {
        count: u8,
    }
    #[derive(Debug)]
    #[expect(dead_code, reason = "only Debug reads the fields")]
    struct State {
        before: u8,
        counters: Counters,
        after: u8,
    }
    let of = |before, count, after| fingerprint(&State { before, counters: Counters { count }, after });
    assert_eq!(of(0, 0, 0), of(0, 1, 0));
    assert_ne!(of(0, 0, 0), of(1, 0, 0));
    assert_ne!(of(0, 0, 0), of(0, 0, 1));
}
