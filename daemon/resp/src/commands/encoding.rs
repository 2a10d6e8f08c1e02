//! Serializes a [`Request`] for another daemon of the same release, which checks it like a client's request.

use bytes::Bytes;
use haystack_wire::database::Database;
use haystack_wire::message::client::VALUE_LIMIT;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};

use super::context::Context;
use super::family::{Form, Request};
use super::table::{Command, Kind};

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
            && context.value_limit <= VALUE_LIMIT
            && context.database.number() < Database::COUNT
            && let Ok(Command { kind: Kind::Data(definition), .. }) = Command::of(&words)
            && matches!(definition.form, Form::Function(_))
        {
            return Ok(Self::new(definition, &words, context));
        }
        Err(de::Error::custom("unknown command, wrong number of arguments or invalid context"))
    }
}
