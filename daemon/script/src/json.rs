//! The `cjson` library, which converts directly between text and Lua values.
//!
//! A general JSON library does not fit cjson's dialect. Its strings hold arbitrary bytes, it reads every number that C's
//! `strtod` accepts, and it writes numbers with 14 digits.

mod decode;
mod encode;
mod settings;

use crate::library::Functions;
pub(crate) use settings::Settings;
use settings::{INTEGER_MAX, PRECISION_MAX, change, flag, integer, invalid_numbers};

pub(crate) static FUNCTIONS: Functions = &[
    ("decode", |call| {
        call.results(decode::document(call.lua, Settings::of(call)?, &call.string(1)?.as_bytes())?)
    }),
    ("decode_invalid_numbers", |call| change(call, |it| flag(call, &mut it.decodes_invalid_numbers))),
    ("decode_max_depth", |call| change(call, |it| integer(call, 1, 1..=INTEGER_MAX, &mut it.decode_depth))),
    ("encode", |call| call.results(encode::document(call.lua, Settings::of(call)?, call.get(1))?)),
    ("encode_invalid_numbers", |call| change(call, |it| invalid_numbers(call, it))),
    ("encode_keep_buffer", |call| change(call, |it| flag(call, &mut it.keeps_buffer))),
    ("encode_max_depth", |call| change(call, |it| integer(call, 1, 1..=INTEGER_MAX, &mut it.encode_depth))),
    ("encode_number_precision", |call| {
        change(call, |it| integer(call, 1, 1..=PRECISION_MAX, &mut it.precision))
    }),
    ("encode_sparse_array", |call| {
        change(call, |it| {
            let converts = flag(call, &mut it.converts_sparse)?;
            let ratio = integer(call, 2, 0..=INTEGER_MAX, &mut it.sparse_ratio)?;
            Ok((converts, ratio, integer(call, 3, 0..=INTEGER_MAX, &mut it.sparse_safe)?))
        })
    }),
];

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use mlua::{Lua, Value};

    use super::*;
    use crate::library::{DEPTH_MAX, Error};

    fn round_trip(text: &[u8]) -> Result<Vec<u8>, String> {
        let lua = Lua::new();
        match decode::document(&lua, Settings::DEFAULT, text)
            .and_then(|value| encode::document(&lua, Settings::DEFAULT, &value))
        {
            Ok(Value::String(text)) => Ok(text.as_bytes().to_vec()),
            Err(Error::Invalid(message)) => Err(message),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn fractional_timestamps_are_rounded_as_by_strtod() {
        let lua = Lua::new();
        for step in 0..10_000 {
            let text = lua.create_string(format!("1700000000.{:07}", step * 997)).unwrap();
            let decoded = decode::document(&lua, Settings::DEFAULT, &text.as_bytes()).unwrap();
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
        assert_matches!(encode::document(&lua, Settings::DEFAULT, &value), Err(Error::Lua(error)) if error.to_string().contains("longer than"));
    }
}
