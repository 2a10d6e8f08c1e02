//! The commands that the replicas can apply as an [`Addition`]. Their functions remain the definition, and run in all other cases.

use haystack_wire::message::addition::{Addition, ELEMENTS_MAX, Elements, WORD_BYTES_MAX};

use crate::family::Request;
use crate::protocol::{OK, Reply};

impl Request {
    /// The command as an addition, if it has that form, and is valid and small.
    pub fn addition(&self) -> Option<Addition> {
        let words_per_element = match self.definition.name {
            "hset" | "hmset" => 2,
            "sadd" => 1,
            _ => return None,
        };
        let words = self.words.get(2..).filter(|words| words.len() <= ELEMENTS_MAX * words_per_element)?;
        let longest = self.words.iter().map(|word| word.len()).max()?;
        if longest > WORD_BYTES_MAX || self.context.check_value(longest).is_err() {
            return None;
        }
        let elements = match words.as_chunks::<2>() {
            _ if words_per_element == 1 => Elements::Members(words.to_vec()),
            (pairs, []) => Elements::Fields(pairs.iter().cloned().map(Into::into).collect()),
            _ => return None,
        };
        Some(Addition::new(self.keys[0].clone(), elements))
    }

    /// The reply after the command's addition has found this many of its elements to be new.
    pub fn reply_to_addition(&self, added: i64) -> Reply {
        if self.definition.name == "hmset" { OK } else { Reply::Integer(added) }
    }
}
