//! Reads a request with a long string into a buffer of the right size, which its words then share.

use bytes::Bytes;
use haystack_wire::message::data::parse_number;

use super::{HEADER_BYTES_MAX, Parser};

/// Shorter requests are copied out of the buffer.
pub(super) const BYTES_MIN: usize = 16 << 10;
/// The buffer is at most this many times as long as the bytes that have arrived, whatever length they announce.
const PREALLOCATION_FACTOR: usize = 4;
/// Only so many lines are searched for a long string, since the search repeats the parser's work.
const LINES_MAX: usize = 8;
/// Room for the options that follow the string.
const OPTIONS_BYTES: usize = 128;

/// Where a string ends that begins near the start of `bytes`, and continues beyond them.
fn announced_end(bytes: &[u8]) -> Option<usize> {
    let mut end = 0;
    for _ in 0..LINES_MAX {
        let rest = &bytes[end..];
        let line = &rest[..rest.iter().take(HEADER_BYTES_MAX).position(|byte| *byte == b'\n')?];
        end += line.len() + 1;
        if let [b'$', digits @ .., b'\r'] = line {
            end += usize::try_from(i32::try_from(parse_number(digits)?).ok()?).ok()? + 2;
        }
        if end > bytes.len() {
            return Some(end);
        }
    }
    None
}

impl Parser {
    /// Sizes an empty buffer for the request that `bytes` seem to begin. A wrong guess costs only a copy.
    #[inline(never)]
    pub(super) fn reserve_announced(&mut self, bytes: &[u8]) {
        if self.is_empty()
            && let Some(end) = announced_end(bytes)
        {
            // Growing the old buffer would copy its stale contents.
            let room = (end + OPTIONS_BYTES).min(PREALLOCATION_FACTOR * bytes.len());
            self.offset += std::mem::take(&mut self.start) as u64;
            self.buffer = Vec::with_capacity(room);
        }
    }

    /// Gives the buffer to the words of the parsed request, unless they would keep much more memory than they use.
    #[inline(never)]
    pub(super) fn hand_over(&mut self) -> Option<Vec<Bytes>> {
        if self.buffer.capacity() > self.read + self.read / 8 {
            return None;
        }
        let end = self.start + std::mem::take(&mut self.read);
        let rest = self.buffer[end..].to_vec();
        let request = Bytes::from(std::mem::replace(&mut self.buffer, rest)).slice(self.start..end);
        let words = self.words.iter().map(|word| request.slice(word.clone())).collect();
        self.offset += end as u64;
        self.start = 0;
        self.consume();
        Some(words)
    }
}

#[cfg(test)]
mod tests {
    use super::super::Parsed;
    use super::*;
    use crate::protocol::parser::tests::LIMITS;

    fn set(len: usize) -> (Vec<Bytes>, Vec<u8>) {
        let words = vec!["SET".into(), "key".into(), vec![b'v'; len].into(), "NX".into()];
        let mut input = Vec::new();
        crate::protocol::Reply::strings(words.clone()).encode(crate::protocol::Protocol::V2, &mut input);
        (words, input)
    }

    #[test]
    fn long_value_stays_where_it_has_arrived() {
        let (words, input) = set(100_000);
        let mut parser = Parser::default();
        parser.push(&input[..64 << 10]);
        let buffer = parser.buffer.as_ptr().addr();
        assert_eq!(parser.next(false, &LIMITS), Ok(None));
        parser.push(&input[64 << 10..]);
        let Ok(Some(Parsed::Request(parsed))) = parser.next(false, &LIMITS) else { panic!("no request") };
        assert!(parsed == words && parsed[2].as_ptr().addr() - buffer < 100);
        assert!(parser.is_empty() && parser.memory() < BYTES_MIN);
    }

    #[test]
    fn pipelines_of_long_requests_parse_identically_for_any_input_chunking() {
        let requests = [100_000, 3, 20_000, 20_000, 300_000, 0, 70_000].map(set);
        let input: Vec<u8> = requests.iter().flat_map(|(_, input)| input.clone()).collect();
        for piece in [5000, BYTES_MIN, 50_030, 64 << 10, 100_050, usize::MAX] {
            let mut parser = Parser::default();
            let mut expected = requests.iter();
            let mut position = 0;
            for piece in input.chunks(piece) {
                parser.push(piece);
                while let Some(parsed) = parser.next(false, &LIMITS).unwrap() {
                    let (words, input) = expected.next().unwrap();
                    position += input.len() as u64;
                    assert!(parsed == Parsed::Request(words.clone()) && parser.position() == position);
                }
            }
            assert_eq!((position, parser.received()), (input.len() as u64, input.len() as u64));
        }
    }

    #[test]
    fn announced_length_alone_claims_little_memory() {
        let mut parser = Parser::default();
        parser.push(&set(1_000_000).1[..BYTES_MIN]);
        assert!(parser.memory() <= PREALLOCATION_FACTOR * BYTES_MIN);
    }
}
