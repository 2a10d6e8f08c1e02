//! The words of a request: keyword matching, and splitting and quoting by the rules of `redis-cli`.

use std::ops::Deref;

use bytes::Bytes;

/// Longer than any command or option.
const WORD_BYTES_MAX: usize = 24;

/// A word in lowercase, stored without an allocation. An overlong word is truncated and matches no keyword.
pub struct Keyword([u8; WORD_BYTES_MAX], usize);

impl Deref for Keyword {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.0[..self.1]
    }
}

/// Lowercases a word for matching against keywords, without allocating. Truncates a long word.
pub fn lowercase(word: &[u8]) -> Keyword {
    let mut keyword = Keyword([0; WORD_BYTES_MAX], word.len().min(WORD_BYTES_MAX));
    keyword.0.iter_mut().zip(word).for_each(|(lower, byte)| *lower = byte.to_ascii_lowercase());
    keyword
}

/// The memory that a request occupies.
#[inline]
pub fn size_of_words(words: &[Bytes]) -> usize {
    size_of_val(words) + words.iter().map(Bytes::len).sum::<usize>()
}

/// The words of a line, or `None` if a quote is not closed or not followed by a space.
pub fn split(line: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut rest = line.trim_ascii_start();
    let mut words = Vec::new();
    while !rest.is_empty() {
        let mut word = Vec::new();
        rest = loop {
            match rest {
                [quote @ (b'"' | b'\''), tail @ ..] => {
                    let tail = read_quoted(*quote, tail, &mut word)?;
                    break tail.first().is_none_or(u8::is_ascii_whitespace).then_some(tail)?;
                }
                [byte, tail @ ..] if !byte.is_ascii_whitespace() => {
                    word.push(*byte);
                    rest = tail;
                }
                _ => break rest,
            }
        }
        .trim_ascii_start();
        words.push(word);
    }
    Some(words)
}

/// Appends the text up to the closing quote, and returns what follows that.
fn read_quoted<'a>(quote: u8, mut rest: &'a [u8], word: &mut Vec<u8>) -> Option<&'a [u8]> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16).map(|digit| digit as u8);
    loop {
        let (byte, tail) = match (quote, rest) {
            (b'"', [b'\\', b'x', high, low, tail @ ..]) if digit(high).and(digit(low)).is_some() => {
                (digit(high)? << 4 | digit(low)?, tail)
            }
            (b'"', [b'\\', b'n', tail @ ..]) => (b'\n', tail),
            (b'"', [b'\\', b'r', tail @ ..]) => (b'\r', tail),
            (b'"', [b'\\', b't', tail @ ..]) => (b'\t', tail),
            (b'"', [b'\\', b'b', tail @ ..]) => (8, tail),
            (b'"', [b'\\', b'a', tail @ ..]) => (7, tail),
            (b'"', [b'\\', byte, tail @ ..]) | (b'\'', [b'\\', byte @ b'\'', tail @ ..]) => (*byte, tail),
            (_, [byte, tail @ ..]) if *byte == quote => return Some(tail),
            (_, [byte, tail @ ..]) => (*byte, tail),
            (_, []) => return None,
        };
        word.push(byte);
        rest = tail;
    }
}

/// Quotes a word in ASCII, so that [`split`] reads it back unchanged.
pub fn quote(word: &[u8]) -> String {
    let is_plain =
        !word.is_empty() && word.iter().all(|byte| byte.is_ascii_graphic() && !b"\"'#".contains(byte));
    if is_plain { String::from_utf8_lossy(word).into_owned() } else { format!("\"{}\"", word.escape_ascii()) }
}

/// The bytes in lowercase hexadecimal.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_and_escapes_are_those_of_redis() {
        let words = split(br#" set "a b\x41\n\"" 'c\'\n' d"e f" "" "#).unwrap();
        assert_eq!(words, [&b"set"[..], b"a bA\n\"", b"c'\\n", b"de f", b""]);
        for line in [&br#"get "a"#[..], b"get 'a", br#"get "a"b"#, br#""\"#] {
            assert_eq!(split(line), None);
        }
    }

    #[test]
    fn every_byte_survives_quoting() {
        for byte in 0..=u8::MAX {
            assert_eq!(split(quote(&[b'a', byte]).as_bytes()).unwrap(), [[b'a', byte]]);
        }
    }
}
