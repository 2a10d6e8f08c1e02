//! The value of the setting `notify-keyspace-events`.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::protocol::Reply;

/// The key in which a cluster stores the setting. It exists only while the setting is not empty.
pub const SETTING_KEY: Bytes = Bytes::from_static(b"{haystack.pubsub.bbei}.notify-keyspace-events");

/// A keyspace notification: the letter of its class, and its name.
pub(crate) type Event = (u8, &'static str);

/// The class of commands on keys of any type, and of deleted keys.
pub const GENERIC: u8 = b'g';
pub(crate) const STRING: u8 = b'$';
pub(crate) const LIST: u8 = b'l';
pub(crate) const SET: u8 = b's';
/// The class of hash commands.
pub const HASH: u8 = b'h';
pub(crate) const SORTED_SET: u8 = b'z';
pub(crate) const STREAM: u8 = b't';
pub(crate) const NEW: u8 = b'n';
/// The class of keys that reach their deadline.
pub const EXPIRED: u8 = b'x';
/// The class of keys that are removed to free memory.
pub const EVICTED: u8 = b'e';

/// The letter of each bit, in the order in which Redis prints them. Posts contain these bits, so the order is permanent.
const LETTERS: &[u8] = b"g$lshzxetdnKE";
/// The classes that `A` stands for.
const ALL: u16 = bits(b"g$lshzxetd");
const OF_COMMANDS: u16 = bits(&[GENERIC, STRING, LIST, SET, HASH, SORTED_SET, STREAM, NEW]);
const CHANNELS: u16 = bits(b"KE");

const fn bits(mut letters: &[u8]) -> u16 {
    let mut bits = 0;
    while let [letter, rest @ ..] = letters {
        let mut at = 0;
        while at < LETTERS.len() {
            bits |= ((LETTERS[at] == *letter) as u16) << at;
            at += 1;
        }
        letters = rest;
    }
    bits
}

/// The enabled classes of keyspace notifications.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventClasses(pub u16);

impl EventClasses {
    /// Parses a value of `notify-keyspace-events`.
    pub fn parse(letters: &[u8]) -> Result<Self, Reply> {
        let add = |all, letter: &u8| match bits(&[*letter]) {
            0 if *letter == b'A' => Ok(all | ALL),
            0 => Err(Reply::error(format!(
                "ERR CONFIG SET failed (possibly related to argument 'notify-keyspace-events') - the event class '{}' is \
                 not supported. Use 'Ag$lshzxetdnKE'.",
                letter.escape_ascii()
            ))),
            bit => Ok(all | bit),
        };
        letters.iter().try_fold(0, add).map(Self)
    }

    /// Whether the class with this letter is enabled.
    #[inline]
    pub const fn has(self, letter: u8) -> bool {
        self.0 & bits(&[letter]) != 0
    }

    /// Whether any command can cause a notification.
    #[inline]
    pub const fn covers_commands(self) -> bool {
        self.0 & CHANNELS != 0 && self.0 & OF_COMMANDS != 0
    }

    /// Whether a key or a field that expires, or a key that is evicted, can cause a notification.
    pub const fn covers_expiry(self) -> bool {
        self.0 & CHANNELS != 0
            && (self.has(EXPIRED) || self.has(EVICTED) || self.has(GENERIC) || self.has(HASH))
    }
}

impl fmt::Display for EventClasses {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (start, rest) = if self.0 & ALL == ALL { ("A", Self(self.0 & !ALL)) } else { ("", *self) };
        let letters: String =
            LETTERS.iter().copied().filter(|letter| rest.has(*letter)).map(char::from).collect();
        write!(formatter, "{start}{letters}")
    }
}
