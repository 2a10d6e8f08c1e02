//! Reads replies in RESP2. The `redis` crate's parser can resume anywhere, which makes it several times slower.

use std::io::{self, BufRead, Read as _};

use redis::{ErrorKind, RedisError, RedisResult, Value};

/// The longest line, which is an error's.
const LINE_BYTES_MAX: u64 = 1 << 20;
/// The deepest nesting of arrays. The reply to `XINFO STREAM FULL` has seven levels.
const DEPTH_MAX: usize = 32;
/// The most memory that an announced length reserves, before the data has arrived.
const RESERVED_BYTES_MAX: usize = 1 << 20;

#[derive(Default)]
pub(super) struct Parser {
    /// The latest line, which is kept for its capacity.
    line: Vec<u8>,
}

impl Parser {
    /// Waits for one reply. After an error, the input may be anywhere within it.
    pub(super) fn read(&mut self, input: &mut impl BufRead) -> RedisResult<Value> {
        self.read_nested(input, 0)
    }

    fn read_nested(&mut self, input: &mut impl BufRead, depth: usize) -> RedisResult<Value> {
        let (marker, text) = self.read_line(input)?;
        let number = || str::from_utf8(text).ok().and_then(|it| it.parse::<i64>().ok()).ok_or_else(malformed);
        match marker {
            b':' => Ok(Value::Int(number()?)),
            b'+' if text == b"OK" => Ok(Value::Okay),
            b'+' => Ok(Value::SimpleString(String::from_utf8_lossy(text).into_owned())),
            b'$' => {
                let Ok(length) = usize::try_from(number()?) else { return Ok(Value::Nil) };
                read_bytes(input, length).map(Value::BulkString)
            }
            b'*' if depth == DEPTH_MAX => Err(malformed()),
            b'*' => {
                let Ok(length) = usize::try_from(number()?) else { return Ok(Value::Nil) };
                let mut items = Vec::with_capacity(length.min(RESERVED_BYTES_MAX / size_of::<Value>()));
                for _ in 0..length {
                    items.push(self.read_nested(input, depth + 1)?);
                }
                Ok(Value::Array(items))
            }
            // Only the crate can make its errors. It also names what is wrong with any other line.
            _ => redis::parse_redis_value(&self.line),
        }
    }

    /// Returns a line's first byte, and the rest without CR LF.
    fn read_line(&mut self, input: &mut impl BufRead) -> RedisResult<(u8, &[u8])> {
        self.line.clear();
        let length = input.take(LINE_BYTES_MAX).read_until(b'\n', &mut self.line)?;
        match &self.line[..] {
            [marker, text @ .., b'\r', b'\n'] => Ok((*marker, text)),
            line if line.ends_with(b"\n") || length as u64 == LINE_BYTES_MAX => Err(malformed()),
            _ => Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
        }
    }
}

/// Reads a string of this length, and the CR LF that follows it.
fn read_bytes(input: &mut impl BufRead, length: usize) -> RedisResult<Vec<u8>> {
    let mut bytes = Vec::with_capacity(length.min(RESERVED_BYTES_MAX));
    while bytes.len() < length {
        let available = input.fill_buf()?;
        let count = available.len().min(length - bytes.len());
        if count == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        bytes.extend_from_slice(&available[..count]);
        input.consume(count);
    }
    let mut end = [0; 2];
    input.read_exact(&mut end)?;
    if end == *b"\r\n" { Ok(bytes) } else { Err(malformed()) }
}

fn malformed() -> RedisError {
    (ErrorKind::Parse, "the reply does not follow the Redis protocol").into()
}

#[cfg(test)]
mod tests {
    use std::io::BufReader;

    use super::*;

    const REPLY: &[u8] =
        b"*9\r\n+OK\r\n+string\r\n:-2\r\n$-1\r\n*-1\r\n$0\r\n\r\n-WRONGTYPE no\r\n*0\r\n*1\r\n$4\r\n\xff\r\na\r\n";

    fn read(bytes: &[u8], piece: usize) -> RedisResult<Value> {
        Parser::default().read(&mut BufReader::with_capacity(piece, bytes))
    }

    #[test]
    fn a_reply_in_any_pieces_is_read_as_the_redis_crate_reads_it() {
        for piece in 1..=REPLY.len() {
            assert_eq!(read(REPLY, piece).unwrap(), redis::parse_redis_value(REPLY).unwrap());
        }
    }

    #[test]
    fn a_truncated_reply_is_a_lost_connection() {
        for length in 0..REPLY.len() {
            assert!(read(&REPLY[..length], 8).unwrap_err().is_io_error(), "{length}");
        }
        for huge in [format!("${}\r\nab", i64::MAX), format!("*{}\r\n:1\r\n", i64::MAX)] {
            assert!(read(huge.as_bytes(), 8).unwrap_err().is_io_error(), "{huge}");
        }
    }

    #[test]
    fn another_protocol_is_not_worth_a_new_connection() {
        let deep = "*1\r\n".repeat(DEPTH_MAX + 1);
        let long = "+".repeat(LINE_BYTES_MAX as usize + 1);
        for reply in ["HTTP/1.1 400 Bad Request\r\n", "\r\n", "+OK\n", ":x\r\n", "$1\r\nab\r\n", &deep, &long]
        {
            assert!(!read(reply.as_bytes(), 64).unwrap_err().is_io_error(), "{reply:.20}");
        }
    }
}
