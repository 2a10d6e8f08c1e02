//! Serializes a [`Request`] for another daemon of the same release, which checks it like a client's request.

use bytes::Bytes;
use haystack_wire::database::Database;
use haystack_wire::message::large::LARGE_VALUE_LIMIT;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};

use crate::context::Context;
use crate::family::{Form, Request};
use crate::table::{Command, Kind};

impl Serialize for Request {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.words.is_empty() {
            return Err(ser::Error::custom("an internal step cannot be serialized"));
        }
        (&self.words, self.context).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Request {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (words, context) = <(Vec<Bytes>, Context)>::deserialize(deserializer)?;
        if !words.is_empty()
            && context.value_limit <= LARGE_VALUE_LIMIT
            && context.database.number() < Database::COUNT
            && let Ok(Command { kind: Kind::Data(definition), .. }) = Command::of(&words)
            && matches!(definition.form, Form::Function(_))
        {
            return Ok(Self::new(definition, &words, context));
        }
        Err(de::Error::custom("unknown command, wrong number of arguments or invalid context"))
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::buffer::WriteBuffer;
    use crate::op::Op;

    #[test]
    fn commands_survive_serialization_and_damaged_ones_cause_no_panic() {
        let context = Context { value_limit: 99, ..Context::default() };
        for line in
            "set k v ifeq w ex 9;mset a 1 b 2;getex k ex 0;ttl k;setrange k 5 v;smove a b c".split(';')
        {
            let words: Vec<_> = line.split(' ').map(Bytes::from).collect();
            let Kind::Data(definition) = Command::of(&words).unwrap().kind else { panic!("{line}") };
            let op = Op::parse(definition, &words, context).unwrap();
            let bytes = postcard::to_vec(&op).unwrap();
            assert_eq!(format!("{:?}", postcard::from_bytes::<Op>(&bytes).unwrap()), format!("{op:?}"));
            for (at, byte) in (0..bytes.len()).flat_map(|at| (0..=u8::MAX).map(move |byte| (at, byte))) {
                let damaged = [&bytes[..at], &[byte], &bytes[at + 1..]].concat();
                let _ =
                    postcard::from_bytes::<Op>(&damaged).map(|op| op.execute(&mut WriteBuffer::default()));
            }
        }
    }
}
