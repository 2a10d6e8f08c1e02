//! Reads a large request. Its words leave the buffer as they arrive, so no step copies more than one read.

use bytes::Bytes;

use super::{Parsed, Parser, ProtocolError};
use crate::limits::RequestLimits;

/// A string of this length gets an allocation of its own. Shorter ones share one with their neighbors.
const LONG_BYTES: usize = 32 << 10;

#[derive(Debug, Default)]
pub(super) struct Large {
    /// Where the request begins in the stream.
    pub(super) position: u64,
    words: Vec<Bytes>,
    /// The length of all strings that were announced so far.
    bytes: usize,
    /// The length of the long string that is arriving, and its bytes so far.
    long: Option<(usize, Vec<u8>)>,
    /// The memory that the request needs in order to continue, and the memory that it may use.
    demand: usize,
    granted: usize,
}

/// The part of a large request that its headers have told.
pub struct Outline<'a> {
    pub name: Option<&'a Bytes>,
    pub words: usize,
    /// The length of the long string that the parser is waiting for.
    pub long: Option<usize>,
    /// The memory of the whole request, if its further words are like the earlier ones.
    pub likely_bytes: usize,
}

impl Parser {
    /// The memory that a large request needs so far, or 0.
    pub const fn demand(&self) -> usize {
        if let Some(large) = &self.large { large.demand } else { 0 }
    }

    /// Whether the parser has stopped for lack of memory, and not of input.
    pub const fn needs_memory(&self) -> bool {
        matches!(&self.large, Some(large) if large.demand > large.granted)
    }

    /// What is known of a large request so far.
    pub fn outline(&self) -> Option<Outline<'_>> {
        let large = self.large.as_ref()?;
        let long = large.long.as_ref().map(|(len, _)| *len);
        let announced = large.words.len() + usize::from(long.is_some());
        let words = large.words.len() + self.remaining;
        let likely_bytes = large.demand + (words - announced) * (large.bytes / announced.max(1));
        Some(Outline { name: large.words.first(), words, long, likely_bytes })
    }

    /// Discards the large request, if there is one.
    pub fn skip_large(&mut self) {
        match self.large.take().map(|large| large.long) {
            Some(Some((len, arrived))) => drop(self.refuse(0..len - arrived.len())),
            Some(None) => self.begin_skipping(0),
            None => {}
        }
    }

    /// Lets the current request use this much memory.
    pub fn grant(&mut self, bytes: usize) {
        self.large.iter_mut().for_each(|large| large.granted = bytes);
    }

    #[cold]
    pub(super) fn begin_large(&mut self, limits: &RequestLimits) -> Result<Option<Parsed>, ProtocolError> {
        self.large = Some(Box::new(Large {
            position: self.position(),
            bytes: self.words.iter().map(ExactSizeIterator::len).sum(),
            demand: (self.words.len() + self.remaining) * size_of::<Bytes>(),
            ..Large::default()
        }));
        self.continue_large(limits)
    }

    #[cold]
    pub(super) fn continue_large(&mut self, limits: &RequestLimits) -> Result<Option<Parsed>, ProtocolError> {
        let Some(mut large) = self.large.take() else { return Ok(None) };
        while self.remaining > 0 {
            if large.long.is_some() {
                if large.demand > large.granted || !self.continue_long(&mut large)? {
                    break;
                }
                continue;
            }
            let Some((len, header)) = self.string_header()? else { break };
            let word = self.read + header..self.read + header + len;
            if large.bytes + len > limits.bytes {
                return Ok(Some(self.refuse(word)));
            }
            // The name tells whether the request can fit at all, so it needs no grant.
            let is_name = large.words.is_empty() && self.words.is_empty();
            if len >= LONG_BYTES {
                self.read = word.start;
                self.move_words(&mut large);
                large.long = Some((len, Vec::new()));
                large.demand += len;
            } else if large.demand > large.granted && !is_name || !self.take_word(word)? {
                break;
            }
            large.bytes += len;
        }
        self.move_words(&mut large);
        if self.remaining == 0 {
            return Ok(Some(Parsed::Request(large.words)));
        }
        if large.demand <= large.granted {
            large.words.reserve_exact(self.remaining);
        }
        self.large = Some(large);
        Ok(None)
    }

    /// Moves the parsed words out of the buffer.
    fn move_words(&mut self, large: &mut Large) {
        if !self.words.is_empty() {
            let copy = Bytes::copy_from_slice(&self.buffer[self.start..][..self.read]);
            large.words.extend(self.words.iter().map(|word| copy.slice(word.clone())));
            large.demand += copy.len();
        }
        self.consume();
    }

    /// Moves more of a long string out of the buffer, and returns whether it is complete.
    fn continue_long(&mut self, large: &mut Large) -> Result<bool, ProtocolError> {
        let Some((len, string)) = &mut large.long else { return Ok(true) };
        let lacking = *len - string.len();
        string.reserve_exact(lacking);
        let arrived = lacking.min(self.buffered());
        string.extend_from_slice(&self.unread()[..arrived]);
        self.read = arrived;
        self.consume();
        // The line break follows the string like that of an empty word.
        if arrived < lacking || !self.take_word(0..0)? {
            return Ok(false);
        }
        self.consume();
        large.words.extend(large.long.take().map(|(_, string)| Bytes::from(string)));
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: RequestLimits = RequestLimits {
        words: 100,
        bytes: 4 * LONG_BYTES,
        commands: 100,
        free_words: 0,
        small_words: 4,
        small_bytes: 100,
    };

    fn encode(words: &[Bytes]) -> Vec<u8> {
        let mut bytes = Vec::new();
        crate::protocol::Reply::strings(words.iter().cloned())
            .encode(crate::protocol::Protocol::V2, &mut bytes);
        bytes
    }

    fn words(lengths: &[usize]) -> Vec<Bytes> {
        lengths.iter().zip(b'a'..).map(|(len, byte)| vec![byte; *len].into()).collect()
    }

    #[test]
    fn large_requests_parse_identically_for_any_input_chunking() {
        let fitting = [&[1; 9][..], &[3, 200, 0], &[3, LONG_BYTES, 5, 2 * LONG_BYTES], &[4]].map(words);
        let mut input = encode(&words(&[3, 3 * LONG_BYTES, 2, LONG_BYTES, 7]));
        input.extend(fitting.iter().flat_map(|words| encode(words)));
        for piece in [1, 7, 5000, usize::MAX] {
            let mut parser = Parser::default();
            let mut parsed = Vec::new();
            for piece in input.chunks(piece) {
                parser.push(piece);
                loop {
                    match parser.next(false, &LIMITS).unwrap() {
                        Some(request) => parsed.push(request),
                        None if parser.needs_memory() => parser.grant(parser.demand()),
                        None => break,
                    }
                }
                assert!(parser.buffered() < 300);
            }
            assert!(parsed[0] == Parsed::TooLarge && parsed[1..] == fitting.clone().map(Parsed::Request));
            assert_eq!(parser.position(), input.len() as u64);
        }
    }

    #[test]
    fn a_request_that_waits_for_memory_tells_its_name_and_can_be_skipped() {
        for lengths in [&[3; 9][..], &[3, 200, 1], &[3, LONG_BYTES, 1]] {
            let mut parser = Parser::default();
            parser.push(&[encode(&words(lengths)), encode(&words(&[4]))].concat());
            assert_eq!(parser.next(false, &LIMITS), Ok(None));
            let outline = parser.outline().unwrap();
            assert_eq!((&outline.name.unwrap()[..], outline.words), (&b"aaa"[..], lengths.len()));
            parser.skip_large();
            assert_eq!(parser.next(false, &LIMITS), Ok(Some(Parsed::Request(words(&[4])))));
            assert!(parser.is_empty());
        }
    }

    #[test]
    fn a_long_string_is_not_stored_before_its_memory_is_granted() {
        let mut parser = Parser::default();
        parser.push(&encode(&words(&[3, LONG_BYTES])));
        assert_eq!(parser.next(false, &LIMITS), Ok(None));
        assert!(parser.needs_memory() && parser.demand() > LONG_BYTES && parser.buffered() > LONG_BYTES);
    }
}
