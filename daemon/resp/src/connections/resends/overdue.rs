//! The pipelines that have written, and that their clients may have given up on (docs/internals/redis.md#pipelines-and-resends).
//!
//! Pipelines are listed by a checksum of their first KiB, and compared by their length and a checksum of all bytes. A
//! pipeline that begins like a longer listed one does not start until its further input tells them apart, or its client
//! has sent nothing for 0.5 s after a line. If the gateway lacks the memory to read that far, the equal beginning counts
//! as a resend.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use haystack_wire::Instant;

use crate::execution::backend::ConnectionId;

/// Pipelines are listed by this many first bytes. They fit one TCP segment, so a resend has them when its first command starts.
pub(super) const HEAD_BYTES: usize = 1024;
/// The most bytes that are compared. A gateway can read this far ahead before it runs a command.
const COMPARED_BYTES_MAX: usize = 8 << 20;
/// How often one long pipeline is refused, since its client may time out while it reads the refusals too.
const REFUSALS_MAX: u8 = 4;
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The length and checksum of up to `MAX` first bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Prefix<const MAX: usize> {
    len: usize,
    checksum: u32,
}

pub(super) type Head = Prefix<HEAD_BYTES>;
type Content = Prefix<COMPARED_BYTES_MAX>;

/// The bytes of a pipeline so far.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Attempt {
    pub(super) head: Head,
    pub(super) content: Content,
    /// When its connection was opened.
    pub(super) connected_at: Instant,
    /// A connection that was opened before this time cannot carry its resend.
    pub(super) reconnects_from: Instant,
    /// An earlier state of `content` that was equal to a listed pipeline, whose resend may be followed by more.
    passed: Option<Content>,
}

/// How a pipeline compares with the listed ones.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Match {
    None,
    /// It begins like a longer one, so only its further input can tell.
    Undecided,
    Resend(Entry),
}

/// The order puts equal pipelines of a host together, the longest overdue first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) host: IpAddr,
    pub(super) head: Head,
    /// The earliest time of a resend.
    pub(super) due: Instant,
    pub(super) connection: ConnectionId,
}

/// What changes while a pipeline is listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(super) content: Content,
    /// Whether it is one command or transaction, which runs only once all of it has arrived.
    pub(super) is_lone: bool,
    /// How much of the pipeline has been read.
    pub(super) bytes: u64,
    /// The latest time of a resend, once the pipeline has ended.
    pub(super) until: Option<Instant>,
    /// The latest time of a resend on its own connection, where a patient client repeats a pipeline on purpose.
    pub(super) own_until: Instant,
    pub(super) refusals_left: u8,
    /// See [`Attempt::reconnects_from`].
    pub(super) reconnects_from: Instant,
}

/// A connection has at most one entry without an end, and the others expire within seconds.
#[derive(Debug, Default)]
pub(crate) struct Overdue {
    entries: BTreeMap<Key, Entry>,
    sweep_at: Instant,
}

impl<const MAX: usize> Prefix<MAX> {
    pub(super) fn extended(self, bytes: &[u8]) -> Self {
        if self.is_full() {
            return self;
        }
        let part = &bytes[..bytes.len().min(MAX - self.len)];
        let mut hasher = crc32fast::Hasher::new_with_initial(self.checksum);
        hasher.update(part);
        Self { len: self.len + part.len(), checksum: hasher.finalize() }
    }

    pub(super) const fn is_full(self) -> bool {
        self.len == MAX
    }
}

impl Attempt {
    /// An attempt whose first input is `bytes`. They are yet to be added to its content.
    pub(super) fn with_head(bytes: &[u8]) -> Self {
        Self { head: Head::default().extended(bytes), ..Self::default() }
    }
}

impl Entry {
    pub(super) fn running(attempt: Attempt, is_lone: bool, bytes: u64) -> Self {
        let Attempt { head, content, reconnects_from, .. } = attempt;
        // Different clients often send the same short pipeline, so it must not refuse many.
        let refusals_left = if head.is_full() { REFUSALS_MAX } else { 1 };
        Self {
            content,
            is_lone,
            bytes,
            until: None,
            own_until: Instant::ZERO,
            refusals_left,
            reconnects_from,
        }
    }

    /// Whether its client may have sent more than has been read.
    const fn may_be_partial(&self) -> bool {
        !self.is_lone && self.content.len >= HEAD_BYTES
    }

    /// Whether the time or the connection of an attempt shows that it is no resend of this pipeline.
    fn rules_out(&self, attempt: Attempt, now: Instant) -> bool {
        self.is_expired(now) || attempt.connected_at < self.reconnects_from
    }

    fn is_expired(&self, now: Instant) -> bool {
        self.until.is_some_and(|until| until <= now)
    }
}

impl Overdue {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn insert(&mut self, now: Instant, key: Key, entry: Entry) {
        self.sweep(now);
        self.entries.insert(key, entry);
    }

    pub(super) fn get_mut(&mut self, key: Key) -> Option<&mut Entry> {
        self.entries.get_mut(&key)
    }

    pub(super) fn remove(&mut self, key: Key) {
        self.entries.remove(&key);
    }

    fn sweep(&mut self, now: Instant) {
        if self.sweep_at <= now {
            self.sweep_at = now + SWEEP_INTERVAL;
            self.entries.retain(|_, entry| !entry.is_expired(now));
        }
    }

    /// Adds input to the content of a new pipeline, and notes if that passes the end of a listed one. A client that
    /// `multiplexes` may send newer commands behind any resend.
    pub(super) fn extend(&self, new: Key, attempt: &mut Attempt, mut bytes: &[u8], multiplexes: bool) {
        let lengths = attempt.content.len + 1..=attempt.content.len + bytes.len();
        let listed = self.entries.range(alike(new)).map(|(_, entry)| entry);
        let mut ends: Vec<Content> = listed
            .filter(|entry| (multiplexes || entry.may_be_partial()) && lengths.contains(&entry.content.len))
            .map(|entry| entry.content)
            .collect();
        ends.sort_unstable();
        for end in ends {
            let (part, rest) = bytes.split_at(end.len - attempt.content.len);
            attempt.content = attempt.content.extended(part);
            attempt.passed = Some(end).filter(|end| *end == attempt.content).or(attempt.passed);
            bytes = rest;
        }
        attempt.content = attempt.content.extended(bytes);
    }

    /// The earliest time at which any of the pipelines may be resent.
    pub(super) fn first_due(&mut self, now: Instant) -> Option<Instant> {
        self.sweep(now);
        self.entries.keys().map(|key| key.due).min()
    }

    /// Finds a pipeline that a new one may repeat, if the latter's input has not passed through [`Self::extend`]. Two
    /// pipelines of different lengths can then be compared only by their heads.
    pub(super) fn possible_original(&self, new: Key, attempt: Attempt, multiplexes: bool) -> Option<Entry> {
        let entries = self.entries.range(alike(new)).map(|(_, entry)| *entry);
        entries.filter(|entry| !entry.rules_out(attempt, new.due)).find(|entry| {
            match entry.content.len.cmp(&attempt.content.len) {
                Ordering::Less => multiplexes || entry.may_be_partial(),
                Ordering::Equal => entry.content == attempt.content,
                Ordering::Greater => !entry.is_lone,
            }
        })
    }

    /// Finds the pipeline that a new one repeats, and counts a refusal, after which its client may resend until `next`.
    /// The new pipeline's `due` is the present. If its rest `is_unreadable`, an equal beginning must suffice.
    pub(super) fn take_original(
        &mut self,
        new: Key,
        attempt: Attempt,
        is_unreadable: bool,
        next: Instant,
    ) -> Match {
        let now = new.due;
        self.sweep(now);
        let mut is_undecided = false;
        let found = self.entries.range_mut(alike(new)).find(|(key, entry)| {
            // While a pipeline runs, its client cannot be repeating it after reading its replies.
            let may_be_deliberate =
                key.connection == new.connection && entry.until.is_some() && entry.own_until <= now;
            if may_be_deliberate || entry.rules_out(attempt, now) {
                return false;
            }
            let may_follow = !entry.is_lone && entry.content.len > attempt.content.len;
            is_undecided |= may_follow;
            entry.content == attempt.content
                || Some(entry.content) == attempt.passed
                || may_follow && is_unreadable
        });
        let Some((&key, entry)) = found else {
            return if is_undecided { Match::Undecided } else { Match::None };
        };
        entry.refusals_left -= 1;
        entry.until = entry.until.map(|until| until.max(next));
        if key.connection == new.connection || now < entry.own_until {
            entry.own_until = next;
        }
        let original = *entry;
        if original.refusals_left == 0 {
            self.remove(key);
        }
        Match::Resend(original)
    }
}

/// The keys of the pipelines that are due, and have the same host and head as a new one.
fn alike(new: Key) -> RangeInclusive<Key> {
    Key { due: Instant::ZERO, connection: ConnectionId(0), ..new }..=Key {
        connection: ConnectionId(u64::MAX),
        ..new
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::net::Ipv4Addr;

    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::ZERO + Duration::from_secs(seconds)
    }

    fn key(bytes: &[u8], seconds: u64, connection: u64) -> Key {
        let head = Head::default().extended(bytes);
        Key { host: Ipv4Addr::LOCALHOST.into(), head, due: at(seconds), connection: ConnectionId(connection) }
    }

    /// A pipeline that arrives in segments.
    fn attempt(overdue: &Overdue, key: Key, bytes: &[u8]) -> Attempt {
        let mut attempt = Attempt::with_head(bytes);
        bytes.chunks(1400).for_each(|segment| overdue.extend(key, &mut attempt, segment, false));
        attempt
    }

    /// Lists a pipeline of connection 1 that is due after 3 s, and that may be resent until 10 s.
    fn listed_as(bytes: &[u8], is_lone: bool) -> Overdue {
        let key = key(bytes, 3, 1);
        let mut overdue = Overdue::default();
        let running = Entry::running(attempt(&overdue, key, bytes), is_lone, bytes.len() as u64);
        overdue.insert(at(0), key, Entry { until: Some(at(10)), own_until: at(6), ..running });
        overdue
    }

    fn listed(bytes: &[u8]) -> Overdue {
        listed_as(bytes, false)
    }

    fn compare(overdue: &mut Overdue, bytes: &[u8], seconds: u64, connection: u64) -> Match {
        let key = key(bytes, seconds, connection);
        overdue.take_original(key, attempt(overdue, key, bytes), false, at(seconds + 6))
    }

    fn is_refused(overdue: &mut Overdue, bytes: &[u8], seconds: u64, connection: u64) -> bool {
        matches!(compare(overdue, bytes, seconds, connection), Match::Resend(_))
    }

    #[test]
    fn a_resend_is_refused_only_within_its_time() {
        for (seconds, connection, expected) in
            [(2, 2, false), (3, 2, true), (9, 2, true), (10, 2, false), (5, 1, true), (6, 1, false)]
        {
            let is_refused = is_refused(&mut listed(b"INCR a"), b"INCR a", seconds, connection);
            assert_eq!(is_refused, expected, "after {seconds} s on connection {connection}");
        }
    }

    #[test]
    fn a_pipeline_refuses_a_bounded_number_of_repetitions() {
        for (bytes, expected) in [(&[1; 100][..], 1), (&[1; 2000], 4)] {
            let mut overdue = listed(bytes);
            assert_eq!((0..10).filter(|_| is_refused(&mut overdue, bytes, 4, 2)).count(), expected);
            assert!(overdue.is_empty());
        }
    }

    #[test]
    fn any_different_byte_makes_a_new_pipeline() {
        for (len, is_lone) in [(100, true), (1200, true), (1200, false), (1 << 20, false)] {
            let first = vec![1; len];
            for at in [0, len / 2, len - 1] {
                let mut other = first.clone();
                other[at] = 2;
                assert_matches!(compare(&mut listed_as(&first, is_lone), &other, 4, 2), Match::None);
                other.push(1);
                assert_matches!(compare(&mut listed_as(&first, is_lone), &other, 4, 2), Match::None);
            }
        }
    }

    #[test]
    fn only_a_pipeline_of_several_commands_is_compared_in_parts() {
        let bytes = [1; 9000];
        assert_matches!(compare(&mut listed(&bytes), &bytes[..1400], 4, 2), Match::Undecided);
        assert_matches!(compare(&mut listed_as(&bytes, true), &bytes[..1400], 4, 2), Match::None);
        // The first attempt has broken off.
        assert!(is_refused(&mut listed(&bytes[..3000]), &bytes, 4, 2));
        assert!(!is_refused(&mut listed_as(&bytes[..3000], true), &bytes, 4, 2));
    }

    #[test]
    fn expired_entries_are_freed() {
        let mut overdue = listed(b"INCR a");
        assert!(!is_refused(&mut overdue, b"INCR b", 11, 2) && overdue.is_empty());
    }
}
