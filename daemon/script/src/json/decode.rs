//! Parses JSON into Lua values.

use mlua::{Lua, Value};

use super::Settings;
use crate::library::{DEPTH_MAX, Error, too_deep};

enum Token {
    Scalar(Value),
    /// A bracket, a brace, a colon or a comma.
    Mark(u8),
    End,
    Invalid(&'static str),
}

struct Decoder<'a> {
    lua: &'a Lua,
    text: &'a [u8],
    /// The offset of the next unread byte.
    at: usize,
    /// The offset that an error reports: the start of the latest token, or the fault within a string.
    error_at: usize,
    /// The unescaped bytes of the current string.
    buffer: Vec<u8>,
    settings: Settings,
}

pub(super) fn document(lua: &Lua, settings: Settings, text: &[u8]) -> Result<Value, Error> {
    let mut decoder = Decoder { lua, text, at: 0, error_at: 0, buffer: Vec::new(), settings };
    let first = decoder.token()?;
    let value = decoder.value(first, 0)?;
    match decoder.token()? {
        Token::End => Ok(value),
        other => Err(decoder.expected("the end", &other)),
    }
}

/// Reads a `\uXXXX` escape, or two that form a surrogate pair. Returns the character and the length of its escapes.
fn unicode_escape(text: &[u8]) -> Option<(char, usize)> {
    const ESCAPE_BYTES: usize = 6;
    let units = text.as_chunks::<ESCAPE_BYTES>().0.iter().map_while(|escape| {
        let mut digits = escape.strip_prefix(b"\\u")?.iter();
        digits.try_fold(0, |unit: u16, digit| Some(unit << 4 | char::from(*digit).to_digit(16)? as u16))
    });
    let character = char::decode_utf16(units).next()?.ok()?;
    Some((character, character.len_utf16() * ESCAPE_BYTES))
}

impl Decoder<'_> {
    fn expected(&self, wanted: &str, found: &Token) -> Error {
        let found = match found {
            Token::Scalar(Value::String(_)) => "T_STRING",
            Token::Scalar(Value::Number(_)) => "T_NUMBER",
            Token::Scalar(Value::Boolean(_)) => "T_BOOLEAN",
            Token::Scalar(_) => "T_NULL",
            Token::Mark(b'[') => "T_ARR_BEGIN",
            Token::Mark(b']') => "T_ARR_END",
            Token::Mark(b'{') => "T_OBJ_BEGIN",
            Token::Mark(b'}') => "T_OBJ_END",
            Token::Mark(b':') => "T_COLON",
            Token::Mark(_) => "T_COMMA",
            Token::End => "T_END",
            Token::Invalid(problem) => problem,
        };
        Error::Invalid(format!("Expected {wanted} but found {found} at character {}", self.error_at + 1))
    }

    /// Reads the value that begins with the token `first`, inside `depth` arrays and objects.
    fn value(&mut self, first: Token, depth: usize) -> Result<Value, Error> {
        match first {
            Token::Scalar(value) => Ok(value),
            Token::Mark(b'[' | b'{') if depth == self.settings.decode_depth => Err(Error::Invalid(format!(
                "Found too many nested data structures ({}) at character {}",
                depth + 1,
                self.at
            ))),
            Token::Mark(b'[' | b'{') if depth == DEPTH_MAX => Err(too_deep()),
            Token::Mark(b'[') => self.array(depth + 1),
            Token::Mark(b'{') => self.object(depth + 1),
            other => Err(self.expected("value", &other)),
        }
    }

    /// Returns the first token of the next item, or `None` at the mark that closes the array or object.
    fn next_item(&mut self, closing: u8, is_first: bool) -> Result<Option<Token>, Error> {
        match self.token()? {
            Token::Mark(mark) if mark == closing => Ok(None),
            token if is_first => Ok(Some(token)),
            Token::Mark(b',') => self.token().map(Some),
            other if closing == b']' => Err(self.expected("comma or array end", &other)),
            other => Err(self.expected("comma or object end", &other)),
        }
    }

    fn array(&mut self, depth: usize) -> Result<Value, Error> {
        let table = self.lua.create_table()?;
        let mut len = 0;
        while let Some(first) = self.next_item(b']', len == 0)? {
            len += 1;
            table.raw_seti(len, self.value(first, depth)?)?;
        }
        Ok(Value::Table(table))
    }

    fn object(&mut self, depth: usize) -> Result<Value, Error> {
        // Growing the table from empty gives its keys the same order as in Redis.
        let table = self.lua.create_table()?;
        let mut is_first = true;
        while let Some(token) = self.next_item(b'}', is_first)? {
            let Token::Scalar(key @ Value::String(_)) = &token else {
                return Err(self.expected("object key string", &token));
            };
            let first = match self.token()? {
                Token::Mark(b':') => self.token()?,
                other => return Err(self.expected("colon", &other)),
            };
            table.raw_set(key, self.value(first, depth)?)?;
            is_first = false;
        }
        Ok(Value::Table(table))
    }

    fn token(&mut self) -> Result<Token, Error> {
        while matches!(self.text.get(self.at), Some(b' ' | b'\t' | b'\n' | b'\r')) {
            self.at += 1;
        }
        self.error_at = self.at;
        let (token, len) = match &self.text[self.at..] {
            [] => (Token::End, 0),
            [mark @ (b'[' | b']' | b'{' | b'}' | b':' | b','), ..] => (Token::Mark(*mark), 1),
            [b'"', ..] => return self.string(),
            [b'0'..=b'9' | b'-' | b'+', ..] => return self.number("invalid number"),
            rest if rest.starts_with(b"true") => (Token::Scalar(Value::Boolean(true)), 4),
            rest if rest.starts_with(b"false") => (Token::Scalar(Value::Boolean(false)), 5),
            rest if rest.starts_with(b"null") => (Token::Scalar(Value::NULL), 4),
            // Infinity and NaN count as numbers.
            [b'i' | b'I' | b'n' | b'N', ..] => return self.number("invalid token"),
            _ => (Token::Invalid("invalid token"), 0),
        };
        self.at += len;
        Ok(token)
    }

    fn number(&mut self, problem: &'static str) -> Result<Token, Error> {
        let rest = &self.text[self.at..];
        if !self.settings.decodes_invalid_numbers
            && let [b'+' | b'i' | b'I' | b'n' | b'N', ..] | [b'0', b'0'..=b'9' | b'x' | b'X', ..] =
                rest.strip_prefix(b"-").unwrap_or(rest)
        {
            return Ok(Token::Invalid(if rest[0] == b'+' { "invalid token" } else { problem }));
        }
        let len = rest
            .iter()
            .take_while(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'-' | b'.'))
            .count();
        self.at += len;
        // Rust rounds exactly as `strtod` does, and is faster. Only hexadecimal numbers need Lua to call `strtod`.
        let number = match str::from_utf8(&rest[..len]).map(str::parse) {
            Ok(Ok(number)) => Some(number),
            _ => self.lua.coerce_number(Value::String(self.lua.create_string(&rest[..len])?))?,
        };
        Ok(number.map_or(Token::Invalid(problem), |number| Token::Scalar(Value::Number(number))))
    }

    fn string(&mut self) -> Result<Token, Error> {
        self.at += 1;
        self.buffer.clear();
        let problem = loop {
            let rest = &self.text[self.at..];
            let plain = rest.iter().position(|byte| matches!(byte, b'"' | b'\\' | 0)).unwrap_or(rest.len());
            self.buffer.extend_from_slice(&rest[..plain]);
            self.at += plain;
            let (character, len) = match &rest[plain..] {
                [b'"', ..] => {
                    self.at += 1;
                    return Ok(Token::Scalar(Value::String(self.lua.create_string(&self.buffer)?)));
                }
                [b'\\', byte @ (b'"' | b'\\' | b'/'), ..] => (char::from(*byte), 2),
                [b'\\', b'b', ..] => ('\x08', 2),
                [b'\\', b'f', ..] => ('\x0c', 2),
                [b'\\', b'n', ..] => ('\n', 2),
                [b'\\', b'r', ..] => ('\r', 2),
                [b'\\', b't', ..] => ('\t', 2),
                escape @ [b'\\', b'u', ..] => match unicode_escape(escape) {
                    Some(decoded) => decoded,
                    None => break "invalid unicode escape code",
                },
                [b'\\', ..] => break "invalid escape code",
                _ => break "unexpected end of string",
            };
            self.buffer.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
            self.at += len;
        };
        self.error_at = self.at;
        Ok(Token::Invalid(problem))
    }
}
