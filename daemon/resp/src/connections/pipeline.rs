//! Consecutive commands of a pipeline, and how many of them run as one unit.
//!
//! A longer unit saves round trips. The commands stay in the run until they are answered.
//!
//! Consecutive commands, scripts and transactions share a unit if they lie in one partition. A unit across partitions costs two
//! requests per partition. It is used if that makes fewer requests, or if the gateway is nearly idle and it saves round
//! trips.
//!
//! Short replies wait up to 3 ms for the rest of their pipeline, since a TCP write per reply would take a third of the
//! processor time. A reply does not wait if further commands arrived while its own ran, because those may come from other
//! callers who share the connection.

mod arrival;
mod flights;
mod input;
mod layout;
mod life;
mod output;

use std::collections::{BTreeSet, VecDeque};
use std::ops::{Range, RangeBounds};

use haystack_commands::protocol::size_of_words;
use haystack_wire::database::Database;
use haystack_wire::message::directory::PartitionMap;

pub(super) use self::arrival::{Arrival, PIECE_BYTES_MIN, PIECE_GAP_MAX};
pub(super) use self::flights::{Early, Flights};
pub(super) use self::input::{Input, Request};
use self::layout::Layout;
pub(super) use self::layout::Stepless;
pub(super) use self::life::{Life, Stage};
pub(super) use self::output::{KEPT_BYTES, Output};
use crate::execution::health::Health;
use crate::execution::span::Span;
use crate::execution::unit::{Kind, Step};

/// A run of pipelined commands stops growing at these key and byte limits.
const KEYS_MAX: usize = 1000;
const BYTES_MAX: usize = 512 << 10;
/// The fewest switches between partitions at which merging saves time: for reads, and for writes.
const READ_SWITCHES_MIN: usize = 2;
const WRITE_SWITCHES_MIN: usize = 6;
/// After a unit of up to this many steps has failed, they run one by one. A longer one is divided by this.
const DIVISOR: usize = 8;
/// An empty run keeps room for this many commands.
const KEPT_STEPS: usize = 4;

/// The state of the gateway that limits a unit.
#[derive(Clone, Copy, Debug)]
pub(super) struct Budget<'a> {
    pub(super) health: &'a Health,
    pub(super) merges_writes: bool,
    /// Whether the gateway can afford more requests to save round trips.
    pub(super) is_idle: bool,
    /// Whether pipelined reads share their requests with those of other connections.
    pub(super) batches_reads: bool,
}

/// The memory of a request without a step.
fn stepless_bytes(request: &Stepless) -> usize {
    size_of::<Stepless>() + if let Stepless::Local(_, words) = request { size_of_words(words) } else { 0 }
}

/// Lengths and positions count steps. A transaction has one for each of its commands, and lies in one unit.
#[derive(Debug, Default)]
pub(super) struct Run {
    /// Each step, with the bytes of its request.
    steps: VecDeque<(Step, usize)>,
    pub(super) layout: Layout,
    is_closed: bool,
    keys: usize,
    bytes: usize,
    /// Whether merging across partitions was found not to pay for this run.
    is_by_partition: bool,
    /// For each failed unit that is being retried in parts, innermost last: how many steps of the run follow it, and
    /// the length of its parts.
    divisions: Vec<(usize, usize)>,
    /// Whether the first command's timeout is already running.
    pub(super) has_deadline: bool,
    /// Whether the first command must wait for the memory of its reply.
    pub(super) needs_memory: bool,
    /// The database of the requests that join next, if the run has a `SELECT`.
    pub(super) database: Option<Database>,
}

impl Run {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        !self.goes_beyond(0)
    }

    /// Whether any request follows the first `count` steps.
    #[inline]
    pub(super) fn goes_beyond(&self, count: usize) -> bool {
        self.len() > count || self.layout.has_stepless_after(count) && !self.is_closed
    }

    pub(super) fn len(&self) -> usize {
        self.steps.len()
    }

    pub(super) fn get(&self, at: usize) -> Option<&Step> {
        self.steps.get(at).map(|(step, _)| step)
    }

    pub(super) fn range(&self, range: impl RangeBounds<usize>) -> impl Iterator<Item = &Step> {
        self.steps.range(range).map(|(step, _)| step)
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn has_room(&self) -> bool {
        self.keys.max(self.len()) < KEYS_MAX && self.bytes < BYTES_MAX
    }

    pub(super) fn push(&mut self, step: Step, bytes: usize) {
        step.for_each_key(|_, _| self.keys += 1);
        self.bytes += bytes;
        self.is_by_partition = false;
        self.steps.push_back((step, bytes));
    }

    /// Adds a transaction, which must have a step.
    pub(super) fn push_transaction(&mut self, steps: Vec<Step>, mut bytes: usize) {
        self.layout.push_transaction(self.len()..self.len() + steps.len());
        steps.into_iter().for_each(|step| self.push(step, std::mem::take(&mut bytes)));
    }

    pub(super) fn push_stepless(&mut self, request: Stepless) {
        self.bytes += stepless_bytes(&request);
        self.layout.push_stepless(self.len(), request);
    }

    /// Takes the next request without a step, if it precedes this step.
    #[inline]
    pub(super) fn pop_stepless(&mut self, before: usize) -> Option<Stepless> {
        let request = self.layout.pop_stepless(before)?;
        if !self.is_closed {
            self.bytes -= stepless_bytes(&request);
        }
        self.shrink();
        Some(request)
    }

    /// Empties the run for good. It keeps what the replies of the units in flight need.
    pub(super) fn close(&mut self) {
        *self = Self { layout: std::mem::take(&mut self.layout), is_closed: true, ..Self::default() };
    }

    /// Removes steps that have been answered.
    pub(super) fn remove(&mut self, count: usize) {
        for (step, bytes) in self.steps.drain(..count.min(self.len())) {
            step.for_each_key(|_, _| self.keys -= 1);
            self.bytes -= bytes;
        }
        self.layout.advance(count);
        self.divisions.retain(|(following, _)| *following < self.steps.len());
        self.has_deadline = false;
        self.shrink();
    }

    #[inline]
    fn shrink(&mut self) {
        if self.is_empty() {
            self.database = None;
            self.steps.shrink_to(KEPT_STEPS);
            self.layout.shrink_to(KEPT_STEPS);
        }
    }

    /// Whether the first `count` steps are one command or transaction.
    #[inline]
    pub(super) fn is_one_part(&self, count: usize) -> bool {
        count <= self.layout.part_at(0).end
    }

    /// The commands and transactions of the first `count` steps.
    pub(super) fn parts(&self, count: usize) -> Vec<Range<usize>> {
        let next = |part: &Range<usize>| (part.end < count).then(|| self.layout.part_at(part.end));
        std::iter::successors(Some(self.layout.part_at(0)), next).collect()
    }

    /// What these steps mean as a unit.
    #[inline]
    pub(super) fn kind(&self, Range { start, end }: Range<usize>) -> Kind {
        if self.layout.part_at(start).end == end {
            return Kind::Atomic(Vec::new());
        }
        let transactions = self.layout.transactions_from(start).take_while(|it| it.start < end);
        Kind::Pipeline(transactions.map(|it| it.start - start..it.end - start).collect())
    }

    /// Whether a failed unit is being retried in parts.
    pub(super) const fn is_divided(&self) -> bool {
        !self.divisions.is_empty()
    }

    /// Retries the first `count` steps in smaller units, since one of them may have made the others fail. After a
    /// timeout, the first command has no time for several attempts, and runs alone.
    pub(super) fn divide(&mut self, count: usize, is_timeout: bool) {
        self.divisions.push((self.len() - count, count.div_ceil(DIVISOR)));
        self.divisions.extend(is_timeout.then_some((self.steps.len() - 1, 1)));
        self.has_deadline = true;
    }

    /// The steps of the next unit.
    pub(super) fn next_unit(
        &mut self,
        map: Option<&PartitionMap>,
        budget: Budget<'_>,
    ) -> impl Iterator<Item = &Step> {
        let mut limit =
            self.divisions.last().map_or(self.len(), |(following, len)| (self.len() - following).min(*len));
        if !budget.merges_writes {
            limit = self.range(..limit).take_while(|step| !step.writes()).count();
        }
        let count = map.filter(|_| limit > 1).map_or(1, |map| self.unit_len(map, limit, budget));
        // The unit ends before a transaction that it cannot take whole, unless that is its first.
        self.range(..self.layout.part_at(count).start.max(self.layout.part_at(0).end))
    }

    fn unit_len(&mut self, map: &PartitionMap, limit: usize, budget: Budget<'_>) -> usize {
        self.is_by_partition = self.is_by_partition || !self.is_worth_merging(map, limit, budget);
        if !self.is_by_partition {
            return limit;
        }
        let mut span = Span::default();
        let stays = |step: &&Step| {
            step.for_each_place(|key| span.add(map, key));
            span.switches == 0
        };
        self.range(..limit).take_while(stays).count().max(1)
    }

    /// Whether the first `count` steps should form one unit, whatever their partitions.
    fn is_worth_merging(&self, map: &PartitionMap, count: usize, budget: Budget<'_>) -> bool {
        let are_reads = || self.range(..count).all(|step| step.as_read().is_some());
        let has_lost = budget.health.has_lost();
        if map.partitions.len() == 1
            || !has_lost && budget.batches_reads && count > READ_SWITCHES_MIN && are_reads()
        {
            return true;
        }
        let mut span = Span::default();
        let mut partitions = BTreeSet::new();
        let mut writes = false;
        for step in self.range(..count) {
            writes |= step.writes();
            step.for_each_place(|key| {
                span.add(map, key);
                partitions.extend(span.last.map(|partition| partition.group));
            });
        }
        // The commands before the first one on a lost partition must not wait for it.
        if (writes || has_lost)
            && partitions.len() > 1
            && partitions.iter().any(|group| budget.health.is_down(*group))
        {
            return false;
        }
        // A merged unit costs two requests per partition, and separate ones cost a request per switch.
        let is_cheaper = span.switches == 0 || span.switches >= 2 * partitions.len();
        is_cheaper
            || budget.is_idle && span.switches >= if writes { WRITE_SWITCHES_MIN } else { READ_SWITCHES_MIN }
    }
}
