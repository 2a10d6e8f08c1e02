//! The arguments and the replies of `HAYSTACK.CHANGES`.

use std::time::Duration;

use bytes::Bytes;
use haystack_client_core::data::{Bookmark, TypedEvent, Update};
use haystack_commands::context::{Context, integer};
use haystack_commands::limits::PATTERN_BYTES_MAX;
use haystack_commands::protocol::{Limit, Reply, lowercase};
use haystack_wire::Instant;
use haystack_wire::message::data::{EventKind, Pattern};

use crate::connections::clients::User;

/// The cursor with which a client begins.
const START: &str = "0";
const DEFAULT_COUNT: usize = 1000;
/// A longer timeout is no different from none, and might overflow the clock.
const BLOCK_MS_MAX: i64 = 1 << 40;

fn syntax_error() -> Reply {
    Reply::error("ERR syntax error: expected HAYSTACK.CHANGES prefix cursor [BLOCK ms] [COUNT n]")
}

/// How long a call may wait for a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Block {
    Never,
    Until(Instant),
    Forever,
}

#[derive(Debug)]
pub(super) struct Arguments {
    context: Context,
    /// The prefix of the stored keys.
    pub(super) prefix: Bytes,
    /// The client's position, which advances during the call. `None` at the start.
    pub(super) bookmark: Option<Bookmark>,
    pub(super) cursor_bytes: usize,
    pub(super) block: Block,
    pub(super) count: usize,
}

impl Arguments {
    pub(super) fn parse(now: Instant, user: &User, context: Context, words: &[Bytes]) -> Result<Self, Reply> {
        if words[1].len() > PATTERN_BYTES_MAX {
            let message =
                format!("ERR the prefix is longer than {PATTERN_BYTES_MAX} bytes; watch a shorter one");
            return Err(Limit::NameSize.error(message));
        }
        let mut arguments = Self {
            context,
            prefix: context.database.key(&words[1]),
            bookmark: None,
            cursor_bytes: words[2].len(),
            block: Block::Never,
            count: DEFAULT_COUNT,
        };
        arguments.check_rights(user)?;
        let (options, []) = words[3..].as_chunks() else { return Err(syntax_error()) };
        for [name, number] in options {
            match &*lowercase(name) {
                b"block" => arguments.block = parse_block(now, number)?,
                b"count" => arguments.count = parse_count(number)?,
                _ => return Err(syntax_error()),
            }
        }
        if words[2] != START {
            arguments.bookmark = Some(parse_cursor(&words[2], &arguments.prefix)?);
        }
        Ok(arguments)
    }

    /// Requires the right to read every key with the prefix. Showing only some would leave a gap if the rights grew.
    pub(super) fn check_rights(&self, user: &User) -> Result<(), Reply> {
        user.check_right(user.rights.read, "haystack.changes")?;
        user.check_key(self.context, &self.prefix[self.context.database.prefix().len()..])
    }

    /// The reply with these updates, which end at the bookmark.
    pub(super) fn reply(&self, updates: Vec<Update>) -> Reply {
        let mut events = Vec::new();
        for update in updates {
            match update {
                Update::Changes(changes) => events.extend(changes.into_iter().map(|it| self.event(it))),
                Update::Synced => events.push(word("synced")),
            }
        }
        let cursor = self.bookmark.as_ref().map_or_else(|| START.to_owned(), Bookmark::to_string);
        Reply::Array(vec![Reply::bulk(cursor), Reply::Array(events)])
    }

    fn event(&self, (event, collection): TypedEvent) -> Reply {
        let (name, value) = match event.kind {
            EventKind::Put(value) if collection.is_none() => ("put", Reply::Bulk(value)),
            EventKind::Put(_) => ("put", Reply::Nil),
            EventKind::Deleted => ("delete", Reply::Nil),
            EventKind::Expired => ("expire", Reply::Nil),
        };
        let key = event.key.slice(self.context.database.prefix().len()..);
        Reply::Array(vec![Reply::bulk(name), Reply::Bulk(key), value])
    }
}

/// The reply to a cursor whose changes are lost.
pub(super) fn reset() -> Reply {
    Reply::Array(vec![Reply::bulk(START), Reply::Array(vec![word("reset")])])
}

/// An event without a key. It has the same shape as the others, so that clients can unpack all alike.
fn word(name: &'static str) -> Reply {
    Reply::Array(vec![Reply::bulk(name), Reply::Nil, Reply::Nil])
}

fn parse_block(now: Instant, word: &[u8]) -> Result<Block, Reply> {
    match integer(word)? {
        ..0 => Err(Reply::error("ERR timeout is negative")),
        0 | BLOCK_MS_MAX.. => Ok(Block::Forever),
        ms => Ok(Block::Until(now + Duration::from_millis(ms.unsigned_abs()))),
    }
}

fn parse_count(word: &[u8]) -> Result<usize, Reply> {
    let count = usize::try_from(integer(word)?).ok().filter(|count| *count > 0);
    count.ok_or(Reply::error("ERR COUNT must be positive"))
}

fn parse_cursor(word: &[u8], prefix: &Bytes) -> Result<Bookmark, Reply> {
    match str::from_utf8(word).ok().and_then(|text| text.parse::<Bookmark>().ok()) {
        Some(bookmark) if bookmark.belongs_to(&Pattern::Prefix(prefix.clone())) => Ok(bookmark),
        Some(_) => Err(Reply::error(
            "ERR invalid cursor: it belongs to another prefix or database; use the same ones, or begin with 0",
        )),
        None => Err(Reply::error("ERR invalid cursor: pass it exactly as a reply had it, or begin with 0")),
    }
}
