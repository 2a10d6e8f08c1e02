//! Text files as editors and Windows shells save them: UTF-8, or UTF-16 with a byte order mark.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Largest config or key file, in bytes. The limit also applies to pipes and devices.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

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
    decode(&bytes).map_err(invalid)
}

/// Decodes text, and strips its byte order mark.
///
/// # Errors
/// The line that is not text, and the remedy.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    if text.contains('\0') {
        return Err("the file contains NUL bytes; save it as UTF-8 text".to_owned());
    }
    if is_malformed {
        let line = line_of(&text, text.find(char::REPLACEMENT_CHARACTER).unwrap_or(0));
        return Err(format!("line {line} is not valid {}; save the file as UTF-8 text", encoding.name()));
    }
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}

/// The number of the line that holds the byte at `offset`, counted from 1.
pub fn line_of(text: &str, offset: usize) -> usize {
    text.as_bytes().iter().take(offset).filter(|&&byte| byte == b'\n').count() + 1
}
