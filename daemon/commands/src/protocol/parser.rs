//! Reads requests from a connection's bytes. A request is a flat array of bulk strings, or one line of words.

mod large;
mod long;

use std::ops::Range;

use bytes::Bytes;
use haystack_wire::message::data::parse_number;

use super::words;
use crate::limits::{ANONYMOUS_BYTES_MAX, INLINE_BYTES_MAX, RequestLimits};
use large::Large;

/// Longer strings and arrays are protocol errors, as in Redis. Shorter ones that exceed a limit are skipped.
const SKIPPED_BYTES_MAX: i64 = 512 << 20;
const SKIPPED_ARGUMENTS_MAX: i64 = i32::MAX as i64;
/// Longest line that announces an array or a string.
const HEADER_BYTES_MAX: usize = 32;
/// The most bytes of consecutive empty requests, which take time to parse and get no reply.
const EMPTY_BYTES_MAX: u64 = 1 << 20;
/// An empty buffer keeps this much memory.
const KEPT_BYTES: usize = 4096;
/// An idle parser keeps room for this many words.
const KEPT_WORDS: usize = 64;

/// The result of parsing one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Parsed {
    /// The words of a command. There is at least one.
    Request(Vec<Bytes>),
    /// A request has too many bytes. Its bytes are discarded as they arrive.
    TooLarge,
    /// A request has too many words, and is discarded in the same way.
    TooManyWords,
}

/// Why no further request can be read from a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProtocolError(pub String);

fn error<T>(text: &str) -> Result<T, ProtocolError> {
    Err(ProtocolError(text.to_owned()))
}

/// An incremental parser of a connection's input. It scans each byte once, however slowly the bytes arrive.
#[derive(Debug, Default)]
pub struct Parser {
    buffer: Vec<u8>,
    /// Where the current request begins in the buffer.
    start: usize,
    /// Bytes of the current request that have been parsed.
    read: usize,
    /// The byte ranges of the current request's words so far, relative to `start`.
    words: Vec<Range<usize>>,
    /// The number of strings that the current request still lacks.
    remaining: usize,
    /// Set while an oversized request is skipped: the bytes of its current string that remain to be discarded.
    skipping: Option<usize>,
    /// The position of the buffer in the stream.
    offset: u64,
    /// The part of a large request that has left the buffer.
    large: Option<Box<Large>>,
}

impl Parser {
    /// Appends bytes that have arrived.
    #[inline]
    pub fn push(&mut self, bytes: &[u8]) {
        if self.start > self.buffer.len() / 2 {
            self.buffer.drain(..self.start);
            self.offset += std::mem::take(&mut self.start) as u64;
        }
        if bytes.len() >= long::BYTES_MIN {
            self.reserve_announced(bytes);
        }
        self.buffer.extend_from_slice(bytes);
    }

    /// Buffered bytes that have not yet been returned as a request.
    #[inline]
    pub const fn buffered(&self) -> usize {
        self.buffer.len() - self.start
    }

    /// The length of the stream so far.
    pub const fn received(&self) -> u64 {
        self.offset + self.buffer.len() as u64
    }

    /// Whether all input has been returned as requests.
    #[inline]
    pub const fn is_empty(&self) -> bool {
        self.buffered() == 0 && self.large.is_none() && self.skipping.is_none()
    }

    /// Bytes of memory in use, apart from those granted for a large request.
    #[inline]
    pub const fn memory(&self) -> usize {
        self.buffer.capacity() + self.words.capacity() * size_of::<Range<usize>>()
    }

    /// The position in the stream at which the next request begins.
    #[inline]
    pub const fn position(&self) -> u64 {
        if let Some(large) = &self.large { large.position } else { self.offset + self.start as u64 }
    }

    /// Takes the next request, if it is complete. An anonymous client has a lower limit. A large request advances only as
    /// far as its memory is granted.
    ///
    /// # Errors
    /// If the bytes are not RESP.
    pub fn next(
        &mut self,
        is_anonymous: bool,
        limits: &RequestLimits,
    ) -> Result<Option<Parsed>, ProtocolError> {
        if self.large.is_some() {
            return self.continue_large(limits);
        }
        let begun = self.position();
        while self.remaining == 0 && self.skipping.is_none() {
            if self.position() - begun > EMPTY_BYTES_MAX {
                return error("too many empty requests");
            }
            match self.buffer.get(self.start) {
                None => return Ok(None),
                Some(b'*') => {
                    let Some((count, len)) = self.header("invalid multibulk length")? else {
                        return Ok(None);
                    };
                    self.read = len;
                    match count {
                        ..=0 => self.consume(),
                        11.. if is_anonymous => return error("unauthenticated multibulk length"),
                        _ if count > SKIPPED_ARGUMENTS_MAX => return error("invalid multibulk length"),
                        _ => self.remaining = count as usize,
                    }
                    if self.remaining > limits.words {
                        self.begin_skipping(0);
                        return Ok(Some(Parsed::TooManyWords));
                    }
                    if self.remaining > limits.small_words && !is_anonymous {
                        return self.begin_large(limits);
                    }
                }
                Some(_) => match self.inline(is_anonymous)? {
                    Some(words) if words.is_empty() => {}
                    words => return Ok(words.map(Parsed::Request)),
                },
            }
        }
        if self.skipping.is_none() {
            self.strings(is_anonymous, limits)
        } else if self.skip()? {
            self.next(is_anonymous, limits)
        } else {
            Ok(None)
        }
    }

    fn unread(&self) -> &[u8] {
        &self.buffer[self.start + self.read..]
    }

    /// Drops the parsed bytes from the input.
    fn consume(&mut self) {
        self.start += std::mem::take(&mut self.read);
        self.words.clear();
        self.words.shrink_to(KEPT_WORDS);
        if self.start == self.buffer.len() {
            self.offset += std::mem::take(&mut self.start) as u64;
            self.buffer.clear();
            self.buffer.shrink_to(KEPT_BYTES);
        }
    }

    /// The number in the next line, after its type byte, and the length of that line.
    fn header(&self, problem: &str) -> Result<Option<(i64, usize)>, ProtocolError> {
        let unread = self.unread();
        let line = &unread[..unread.len().min(HEADER_BYTES_MAX)];
        // Nearly all lengths have at most three digits.
        let digit = |byte: u8| i64::from(byte - b'0');
        match *line {
            [_, a @ b'0'..=b'9', b'\r', b'\n', ..] => return Ok(Some((digit(a), 4))),
            [_, a @ b'1'..=b'9', b @ b'0'..=b'9', b'\r', b'\n', ..] => {
                return Ok(Some((10 * digit(a) + digit(b), 5)));
            }
            [_, a @ b'1'..=b'9', b @ b'0'..=b'9', c @ b'0'..=b'9', b'\r', b'\n', ..] => {
                return Ok(Some((100 * digit(a) + 10 * digit(b) + digit(c), 6)));
            }
            _ => {}
        }
        let Some(end) = line.iter().position(|byte| *byte == b'\n') else {
            return if line.len() == HEADER_BYTES_MAX { error(problem) } else { Ok(None) };
        };
        let number = line[1..end].strip_suffix(b"\r").and_then(parse_number);
        number.map_or_else(|| error(problem), |number| Ok(Some((number, end + 1))))
    }

    /// The length of the next string, and of the line that announces it.
    fn string_header(&self) -> Result<Option<(usize, usize)>, ProtocolError> {
        match self.unread().first() {
            None => Ok(None),
            Some(b'$') => match self.header("invalid bulk length")? {
                Some((len @ 0..=SKIPPED_BYTES_MAX, header)) => Ok(Some((len as usize, header))),
                Some(_) => error("invalid bulk length"),
                None => Ok(None),
            },
            Some(other) => error(&format!("expected '$', got '{}'", other.escape_ascii())),
        }
    }

    fn strings(
        &mut self,
        is_anonymous: bool,
        limits: &RequestLimits,
    ) -> Result<Option<Parsed>, ProtocolError> {
        while self.remaining > 0 {
            let Some((len, header)) = self.string_header()? else { return Ok(None) };
            let word = self.read + header..self.read + header + len;
            if is_anonymous && word.end > ANONYMOUS_BYTES_MAX {
                return error("unauthenticated bulk length");
            }
            if word.end > limits.small_bytes && !is_anonymous {
                return self.begin_large(limits);
            }
            if word.end > limits.bytes {
                return Ok(Some(self.refuse(word)));
            }
            if !self.take_word(word)? {
                return Ok(None);
            }
        }
        if self.read >= long::BYTES_MIN
            && let Some(words) = self.hand_over()
        {
            return Ok(Some(Parsed::Request(words)));
        }
        // Copy the request, so that a queued command does not keep the whole buffer alive.
        let request = Bytes::copy_from_slice(&self.buffer[self.start..][..self.read]);
        let words = self.words.iter().map(|word| request.slice(word.clone())).collect();
        self.consume();
        Ok(Some(Parsed::Request(words)))
    }

    /// Adds the word with these bounds to the current request. Returns false if it has not arrived yet.
    #[inline]
    fn take_word(&mut self, word: Range<usize>) -> Result<bool, ProtocolError> {
        match self.buffer.get(self.start + word.end..self.start + word.end + 2) {
            None => return Ok(false),
            Some(b"\r\n") => {
                self.read = word.end + 2;
                self.remaining -= 1;
            }
            Some(_) => return error("a bulk string is longer than announced"),
        }
        self.words.push(word);
        Ok(true)
    }

    /// Skips the rest of a request, starting with the word that makes it too large.
    fn refuse(&mut self, word: Range<usize>) -> Parsed {
        self.read = word.start;
        self.remaining -= 1;
        self.begin_skipping(word.len() + 2);
        Parsed::TooLarge
    }

    fn begin_skipping(&mut self, bytes: usize) {
        self.consume();
        self.skipping = Some(bytes);
    }

    /// Discards more of an oversized request, and returns whether it has ended.
    fn skip(&mut self) -> Result<bool, ProtocolError> {
        while let Some(left) = self.skipping {
            self.read = left.min(self.buffered());
            self.skipping = Some(left - self.read);
            self.consume();
            if self.skipping != Some(0) {
                return Ok(false);
            }
            if self.remaining == 0 {
                self.skipping = None;
            } else if let Some((len, header)) = self.string_header()? {
                self.skipping = Some(header + len + 2);
                self.remaining -= 1;
            } else {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn inline(&mut self, is_anonymous: bool) -> Result<Option<Vec<Bytes>>, ProtocolError> {
        if self.buffer[self.start..].starts_with(b"\x16\x03") {
            return error("this port does not use TLS");
        }
        let end = self.unread().iter().position(|byte| *byte == b'\n');
        self.read += end.map_or(self.unread().len(), |end| end + 1);
        if self.read > if is_anonymous { ANONYMOUS_BYTES_MAX } else { INLINE_BYTES_MAX } {
            return error("too big inline request");
        }
        if end.is_none() {
            return Ok(None);
        }
        let line = self.buffer[self.start..][..self.read].trim_ascii();
        if is_http(line) {
            return error("this is a Redis port, not an HTTP server");
        }
        let Some(words) = words::split(line) else { return error("unbalanced quotes in request") };
        self.consume();
        Ok(Some(words.into_iter().map(Bytes::from).collect()))
    }
}

/// Whether a line looks like HTTP. A web page can make a browser post commands, so no later input may run.
fn is_http(line: &[u8]) -> bool {
    let words: Vec<&[u8]> = line.splitn(4, |byte| *byte == b' ').collect();
    match words[..] {
        [_, [b'/' | b'*', ..], version] if version.starts_with(b"HTTP/") => true,
        [first, ..] => first.eq_ignore_ascii_case(b"post") || first.eq_ignore_ascii_case(b"host:"),
        [] => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::{ARGUMENTS_MAX, REQUEST_BYTES_MAX};

    /// Limits under which no request is large.
    pub(super) const LIMITS: RequestLimits = RequestLimits {
        words: ARGUMENTS_MAX,
        bytes: REQUEST_BYTES_MAX,
        commands: 0,
        free_words: 0,
        small_words: usize::MAX,
        small_bytes: usize::MAX,
    };

    fn parse(bytes: &[u8], piece: usize, is_anonymous: bool) -> Result<Vec<Parsed>, String> {
        let mut parser = Parser::default();
        let mut all = Vec::new();
        for piece in bytes.chunks(piece) {
            parser.push(piece);
            while let Some(parsed) = parser.next(is_anonymous, &LIMITS).map_err(|error| error.0)? {
                all.push(parsed);
            }
            assert!(parser.buffered() <= REQUEST_BYTES_MAX + 2);
        }
        assert_eq!(parser.position() + parser.buffered() as u64, bytes.len() as u64);
        Ok(all)
    }

    fn request(words: &[&'static str]) -> Parsed {
        Parsed::Request(words.iter().map(|word| Bytes::from(*word)).collect())
    }

    #[test]
    fn requests_parse_identically_for_any_input_chunking() {
        let bytes = b"*2\r\n$3\r\nGET\r\n$4\r\na\r\nb\r\n\r\n*0\r\n*-1\r\nset 'a b' c\n*1\r\n$0\r\n\r\nPING";
        for piece in 1..=bytes.len() {
            let expected = [request(&["GET", "a\r\nb"]), request(&["set", "a b", "c"]), request(&[""])];
            assert_eq!(parse(bytes, piece, false).unwrap(), expected);
        }
    }

    #[test]
    fn an_oversized_request_is_skipped_and_the_next_one_is_read() {
        let value = "PING\r\n".repeat(REQUEST_BYTES_MAX / 6);
        let long = format!("*3\r\n$3\r\nSET\r\n${}\r\n{value}\r\n$1\r\nx\r\n", value.len());
        let many = format!("*{}\r\n{}", ARGUMENTS_MAX + 1, "$1\r\nx\r\n".repeat(ARGUMENTS_MAX + 1));
        for piece in [999, usize::MAX] {
            let parsed = parse(format!("{long}{many}ECHO\n").as_bytes(), piece, false).unwrap();
            assert_eq!(parsed, [Parsed::TooLarge, Parsed::TooManyWords, request(&["ECHO"])]);
        }
    }

    #[test]
    fn malformed_input_gets_a_specific_protocol_error() {
        let long = vec![b'a'; INLINE_BYTES_MAX + 1];
        for (bytes, is_anonymous, problem) in [
            (&b"*x\r\n"[..], false, "invalid multibulk length"),
            (b"*9999999999\r\n", false, "invalid multibulk length"),
            (b"*1\r\n*1\r\n", false, "expected '$', got '*'"),
            (b"*1\r\n\r\n", false, "expected '$', got '\\r'"),
            (b"*1\r\n$-1\r\n", false, "invalid bulk length"),
            (b"*1\r\n$99999999999999999999999999999999", false, "invalid bulk length"),
            (b"*1\r\n$1\r\nabc", false, "longer than announced"),
            (b"*11\r\n", true, "unauthenticated multibulk length"),
            (b"*1\r\n$20000\r\n", true, "unauthenticated bulk length"),
            (b"get \"a\n", false, "unbalanced quotes"),
            (&long, false, "too big inline request"),
            (b"GET /x HTTP/1.1\r\n", false, "not an HTTP server"),
            (b"Host: a\r\n", false, "not an HTTP server"),
            (b"\x16\x03\x01", false, "does not use TLS"),
        ] {
            let error = parse(bytes, 7, is_anonymous).unwrap_err();
            assert!(error.contains(problem), "{error}");
        }
    }
}
