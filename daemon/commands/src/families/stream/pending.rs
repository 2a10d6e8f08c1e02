//! `XACK` and `XPENDING`.

use std::ops::Range;

use bytes::Bytes;
use haystack_wire::layout::stream::Id;
use haystack_wire::layout::stream::groups::{self, Group, Pending, Prefix};
use haystack_wire::message::rows::{End, Index, Row};

use super::group::{self, gather};
use super::{id_reply, ids, open};
use crate::buffer::{Collection, Need, WriteBuffer};
use crate::context::integer;
use crate::family::Request;
use crate::protocol::{Reply, SYNTAX};

/// A search for idle entries reads at least this many at first, and four times as many in each further step.
const SEARCH_STEP_MIN: u64 = 128;

pub(super) fn prefetch_acknowledged(words: &[Bytes], need: &mut Need) {
    group::prefetch(need, &words[2], None, &words[3..]);
}

pub(super) fn prefetch_group(words: &[Bytes], need: &mut Need) {
    group::prefetch(need, &words[2], None, &[]);
}

pub(super) fn xack(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let stream = &mut open(request, buffer, 1)?;
    let Some(group) = group::find(stream, &request.words[2])? else { return Ok(Reply::Integer(0)) };
    let mut ids: Vec<Id> =
        request.words[3..].iter().map(|word| ids::parse(word)).collect::<Result<_, _>>()?;
    ids.sort_unstable();
    ids.dedup();
    let found = gather(ids.into_iter().map(|id| group::pending(stream, &group, id)))?;
    Ok(Reply::count(found.iter().flatten().map(|pending| group::remove_pending(stream, pending)).count()))
}

/// The pending entries that a command lists.
pub(super) struct Filter<'a> {
    pub(super) ids: [Id; 2],
    pub(super) count: u64,
    pub(super) consumer: Option<&'a Bytes>,
    /// The latest delivery time that qualifies.
    pub(super) delivered_ms: Option<u64>,
}

impl<'a> Filter<'a> {
    /// The first `count` entries of a group or a consumer.
    pub(super) fn first(count: u64, consumer: Option<&'a Bytes>) -> Self {
        Self { ids: [Id::default(), ids::LAST], count, consumer, delivered_ms: None }
    }

    fn parse(mut words: &'a [Bytes], now_ms: u64) -> Result<Self, Reply> {
        let mut delivered_ms = None;
        if let [name, idle, rest @ ..] = words
            && name.eq_ignore_ascii_case(b"idle")
        {
            let idle = u64::try_from(integer(idle)?).ok().filter(|idle| *idle > 0);
            delivered_ms = idle.map(|idle| now_ms.saturating_sub(idle));
            words = rest;
        }
        let [first, last, count, rest @ ..] = words else { return Err(SYNTAX) };
        let count = integer(count)?.try_into().unwrap_or(0);
        let ids = [ids::parse_bound(first, End::Front)?, ids::parse_bound(last, End::Back)?];
        Ok(Self { ids, count, consumer: rest.first(), delivered_ms })
    }

    pub(super) fn list(&self, stream: &mut Collection<'_>, group: &Group) -> Result<Vec<Pending>, Reply> {
        let prefix = match self.consumer {
            Some(name) if group::check_name(name).is_err() => return Ok(Vec::new()),
            Some(name) => Prefix::owned(&group.name, name),
            None => Prefix::pending(&group.name),
        };
        let subkeys = group::between(&prefix, self.ids[0], self.ids[1]);
        let Range { mut start, end } = group::ranks(stream, subkeys, self.count.min(SEARCH_STEP_MIN))?;
        let mut step = if self.delivered_ms.is_some() { self.count.max(SEARCH_STEP_MIN) } else { self.count };
        let mut found = Vec::new();
        while start < end && (found.len() as u64) < self.count {
            let rows = stream.range(Index::Names, start..end.min(start.saturating_add(step)))?;
            if self.consumer.is_some() {
                group::require_owned(stream, group, &rows)?;
            }
            let entry = |row: &Row| match self.consumer {
                Some(_) => group::pending(stream, group, groups::id_of(&row.subkey)),
                None => Ok(Some(Pending::from_row(row))),
            };
            let is_idle = |it: &Pending| self.delivered_ms.is_none_or(|latest| it.delivered_ms <= latest);
            found.extend(gather(rows.iter().map(entry))?.into_iter().flatten().filter(is_idle));
            start = start.saturating_add(step);
            step = step.saturating_mul(4);
        }
        found.truncate(self.count.try_into().unwrap_or(usize::MAX));
        Ok(found)
    }
}

pub(super) fn xpending(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let words = &request.words;
    let now_ms = request.context.unix_ms;
    let filter = match words.len() {
        3 => None,
        6..=9 => Some(Filter::parse(&words[3..], now_ms)?),
        _ => return Err(SYNTAX),
    };
    let stream = &mut open(request, buffer, 1)?;
    let group =
        group::find(stream, &words[2])?.ok_or_else(|| group::no_key_or_group(&words[1], &words[2], ""))?;
    let Some(filter) = filter else { return summarize(stream, &group) };
    let describe = |Pending { id, consumer, delivered_ms, deliveries, .. }| {
        let idle = Reply::count(now_ms.saturating_sub(delivered_ms));
        Reply::Array(vec![id_reply(id), Reply::Bulk(consumer), idle, Reply::count(deliveries)])
    };
    Ok(Reply::Array(filter.list(stream, &group)?.into_iter().map(describe).collect()))
}

fn summarize(stream: &mut Collection<'_>, group: &Group) -> Result<Reply, Reply> {
    let consumers = group::consumers(stream, group);
    let Range { start, end } = group::ranks(stream, Prefix::pending(&group.name).bounds(), 1)?;
    if start == end {
        return Ok(Reply::Array(vec![Reply::Integer(0), Reply::Nil, Reply::Nil, Reply::NilArray]));
    }
    let ends = gather([start, end - 1].map(|rank| stream.row(Index::Names, rank, 0)));
    let count = |name: Bytes| Ok((group::count(stream, &Prefix::owned(&group.name, &name))?, name));
    let counts = gather(consumers?.into_iter().map(|consumer| consumer.name).map(count))?;
    let owners = counts.into_iter().filter(|(count, _)| *count > 0);
    let owners = owners.map(|(count, name)| Reply::strings([name, count.to_string().into()])).collect();
    let ids = ends?.into_iter().flatten().map(|row| id_reply(groups::id_of(&row.subkey)));
    Ok(Reply::Array(
        [Reply::count(end - start)].into_iter().chain(ids).chain([Reply::Array(owners)]).collect(),
    ))
}
