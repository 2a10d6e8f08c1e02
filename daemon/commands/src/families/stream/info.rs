//! `XINFO`.

use bytes::Bytes;
use haystack_wire::layout::stream::groups::{Consumer, Group, Pending, Prefix};
use haystack_wire::layout::stream::{Id, Metadata};
use haystack_wire::message::rows::Index;

use super::group::{self, gather};
use super::lag::Counters;
use super::pending::Filter;
use super::{Page, bad_options, entry_reply, help, id_reply, last_row, open_existing, trim};
use crate::buffer::{Collection, WriteBuffer};
use crate::context::integer;
use crate::family::Request;
use crate::protocol::{Reply, lowercase, unknown_subcommand};

/// The number of entries that `XINFO STREAM key FULL` returns by default.
const DEFAULT_COUNT: u64 = 10;
pub(super) const SUBCOMMANDS: &[(&str, i32)] =
    &[("consumers", 4), ("groups", 3), ("help", 2), ("stream", -3)];
const USAGE: &[&str] = &["CONSUMERS <key> <group>", "GROUPS <key>", "STREAM <key> [FULL [COUNT <count>]]"];

pub(super) fn xinfo(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let words = &request.words;
    let page = Page::new(buffer);
    match (&*lowercase(&words[1]), &words[2..]) {
        (b"stream", [_, ..]) => describe(&mut open_existing(request, buffer, 2)?, parse_full(words)?, page),
        (b"groups", [_]) => each_group(&mut open_existing(request, buffer, 2)?, summarize_group),
        (b"consumers", [key, name]) => {
            let stream = &mut open_existing(request, buffer, 2)?;
            let group = group::find(stream, name)?.ok_or_else(|| group::no_group(key, name))?;
            let consumers = group::consumers(stream, &group)?.into_iter();
            gather(consumers.map(|it| summarize_consumer(stream, it, request.context.unix_ms)))
                .map(Reply::Array)
        }
        (b"help", []) => Ok(help("XINFO", USAGE)),
        _ => Err(unknown_subcommand(words, "CONSUMERS, GROUPS or STREAM")),
    }
}

/// Describes each group, given its lag.
fn each_group(
    stream: &mut Collection<'_>,
    describe: impl Fn(&mut Collection<'_>, &Group, Result<Reply, Reply>) -> Result<Reply, Reply>,
) -> Result<Reply, Reply> {
    let counters = Counters::read(stream);
    let rows = group::rows(stream, Prefix::groups().bounds(), u64::MAX)?;
    let counters = counters?;
    let groups = rows.iter().map(Group::from_row).map(|group| {
        let lag = counters.lag(stream, &group);
        describe(stream, &group, lag)
    });
    gather(groups).map(Reply::Array)
}

fn summarize_group(
    stream: &mut Collection<'_>,
    group: &Group,
    lag: Result<Reply, Reply>,
) -> Result<Reply, Reply> {
    let [consumers, pending] =
        [Prefix::consumers(&group.name), Prefix::pending(&group.name)].map(|it| group::count(stream, &it));
    Ok(Reply::fields([
        ("name", Reply::Bulk(group.name.clone())),
        ("consumers", Reply::count(consumers?)),
        ("pending", Reply::count(pending?)),
        ("last-delivered-id", id_reply(group.last_id)),
        ("entries-read", group.entries_read.map_or(Reply::Nil, Reply::count)),
        ("lag", lag?),
    ]))
}

fn summarize_consumer(stream: &mut Collection<'_>, consumer: Consumer, now_ms: u64) -> Result<Reply, Reply> {
    let pending = group::count(stream, &Prefix::owned(&consumer.group, &consumer.name))?;
    let since = |ms| Reply::count(now_ms.saturating_sub(ms));
    Ok(Reply::fields([
        ("name", Reply::Bulk(consumer.name)),
        ("pending", Reply::count(pending)),
        ("idle", since(consumer.seen_ms)),
        ("inactive", consumer.active_ms.map_or(Reply::Integer(-1), since)),
    ]))
}

/// The number of a group's or a consumer's pending entries, and the first `count` of them.
fn pending_entries(
    stream: &mut Collection<'_>,
    group: &Group,
    consumer: Option<&Bytes>,
    count: u64,
) -> Result<[Reply; 2], Reply> {
    let prefix =
        consumer.map_or_else(|| Prefix::pending(&group.name), |name| Prefix::owned(&group.name, name));
    let total = group::count(stream, &prefix);
    let listed = Filter::first(count, consumer).list(stream, group)?;
    let describe = |pending: Pending| {
        let owner = consumer.is_none().then_some(Reply::Bulk(pending.consumer));
        let numbers = [pending.delivered_ms, pending.deliveries].map(Reply::count);
        Reply::Array([id_reply(pending.id)].into_iter().chain(owner).chain(numbers).collect())
    };
    Ok([Reply::count(total?), Reply::Array(listed.into_iter().map(describe).collect())])
}

fn describe_group(
    stream: &mut Collection<'_>,
    group: &Group,
    lag: Result<Reply, Reply>,
    count: u64,
) -> Result<Reply, Reply> {
    let pending = pending_entries(stream, group, None, count);
    let consumers = group::consumers(stream, group)?;
    let consumers = gather(consumers.into_iter().map(|consumer| {
        let [total, listed] = pending_entries(stream, group, Some(&consumer.name), count)?;
        Ok(Reply::fields([
            ("name", Reply::Bulk(consumer.name)),
            ("seen-time", Reply::count(consumer.seen_ms)),
            ("active-time", consumer.active_ms.map_or(Reply::Integer(-1), Reply::count)),
            ("pel-count", total),
            ("pending", listed),
        ]))
    }));
    let [total, listed] = pending?;
    Ok(Reply::fields([
        ("name", Reply::Bulk(group.name.clone())),
        ("last-delivered-id", id_reply(group.last_id)),
        ("entries-read", group.entries_read.map_or(Reply::Nil, Reply::count)),
        ("lag", lag?),
        ("pel-count", total),
        ("pending", listed),
        ("consumers", Reply::Array(consumers?)),
    ]))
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
        _ => Err(bad_options(words)),
    }
}

fn describe(stream: &mut Collection<'_>, full: Option<u64>, mut page: Page) -> Result<Reply, Reply> {
    let groups = match full {
        Some(count) => each_group(stream, |stream, group, lag| describe_group(stream, group, lag, count)),
        None => group::count(stream, &Prefix::groups()).map(Reply::count),
    };
    let first = stream.range(Index::Order, 0..full.unwrap_or(1));
    let last = last_row(stream);
    let first = first?;
    let last = last?;
    let metadata = Metadata::decode(stream.metadata());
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
        fields.extend([("entries", Reply::Array(page.entries(&first)?)), ("groups", groups?)]);
    } else {
        let [first, last] = [first.first(), last.as_ref()].map(|row| row.map_or(Reply::Nil, entry_reply));
        fields.extend([("groups", groups?), ("first-entry", first), ("last-entry", last)]);
    }
    Ok(Reply::Map(fields.into_iter().map(|(name, value)| (Reply::bulk(name), value)).collect()))
}
