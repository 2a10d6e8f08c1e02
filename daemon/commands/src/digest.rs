//! The names of sources.

use std::fmt;

use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA1_OUTPUT_LEN, digest};
use serde::{Deserialize, Serialize};

/// The SHA-1 hash that identifies a script. It is displayed in lowercase hexadecimal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Hash(pub(crate) [u8; SHA1_OUTPUT_LEN]);

impl Hash {
    /// The hash of `source`.
    pub fn of(source: &[u8]) -> Self {
        let mut hash = [0; SHA1_OUTPUT_LEN];
        hash.copy_from_slice(digest(&SHA1_FOR_LEGACY_USE_ONLY, source).as_ref());
        Self(hash)
    }

    /// Parses hexadecimal digits of either case.
    pub fn parse(digits: &[u8]) -> Option<Self> {
        let digit = |at: usize| char::from(*digits.get(at)?).to_digit(16);
        let mut hash = [0; SHA1_OUTPUT_LEN];
        for (at, byte) in hash.iter_mut().enumerate() {
            *byte = (digit(2 * at)? << 4 | digit(2 * at + 1)?) as u8;
        }
        (digits.len() == 2 * SHA1_OUTPUT_LEN).then_some(Self(hash))
    }
}

impl fmt::Display for Hash {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(formatter, "{byte:02x}"))
    }
}
