//! The commands that the replicas can apply as a [`BlindWrite`]. Their functions remain the definition, and run in all other
//! cases.

use haystack_wire::message::blind_write::{BlindWrite, ELEMENTS_MAX, Elements, WORD_BYTES_MAX};

use crate::families::geo::parse_score;
use crate::family::Request;
use crate::float::parse_double;
use crate::protocol::{OK, Reply};

impl Request {
    /// The command as a blind write, if it has that form, and is valid and small.
    pub fn blind_write(&self) -> Option<BlindWrite> {
        let words = self.words.get(2..).filter(|words| words.len() <= ELEMENTS_MAX)?;
        let pairs = || {
            Some(words.as_chunks::<2>()).filter(|(_, rest)| rest.is_empty()).map(|(pairs, _)| pairs.iter())
        };
        let elements = match self.definition.name {
            "hset" | "hmset" => Elements::Fields(pairs()?.cloned().map(Into::into).collect()),
            "sadd" => Elements::Members(words.to_vec()),
            "lpush" => Elements::Front(words.to_vec()),
            "rpush" => Elements::Back(words.to_vec()),
            // A flag, such as NX, is no score.
            "zadd" => Elements::Scores(
                pairs()?
                    .map(|[score, member]| Some((parse_double(score)?.to_bits(), member.clone())))
                    .collect::<Option<_>>()?,
            ),
            "geoadd" => {
                let (places, []) = words.as_chunks() else { return None };
                let scored = places.iter().map(|[longitude, latitude, member]| {
                    Some((parse_score(longitude, latitude).ok()?.to_bits(), member.clone()))
                });
                Elements::Scores(scored.collect::<Option<_>>()?)
            }
            _ => return None,
        };
        let longest = self.words.iter().map(|word| word.len()).max()?;
        let is_small = longest <= WORD_BYTES_MAX && self.context.check_value(longest).is_ok();
        is_small.then(|| BlindWrite::new(self.keys[0].clone(), elements))
    }

    /// The reply after the command's blind write has returned this number.
    pub fn reply_to_blind_write(&self, count: i64) -> Reply {
        if self.definition.name == "hmset" { OK } else { Reply::Integer(count) }
    }
}
