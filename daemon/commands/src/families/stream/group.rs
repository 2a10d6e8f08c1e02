//! The rows of one consumer group, as its commands read and change them.
//!
//! Every read fails until its row is known, so a command that reads first never writes on a guess.

use std::ops::Range;

use bytes::Bytes;
use haystack_wire::layout::stream::Id;
use haystack_wire::layout::stream::groups::{Consumer, Group, NAME_BYTES_MAX, Pending, Prefix, id_of};
use haystack_wire::message::rows::{Index, Row, Select};

use super::ids;
use crate::buffer::{Collection, Need};
use crate::event_classes::{Event, STREAM};
use crate::protocol::{Limit, Reply, echoed};

pub(super) const CONSUMER_CREATED: Event = (STREAM, "xgroup-createconsumer");
/// An attempt that gets no entry is recorded only this long after the consumer's last one, since that costs a commit.
const SEEN_PRECISION_MS: u64 = 50;

/// Collects the results of independent reads. Unlike `collect`, it makes all of them, so that their misses are read together.
pub(super) fn gather<T>(reads: impl IntoIterator<Item = Result<T, Reply>>) -> Result<Vec<T>, Reply> {
    let mut reads = reads.into_iter();
    reads.by_ref().collect::<Result<_, _>>().inspect_err(|_| reads.for_each(drop))
}

/// Checks the name of a group or a consumer that may be created.
pub(super) fn check_name(name: &[u8]) -> Result<(), Reply> {
    if name.len() <= NAME_BYTES_MAX {
        return Ok(());
    }
    Err(Limit::NameSize.final_error(format!(
        "ERR the name of a group or consumer has {} bytes, and the maximum is {NAME_BYTES_MAX}",
        name.len()
    )))
}

/// The error of the commands that do not distinguish a missing key from a missing group.
pub(super) fn no_key_or_group(key: &[u8], group: &[u8], suffix: &str) -> Reply {
    Reply::error(format!(
        "NOGROUP No such key '{}' or consumer group '{}'{suffix}",
        echoed(key),
        echoed(group)
    ))
}

pub(super) fn no_group(key: &[u8], group: &[u8]) -> Reply {
    Reply::error(format!("NOGROUP No such consumer group '{}' for key name '{}'", echoed(group), echoed(key)))
}

/// Adds a group's row to a prefetch, and those of a consumer and of pending entries.
pub(super) fn prefetch(need: &mut Need, group: &[u8], consumer: Option<&[u8]>, ids: &[Bytes]) {
    if group.len() > NAME_BYTES_MAX {
        return;
    }
    let consumer = consumer.filter(|name| name.len() <= NAME_BYTES_MAX);
    let pending = ids.iter().map_while(|word| Some(Prefix::pending(group).id(ids::parse(word).ok()?)));
    let named =
        [Some(Prefix::groups().name(group)), consumer.map(|name| Prefix::consumers(group).name(name))];
    for subkey in named.into_iter().flatten().chain(pending) {
        need.select(Select::Row { index: Index::Names, subkey }, 0);
    }
}

fn row(stream: &mut Collection<'_>, subkey: Bytes) -> Result<Option<Row>, Reply> {
    Ok(stream.known(Index::Names, &subkey)?.map(|value| Row { subkey, value }))
}

fn put(stream: &mut Collection<'_>, row: Row, exists: bool) {
    if exists { stream.replace(Index::Names, row) } else { stream.insert(Index::Names, row) }
}

/// The ranks of the rows with these subkeys, of which the first `ahead` will be read next.
pub(super) fn ranks(
    stream: &mut Collection<'_>,
    subkeys: Range<Bytes>,
    ahead: u64,
) -> Result<Range<u64>, Reply> {
    let start = stream.rank(Index::Names, &subkeys.start, ahead.try_into().unwrap_or(u32::MAX));
    let end = stream.rank(Index::Names, &subkeys.end, 0)?;
    let start = start?;
    Ok(start..end.max(start))
}

/// The number of rows with a prefix.
pub(super) fn count(stream: &mut Collection<'_>, prefix: &Prefix) -> Result<u64, Reply> {
    ranks(stream, prefix.bounds(), 0).map(|ranks| ranks.end - ranks.start)
}

/// The first `count` rows with these subkeys.
pub(super) fn rows(
    stream: &mut Collection<'_>,
    subkeys: Range<Bytes>,
    count: u64,
) -> Result<Vec<Row>, Reply> {
    /// The range may be short, and be followed by many other rows.
    const AHEAD_MAX: u64 = 128;
    let Range { start, end } = ranks(stream, subkeys, count.min(AHEAD_MAX))?;
    stream.range(Index::Names, start..end.min(start.saturating_add(count)))
}

/// The subkeys of a list of pending entries from one ID up to another, which is included.
pub(super) fn between(prefix: &Prefix, first: Id, last: Id) -> Range<Bytes> {
    prefix.id(first)..ids::next(last).map_or_else(|| prefix.bounds().end, |end| prefix.id(end))
}

pub(super) fn find(stream: &mut Collection<'_>, name: &[u8]) -> Result<Option<Group>, Reply> {
    if name.len() > NAME_BYTES_MAX {
        return Ok(None);
    }
    Ok(row(stream, Prefix::groups().name(name))?.as_ref().map(Group::from_row))
}

/// A group's consumer, if it exists.
pub(super) fn consumer(
    stream: &mut Collection<'_>,
    group: &Group,
    name: &[u8],
) -> Result<Option<Consumer>, Reply> {
    if name.len() > NAME_BYTES_MAX {
        return Ok(None);
    }
    Ok(row(stream, Prefix::consumers(&group.name).name(name))?.as_ref().map(Consumer::from_row))
}

/// All consumers of a group, by name.
pub(super) fn consumers(stream: &mut Collection<'_>, group: &Group) -> Result<Vec<Consumer>, Reply> {
    Ok(rows(stream, Prefix::consumers(&group.name).bounds(), u64::MAX)?
        .iter()
        .map(Consumer::from_row)
        .collect())
}

pub(super) fn pending(stream: &mut Collection<'_>, group: &Group, id: Id) -> Result<Option<Pending>, Reply> {
    Ok(row(stream, Prefix::pending(&group.name).id(id))?.as_ref().map(Pending::from_row))
}

/// Prepares the lookups of the pending entries to which these ascending rows of a consumer refer.
pub(super) fn require_owned(stream: &mut Collection<'_>, group: &Group, owned: &[Row]) -> Result<(), Reply> {
    let [first, .., last] = owned else { return Ok(()) };
    let subkeys = between(&Prefix::pending(&group.name), id_of(&first.subkey), id_of(&last.subkey));
    stream.require_dense(subkeys, owned.len() as u64)
}

/// Writes a pending entry, which was `old` before.
pub(super) fn set_pending(stream: &mut Collection<'_>, old: Option<&Pending>, new: &Pending) {
    put(stream, new.row(), old.is_some());
    if old.is_none_or(|old| old.consumer != new.consumer) {
        old.into_iter().for_each(|old| stream.remove(Index::Names, old.owned_row().subkey));
        stream.insert(Index::Names, new.owned_row());
    }
}

pub(super) fn remove_pending(stream: &mut Collection<'_>, pending: &Pending) {
    stream.remove(Index::Names, Prefix::pending(&pending.group).id(pending.id));
    stream.remove(Index::Names, pending.owned_row().subkey);
}

/// A consumer that reads or claims entries. Its first attempt creates it.
pub(super) struct Member {
    pub(super) new: Consumer,
    old: Option<Consumer>,
}

impl Member {
    pub(super) fn open(
        stream: &mut Collection<'_>,
        group: &Group,
        name: &Bytes,
        now_ms: u64,
    ) -> Result<Self, Reply> {
        check_name(name)?;
        let old = consumer(stream, group, name)?;
        let active_ms = old.as_ref().and_then(|old| old.active_ms);
        Ok(Self {
            new: Consumer { group: group.name.clone(), name: name.clone(), seen_ms: now_ms, active_ms },
            old,
        })
    }

    pub(super) const fn exists(&self) -> bool {
        self.old.is_some()
    }

    /// A delivery to this consumer, now.
    pub(super) fn delivery(&mut self, id: Id, deliveries: u64) -> Pending {
        let Consumer { group, name, seen_ms, active_ms } = &mut self.new;
        *active_ms = Some(*seen_ms);
        Pending { group: group.clone(), id, consumer: name.clone(), delivered_ms: *seen_ms, deliveries }
    }

    /// Records the attempt, and returns its notifications.
    pub(super) fn save(self, stream: &mut Collection<'_>) -> &'static [Event] {
        let is_recent = |old: &Consumer| {
            old.active_ms == self.new.active_ms && old.seen_ms.abs_diff(self.new.seen_ms) < SEEN_PRECISION_MS
        };
        if !self.old.as_ref().is_some_and(is_recent) {
            put(stream, self.new.row(), self.exists());
        }
        if self.exists() { &[] } else { &[CONSUMER_CREATED] }
    }
}
