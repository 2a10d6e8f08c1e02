//! Formats commands for `MONITOR`, without secrets and within a bounded size.

use std::net::SocketAddr;

use bytes::Bytes;
use haystack_commands::context::Context;
use haystack_commands::protocol::lowercase;
use haystack_commands::table::{Alone, Command, Kind, Local};

/// A line is cut off at about this length, so that a large request does not stall its thread.
const LINE_BYTES_MAX: usize = 64 << 10;
/// The same for all lines of a transaction.
const TRANSCRIPT_BYTES_MAX: usize = 1 << 20;

/// A command's line, without the time that precedes it.
#[derive(Debug)]
pub(crate) struct Line(String);

/// As in Redis, administrative commands are omitted. That covers all whose arguments may be passwords, except for logins.
fn is_omitted(command: &Command, words: &[Bytes]) -> bool {
    match command.kind {
        Kind::Local(Local::Client) => matches!(&*lowercase(&words[1]), b"kill" | b"list" | b"unblock"),
        Kind::Local(local) => matches!(
            local,
            Local::Acl
                | Local::CommandLog
                | Local::Config
                | Local::Latency
                | Local::Module
                | Local::Monitor
                | Local::SlowLog
        ),
        _ => false,
    }
}

/// How many of the first words are no secret. A malformed login may have its password in any position.
fn public_words(command: &Command, words: &[Bytes]) -> usize {
    match command.kind {
        Kind::Alone(Alone::Hello) if words.get(1).is_some_and(|it| it == "2" || it == "3") => 2,
        Kind::Alone(Alone::Auth | Alone::Hello) => 1,
        _ => words.len(),
    }
}

fn put_escaped(text: &mut String, byte: u8) {
    match byte {
        0x07 => text.push_str("\\a"),
        0x08 => text.push_str("\\b"),
        b'\'' => text.push('\''),
        _ => text.extend(byte.escape_ascii().map(char::from)),
    }
}

impl Line {
    /// The line of a command, unless it is omitted. `SELECT` changes the context, and is shown in its new database.
    pub(crate) fn of(
        context: &mut Context,
        client: SocketAddr,
        command: &Command,
        words: &[Bytes],
    ) -> Option<Self> {
        if is_omitted(command, words) {
            return None;
        }
        if command.kind == Kind::Local(Local::Select) {
            context.database = context.parse_selection(&words[1]).unwrap_or(context.database);
        }
        let public = public_words(command, words);
        let mut text = format!("[{} {client}]", context.database.number());
        for (at, word) in words.iter().enumerate() {
            if text.len() >= LINE_BYTES_MAX {
                text += &format!(" \"... ({} more arguments)\"", words.len() - at);
                break;
            }
            let word: &[u8] = if at < public { word } else { b"(redacted)" };
            text += " \"";
            for (shown, byte) in word.iter().enumerate() {
                if text.len() >= LINE_BYTES_MAX {
                    text += &format!("... ({} more bytes)", word.len() - shown);
                    break;
                }
                put_escaped(&mut text, *byte);
            }
            text.push('"');
        }
        Some(Self(text))
    }

    /// The lines as simple strings, which are the same in both protocols.
    pub(super) fn encode(lines: &[Self], unix_ms: u64) -> Bytes {
        let time = format!("+{}.{:06} ", unix_ms / 1000, unix_ms % 1000 * 1000);
        Vec::from_iter(lines.iter().flat_map(|line| [time.as_str(), line.0.as_str(), "\r\n"])).concat().into()
    }
}

/// The lines of a transaction. They wait for its reply, since a watched key may keep its commands from running.
#[derive(Debug)]
pub(crate) struct Transcript {
    /// The queued commands, and then `EXEC`.
    lines: Vec<Line>,
    /// The length of the queued commands' lines.
    bytes: usize,
}

impl Transcript {
    pub(crate) fn new(
        mut context: Context,
        client: SocketAddr,
        queued: &[(&'static Command, Vec<Bytes>)],
        (exec, exec_words): (&Command, &[Bytes]),
    ) -> Self {
        let mut lines = Vec::new();
        let mut bytes = 0;
        for (at, (command, words)) in queued.iter().enumerate() {
            if bytes >= TRANSCRIPT_BYTES_MAX {
                let database = context.database.number();
                lines.push(Line(format!(
                    "[{database} {client}] \"... ({} more commands)\"",
                    queued.len() - at
                )));
                break;
            }
            lines
                .extend(Line::of(&mut context, client, command, words).inspect(|line| bytes += line.0.len()));
        }
        lines.extend(Line::of(&mut context, client, exec, exec_words));
        Self { lines, bytes }
    }

    /// Keeps only the line of `EXEC`.
    pub(crate) fn abort(&mut self) {
        self.lines.drain(..self.lines.len().saturating_sub(1));
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn lines(&self) -> &[Line] {
        &self.lines
    }
}
