//! `XINFO`.

use bytes::Bytes;
use haystack_wire::layout::stream::{Id, Metadata};
use haystack_wire::message::rows::Index;

use super::{entries_reply, entry_reply, id_reply, last_row, open_existing, trim};
use crate::commands::context::integer;
use crate::commands::family::Request;
use crate::commands::view::{Collection, View};
use crate::protocol::reply::{Reply, echoed, unknown_subcommand, wrong_arity};
use crate::protocol::words::lowercase;

/// The number of entries that `XINFO STREAM key FULL` returns by default.
const DEFAULT_COUNT: u64 = 10;

pub(super) fn xinfo(request: &Request, view: &mut View) -> Result<Reply, Reply> {
    let words = &request.words;
    match (&*lowercase(&words[1]), &words[2..]) {
        (b"stream", [_, ..]) => describe(&mut open_existing(request, view, 2)?, parse_full(words)?),
        (b"groups", [_]) => open_existing(request, view, 2).map(|_| Reply::Array(Vec::new())),
        (b"consumers", [key, group]) => {
            open_existing(request, view, 2)?;
            let (key, group) = (echoed(key), echoed(group));
            Err(Reply::error(format!("NOGROUP No such consumer group '{group}' for key name '{key}'")))
        }
        (name @ (b"stream" | b"groups" | b"consumers"), _) => {
            Err(wrong_arity(&format!("xinfo|{}", echoed(name))))
        }
        _ => Err(unknown_subcommand(words, "CONSUMERS, GROUPS or STREAM")),
    }
}

/// The number of entries to return, if the request has the option `FULL`.
fn parse_full(words: &[Bytes]) -> Result<Option<u64>, Reply> {
    match &words[3..] {
        [] => Ok(None),
        [full] if full.eq_ignore_ascii_case(b"full") => Ok(Some(DEFAULT_COUNT)),
        [full, name, count] if full.eq_ignore_ascii_case(b"full") && name.eq_ignore_ascii_case(b"count") => {
            Ok(Some(match integer(count)? {
                0 => u64::MAX,
                count => count.try_into().unwrap_or(DEFAULT_COUNT),
            }))
        }
        _ => Err(Reply::error(format!(
            "ERR unknown subcommand or wrong number of arguments for '{}'. Try XINFO HELP.",
            echoed(&words[1])
        ))),
    }
}

fn describe(stream: &mut Collection<'_>, full: Option<u64>) -> Result<Reply, Reply> {
    let (first, last) = (stream.range(Index::Order, 0..full.unwrap_or(1)), last_row(stream));
    let (first, last, metadata) = (first?, last?, Metadata::decode(stream.metadata()));
    // Clients require the size of Redis's radix tree, so it is estimated.
    let nodes = stream.len().div_ceil(trim::STEP);
    let mut fields = vec![
        ("length", Reply::count(stream.len())),
        ("radix-tree-keys", Reply::count(nodes)),
        ("radix-tree-nodes", Reply::count(nodes + 1)),
        ("last-generated-id", id_reply(metadata.last_id)),
        ("max-deleted-entry-id", id_reply(metadata.max_deleted_id)),
        ("entries-added", Reply::count(metadata.entries_added)),
        (
            "recorded-first-entry-id",
            id_reply(first.first().map(|row| Id::from_subkey(&row.subkey)).unwrap_or_default()),
        ),
    ];
    if full.is_some() {
        fields.extend([
            ("entries", entries_reply(&first, &mut 0, stream.limits().result_bytes)?),
            ("groups", Reply::Array(Vec::new())),
        ]);
    } else {
        let [first, last] = [first.first(), last.as_ref()].map(|row| row.map_or(Reply::Nil, entry_reply));
        fields.extend([("groups", Reply::Integer(0)), ("first-entry", first), ("last-entry", last)]);
    }
    Ok(Reply::Map(fields.into_iter().map(|(name, value)| (Reply::bulk(name), value)).collect()))
}
