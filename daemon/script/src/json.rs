//! `cjson.encode` and `cjson.decode`, which convert directly between text and Lua values.
//!
//! A general JSON library does not fit cjson's dialect. Its strings hold arbitrary bytes, it reads every number that C's
//! `strtod` accepts, and it writes numbers with 14 digits.

mod decode;
mod encode;

use mlua::{Lua, LuaString, Value};

/// The maximum nesting of arrays and objects, as in Redis.
const DEPTH_MAX: usize = 1000;

enum Error {
    /// The input cannot be converted. The script can catch this message.
    Invalid(String),
    Lua(Box<mlua::Error>),
}

impl From<mlua::Error> for Error {
    fn from(error: mlua::Error) -> Self {
        Self::Lua(Box::new(error))
    }
}

/// A result, or else a message. The prelude raises the message, so that the error is a string with the script's line.
type Converted = mlua::Result<(Value, Option<String>)>;

fn converted(result: Result<Value, Error>) -> Converted {
    match result {
        Ok(value) => Ok((value, None)),
        Err(Error::Invalid(message)) => Ok((Value::Nil, Some(message))),
        Err(Error::Lua(error)) => Err(*error),
    }
}

pub(crate) fn decode(lua: &Lua, text: LuaString) -> Converted {
    converted(decode::document(lua, &text.as_bytes()))
}

pub(crate) fn encode(lua: &Lua, value: Value) -> Converted {
    converted(encode::document(lua, &value))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip(text: &[u8]) -> Result<Vec<u8>, String> {
        let lua = Lua::new();
        match converted(decode::document(&lua, text).and_then(|value| encode::document(&lua, &value)))
            .unwrap()
        {
            (Value::String(text), None) => Ok(text.as_bytes().to_vec()),
            (_, message) => Err(message.unwrap()),
        }
    }

    #[test]
    fn fractional_timestamps_are_rounded_as_by_strtod() {
        let lua = Lua::new();
        for step in 0..10_000 {
            let text = lua.create_string(format!("1700000000.{:07}", step * 997)).unwrap();
            let (decoded, _) = decode(&lua, text.clone()).unwrap();
            assert_eq!(decoded.as_number(), lua.coerce_number(Value::String(text)).unwrap());
        }
    }

    #[test]
    fn every_truncation_of_a_document_is_an_error() {
        let text = br#"{"a":[1.5,-2e3,true,false,null,"\n\u00e9\ud83d\ude00"]}"#;
        assert_eq!(round_trip(text).unwrap(), r#"{"a":[1.5,-2000,true,false,null,"\né😀"]}"#.as_bytes());
        for len in 0..text.len() {
            assert!(round_trip(&text[..len]).unwrap_err().starts_with("Expected "));
        }
    }

    #[test]
    fn nesting_works_up_to_the_limit() {
        for (open, close) in [("[", "]"), ("{\"a\":", "}")] {
            let nested = |depth| format!("{}1{}", open.repeat(depth), close.repeat(depth)).into_bytes();
            assert_eq!(round_trip(&nested(DEPTH_MAX)), Ok(nested(DEPTH_MAX)));
            assert!(round_trip(&nested(DEPTH_MAX + 1)).unwrap_err().contains("too many nested"));
        }
    }

    #[test]
    fn shared_tables_cannot_expand_without_bound() {
        let lua = Lua::new();
        let value =
            lua.load("local t = ('x'):rep(1e4) for i = 1, 99 do t = {t, t} end return t").eval().unwrap();
        assert!(encode(&lua, value).unwrap().1.unwrap().contains("longer than"));
    }
}
