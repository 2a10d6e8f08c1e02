//! Standard output: bytes as they are, or JSON.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::Duration;

pub use haystack_status::text::{Column, count, table};
use haystack_wire::database::Database;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use schemars::JsonSchema;
use serde::Serialize;

use crate::failure::{Exit, Failure};

/// Writes bytes to standard output. A closed pipe is no error: the reader, such as `head`, reports its own failures.
///
/// # Errors
/// If they cannot be written for any other reason.
pub fn write(bytes: &[u8]) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(cannot_write(&error)),
        _ => Ok(()),
    }
}

/// The failure for a write error on standard output.
pub fn cannot_write(error: &io::Error) -> Failure {
    Failure::new(Exit::Usage, format!("cannot write to standard output: {error}"))
}

/// Writes a line of text.
///
/// # Errors
/// As [`write()`].
pub fn line(text: &str) -> Result<(), Failure> {
    write(format!("{text}\n").as_bytes())
}

/// Writes a value as a line of JSON.
///
/// # Errors
/// As [`write()`].
pub fn json(value: &(impl Serialize + JsonSchema)) -> Result<(), Failure> {
    line(&haystack_status::json::to_value(value).to_string())
}

/// Writes a stored value unchanged, and appends a newline only if standard output is a terminal.
///
/// # Errors
/// As [`write()`].
pub fn value(bytes: &[u8]) -> Result<(), Failure> {
    write(bytes)?;
    if io::stdout().is_terminal() { write(b"\n") } else { Ok(()) }
}

/// Waits until `time` passes, a signal arrives, or the reader of standard output closes it. Returns whether standard
/// output still has a reader. A command that rarely writes would not otherwise notice a closed pipe.
pub fn is_read_for(time: Duration) -> bool {
    let out = io::stdout();
    let mut watched = [PollFd::new(&out, PollFlags::empty())];
    // With no events requested, poll(2) reports only errors and hang-ups.
    let time = Timespec::try_from(time).ok();
    matches!(poll(&mut watched, time.as_ref()), Ok(0) | Err(Errno::INTR))
}

/// Converts a time to live to milliseconds, the unit used in JSON and files.
pub fn millis(ttl: Option<Duration>) -> Option<u64> {
    ttl.map(|ttl| ttl.as_millis() as u64)
}

/// Quotes bytes for a message, and truncates long ones.
pub fn quoted(bytes: &[u8]) -> String {
    const MOST: usize = 60;
    let text: String =
        bytes[..bytes.len().min(MOST)].escape_ascii().to_string().replace("\\'", "'").replace("\\\\", "\\");
    let more = if bytes.len() > MOST { format!("... ({} bytes)", bytes.len()) } else { String::new() };
    match str::from_utf8(bytes) {
        Ok(plain) if bytes.len() <= MOST && !plain.contains(char::is_control) => format!("`{plain}`"),
        _ => format!("`{text}`{more}"),
    }
}

/// Quotes a stored key for a message, and names its database unless that is database 0.
pub fn quoted_key(key: &[u8]) -> String {
    match Database::split(key) {
        (database, name) if database.number() > 0 => {
            format!("{} in database {}", quoted(name), database.number())
        }
        _ => quoted(key),
    }
}

/// What `load` and `restore` say about the keys that have a time to live.
pub fn will_expire(keys: u64) -> String {
    format!("{} will expire; the stored time to live is counted from now", count(keys, "key"))
}

/// Quotes text for a POSIX shell, if necessary.
pub fn shell_word(text: &str) -> String {
    if !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./:,".contains(c)) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_bytes_are_escaped_and_truncated() {
        assert_eq!(quoted("grün".as_bytes()), "`grün`");
        assert_eq!(quoted(b"a\nb\x1b[2J"), "`a\\nb\\x1b[2J`");
        assert_eq!(quoted(b"\xff"), "`\\xff`");
        let long = quoted(&[b'x'; 1000]);
        assert!(long.len() < 100 && long.ends_with("... (1000 bytes)"), "{long}");
    }
}
