//! Logs to systemd's journal with their fields, over its native protocol (systemd.io/JOURNAL_NATIVE_PROTOCOL).
//!
//! This allows queries such as `journalctl HAYSTACK_PEER=1f2e3d4c`.

use core::fmt;
use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

use slog::{Drain, KV, Key, Level, OwnedKVList, Record, Serializer};

use super::component;

/// Where the journal listens.
const SOCKET: &str = "/run/systemd/journal/socket";
/// Longest value of a field in bytes: all fields must fit into one datagram of 200 KiB.
const VALUE_LIMIT: usize = 16 << 10;

/// Whether standard error is the stream that systemd names in `JOURNAL_STREAM=DEVICE:INODE`.
pub(super) fn takes_stderr() -> bool {
    let Ok(told) = std::env::var("JOURNAL_STREAM") else { return false };
    // A service's child inherits the variable even if its standard error is redirected.
    rustix::fs::fstat(io::stderr()).is_ok_and(|stat| told == format!("{}:{}", stat.st_dev, stat.st_ino))
}

/// An unconnected socket, and the path of the journal's socket.
#[derive(Debug)]
pub(super) struct Journal(UnixDatagram, PathBuf);

impl Journal {
    /// Checks that the journal is listening, and creates a socket for sending to it.
    ///
    /// # Errors
    /// If the journal is not listening.
    pub(super) fn connect() -> io::Result<Self> {
        Self::connect_to(Path::new(SOCKET))
    }

    fn connect_to(path: &Path) -> io::Result<Self> {
        // Connect only as a probe: a connected socket would break if the journal's socket were recreated.
        UnixDatagram::unbound()?.connect(path)?;
        Ok(Self(UnixDatagram::unbound()?, path.to_owned()))
    }
}

impl Drain for Journal {
    type Ok = ();
    type Err = io::Error;

    fn log(&self, record: &Record<'_>, values: &OwnedKVList) -> io::Result<()> {
        let fields = |kv: &dyn KV| {
            let mut fields = Fields::default();
            kv.serialize(record, &mut fields).map_err(io::Error::other)?;
            // slog yields fields in reverse order.
            fields.0.reverse();
            Ok::<_, io::Error>(fields.0)
        };
        let own = fields(&record.kv())?;
        // Repeat the fields in the message, which is all that `journalctl` shows by default.
        let mut message = record.msg().to_string();
        for (key, value) in &own {
            message += &format!(", {key}: {value}");
        }
        let mut out = Vec::new();
        put(&mut out, "MESSAGE", &message);
        put(&mut out, "PRIORITY", priority(record.level()));
        put(&mut out, "SYSLOG_IDENTIFIER", "haystackd");
        put(&mut out, "HAYSTACK_COMPONENT", component(record.tag(), record.module()));
        for (key, value) in fields(values)?.iter().chain(&own) {
            let name = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
            put(&mut out, &format!("HAYSTACK_{}", key.chars().map(name).collect::<String>()), value);
        }
        self.0.send_to(&out, &self.1).map(|_| ())
    }
}

/// The syslog priority of a level.
const fn priority(level: Level) -> &'static str {
    match level {
        Level::Critical => "2",
        Level::Error => "3",
        Level::Warning => "4",
        Level::Info => "6",
        Level::Debug | Level::Trace => "7",
    }
}

/// Appends a field as `NAME=VALUE`, or in the length-prefixed form if the value contains a newline.
fn put(out: &mut Vec<u8>, name: &str, value: &str) {
    let value = &value[..value.floor_char_boundary(VALUE_LIMIT)];
    out.extend_from_slice(name.as_bytes());
    if value.contains('\n') {
        out.push(b'\n');
        out.extend_from_slice(&(value.len() as u64).to_le_bytes());
    } else {
        out.push(b'=');
    }
    out.extend_from_slice(value.as_bytes());
    out.push(b'\n');
}

/// Keys and values as text.
#[derive(Default)]
struct Fields(Vec<(Key, String)>);

impl Serializer for Fields {
    fn emit_arguments(&mut self, key: Key, value: &fmt::Arguments<'_>) -> slog::Result {
        self.0.push((key, value.to_string()));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn journal_entry_has_fields_and_repeats_them_in_the_message() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let journald = UnixDatagram::bind(&path).unwrap();
        let journal = Journal::connect_to(&path).unwrap();
        let values: OwnedKVList = slog::o!("name" => "n1").into();
        let said = slog::b!("peer" => "1f2e", "left_over" => 2, "why" => "a\nb");
        journal.log(&slog::record!(Level::Warning, "", &format_args!("suspected"), said), &values).unwrap();
        let mut buf = [0; 4096];
        let len = journald.recv(&mut buf).unwrap();
        let text = String::from_utf8(buf[..len].to_vec()).unwrap();
        let message = "suspected, peer: 1f2e, left_over: 2, why: a\nb";
        let length = |value: &str| String::from_utf8((value.len() as u64).to_le_bytes().to_vec()).unwrap();
        let expected = format!(
            "MESSAGE\n{}{message}\nPRIORITY=4\nSYSLOG_IDENTIFIER=haystackd\nHAYSTACK_COMPONENT=daemon\n\
             HAYSTACK_NAME=n1\nHAYSTACK_PEER=1f2e\nHAYSTACK_LEFT_OVER=2\nHAYSTACK_WHY\n{}a\nb\n",
            length(message),
            length("a\nb")
        );
        assert_eq!(text, expected);
    }
}
