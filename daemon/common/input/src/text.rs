//! Text files as editors and Windows shells save them: UTF-8, or UTF-16 with a byte order mark.

use std::fs::File;
use std::io::{self, Cursor, Read};
use std::path::Path;

/// Largest config or key file, in bytes. The limit also applies to pipes and devices.
const FILE_BYTES_MAX: u64 = 1024 * 1024;
/// Bytes of UTF-16 that are decoded at a time.
const CHUNK_BYTES: usize = 16 * 1024;

/// Reads a config or key file and strips its byte order mark.
///
/// # Errors
/// If the file is unreadable, too large or not text.
pub fn read_file(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(invalid(format!("the file exceeds {FILE_BYTES_MAX} bytes; check the path")));
    }
    if let Some(order) = ByteOrder::of_utf16(&bytes) {
        Utf16Reader::new(Cursor::new(std::mem::take(&mut bytes)), order).read_to_end(&mut bytes)?;
    }
    match str::from_utf8(&bytes) {
        Ok(text) if text.contains('\0') => Err(invalid("the file contains NUL bytes; save it as UTF-8 text")),
        Ok(text) => Ok(text.trim_start_matches('\u{feff}').to_owned()),
        Err(error) => {
            let line = bytes[..error.valid_up_to()].split(|byte| *byte == b'\n').count();
            Err(invalid(format!("line {line} is not valid UTF-8; save the file as UTF-8 text")))
        }
    }
}

fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}

/// The byte order of UTF-16 text.
#[derive(Clone, Copy, Debug)]
pub enum ByteOrder {
    /// Least significant byte first.
    Little,
    /// Most significant byte first.
    Big,
}

impl ByteOrder {
    /// The byte order, if `start` begins with the byte order mark of UTF-16 and not that of UTF-32.
    pub const fn of_utf16(start: &[u8]) -> Option<Self> {
        match start {
            [0xff, 0xfe, 0, 0, ..] => None,
            [0xff, 0xfe, ..] => Some(Self::Little),
            [0xfe, 0xff, ..] => Some(Self::Big),
            _ => None,
        }
    }
}

/// Converts a UTF-16 stream to UTF-8. Malformed input is an error: a replacement character would alter the data.
pub struct Utf16Reader<R> {
    inner: R,
    order: ByteOrder,
    /// The start of a character that the last read cut off.
    pending: Vec<u8>,
    decoded: Cursor<String>,
}

impl<R> Utf16Reader<R> {
    /// Wraps `inner`. A byte order mark is converted like any other character.
    pub fn new(inner: R, order: ByteOrder) -> Self {
        Self { inner, order, pending: Vec::new(), decoded: Cursor::default() }
    }
}

impl<R: Read> Read for Utf16Reader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.decoded.position() == self.decoded.get_ref().len() as u64 {
            let mut chunk = [0; CHUNK_BYTES];
            match self.inner.read(&mut chunk)? {
                0 if self.pending.is_empty() => return Ok(0),
                0 => return Err(invalid("the UTF-16 text ends inside a character")),
                count => self.pending.extend_from_slice(&chunk[..count]),
            }
            let unit = match self.order {
                ByteOrder::Little => u16::from_le_bytes,
                ByteOrder::Big => u16::from_be_bytes,
            };
            let mut units: Vec<u16> = self.pending.as_chunks().0.iter().copied().map(unit).collect();
            // Leave a trailing high surrogate in `pending` until its low surrogate has been read.
            units.pop_if(|last| (0xd800..0xdc00).contains(last));
            let text =
                String::from_utf16(&units).map_err(|_| invalid("invalid UTF-16: unpaired surrogate"))?;
            self.pending.drain(..2 * units.len());
            self.decoded = Cursor::new(text);
        }
        self.decoded.read(buffer)
    }
}

/// The number of the line that holds the byte at `offset`, counted from 1.
pub fn line_of(text: &str, offset: usize) -> usize {
    text.as_bytes().iter().take(offset).filter(|&&byte| byte == b'\n').count() + 1
}
