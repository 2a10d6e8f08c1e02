//! The learner's side: which parts are asked of whom.
//!
//! Every giver is asked for as much at a time as it answers without delay, so that whoever is near and idle gives most,
//! and no queue grows in front of other messages. A part that does not come is asked of somebody else as well, and
//! taken from whoever is first.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::message::snapshot::Part;
use haystack_wire::message::{PeerMessage, SnapshotId};

use super::super::machine::{Collected, Machine, Shape};
use super::super::{Out, Sink};
use super::frozen_id;
use crate::store::Remains;

/// Parts that are asked for, or here and not taken in, at a time: 8 MiB, as much as the receive buffer of a socket holds.
pub(super) const UNDER_WAY: usize = 64;
/// Parts that one giver is asked for at a time.
const ROOM: usize = 32;
/// The source leads, mostly, and has other things to do: with others that give, it owes one part where they owe so many.
const SPARED: usize = 4;
/// What an answer may take longer than the fastest one of the same giver before it is asked for less at a time: some
/// turns of both event loops (measured: with 1 ms a third less is copied, and clients are no better off).
const SLACK: Duration = Duration::from_millis(3);
/// A part that did not come is asked of the source again after this time, then after twice as long, and so on. The links
/// lose nothing, so only a process that ended, or forgot the question, needs it.
const RETRY: Duration = Duration::from_secs(3);
/// When nothing else is left to ask for, whoever has nothing to do is asked for parts that others owe for so long. As
/// often it is looked whether something is to be asked for again.
const LATE: Duration = Duration::from_millis(100);
/// A replica that had not got the snapshot, or was silent, is asked again after this time.
const REST: Duration = Duration::from_secs(1);
/// After so long without a piece from anybody the snapshot is given up: a slow link takes two seconds for one.
const GIVE_UP: Duration = Duration::from_secs(10);

/// Somebody who may have the snapshot.
#[derive(Clone, Copy, Debug)]
struct Giver {
    node: NodeId,
    /// How many parts it may be asked for at a time.
    room: usize,
    /// The fastest answer.
    best: Option<Duration>,
    /// It is not asked before this time.
    rests: Instant,
}

/// A part that is asked for.
#[derive(Debug)]
struct Asked {
    part: Part,
    /// Of whom, and when.
    of: Vec<(NodeId, Instant)>,
    /// How many times the source was asked again, and when it is the next time.
    tries: u32,
    again: Instant,
}

/// How far a fetch is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    Under,
    Whole,
    /// What came is no snapshot.
    Unusable,
}

/// A snapshot that is being fetched.
#[derive(Debug)]
pub(super) struct Fetch {
    group: GroupId,
    snapshot: SnapshotId,
    collected: Collected,
    /// Who offered it.
    source: NodeId,
    givers: Vec<Giver>,
    /// Parts to ask for, in order: at most as many as the contents name.
    waiting: VecDeque<Part>,
    asked: BTreeMap<u64, Asked>,
    next_mark: u64,
    /// Pieces to take in, each with whether something is left of its part.
    arrived: VecDeque<(Part, Bytes, bool)>,
    /// When a piece came last.
    heard: Instant,
    /// When to look for what is late.
    look: Instant,
}

impl Fetch {
    pub(super) fn new(
        now: Instant,
        shape: &Shape,
        source: NodeId,
        others: &[NodeId],
        snapshot: SnapshotId,
    ) -> Self {
        let giver = |node| Giver { node, room: 2, best: None, rests: now };
        let mut fetch = Self {
            group: shape.group,
            snapshot,
            collected: Collected::new(shape, frozen_id(snapshot)),
            source,
            givers: others.iter().copied().map(giver).collect(),
            waiting: VecDeque::from([Part::Contents]),
            asked: BTreeMap::new(),
            next_mark: 0,
            arrived: VecDeque::new(),
            heard: now,
            look: now + LATE,
        };
        fetch.set_source(source);
        fetch
    }

    pub(super) const fn snapshot(&self) -> SnapshotId {
        self.snapshot
    }

    /// Somebody offers the same.
    pub(super) fn set_source(&mut self, source: NodeId) {
        self.source = source;
        if !self.givers.iter().any(|giver| giver.node == source) {
            self.givers.push(Giver { node: source, room: 2, best: None, rests: self.heard });
        }
    }

    /// How many parts a giver owes.
    fn owes(&self, node: NodeId) -> usize {
        let owed = |asked: &&Asked| asked.of.iter().any(|(of, _)| *of == node);
        self.asked.values().filter(owed).count()
    }

    /// How many parts are asked for, or here and not taken in.
    pub(super) fn under_way(&self) -> usize {
        self.asked.len() + self.arrived.len()
    }

    /// Asks for as much as there is room for.
    pub(super) fn ask(&mut self, now: Instant, sink: &mut Sink) {
        while !self.waiting.is_empty() && self.under_way() < UNDER_WAY {
            let Some(giver) = self.idlest(now) else { break };
            let Some(part) = self.waiting.pop_front() else { break };
            self.next_mark += 1;
            self.asked.insert(self.next_mark, Asked { part, of: Vec::new(), tries: 0, again: now + RETRY });
            self.pull(now, self.next_mark, giver, sink);
        }
        if self.look <= now {
            self.look = now + LATE;
            self.ask_again(now, sink);
        }
    }

    /// Who owes the least of those that may be asked for more. Only the source is known to have the contents.
    fn idlest(&self, now: Instant) -> Option<NodeId> {
        let begun = self.next_mark > 0;
        let free =
            self.givers.iter().filter(|giver| giver.rests <= now && (begun || giver.node == self.source));
        let owing = free.map(|giver| (self.owes(giver.node), giver));
        let weight = |giver: &Giver| if giver.node == self.source { SPARED } else { 1 };
        owing
            .filter(|(owes, giver)| *owes < giver.room)
            .min_by_key(|(owes, giver)| (owes + 1) * weight(giver))
            .map(|(_, giver)| giver.node)
    }

    /// Asks for parts that should be here already: of somebody else if there is anybody, and now and then of the source.
    fn ask_again(&mut self, now: Instant, sink: &mut Sink) {
        let idle = self.waiting.is_empty();
        let late = |asked: &Asked| idle && asked.of.iter().all(|(_, at)| now.saturating_since(*at) >= LATE);
        let due: Vec<u64> = self
            .asked
            .iter()
            .filter(|(_, asked)| asked.again <= now || late(asked))
            .map(|(mark, _)| *mark)
            .collect();
        for mark in due {
            let Some(asked) = self.asked.get_mut(&mark) else { continue };
            if asked.again <= now {
                asked.tries += 1;
                asked.again = now + RETRY * (1 << asked.tries.min(4));
                self.pull(now, mark, self.source, sink);
            } else if let Some(other) = self.another(now, mark) {
                self.pull(now, mark, other, sink);
            }
        }
    }

    /// Who was not asked for a part and has the least to do.
    fn another(&self, now: Instant, mark: u64) -> Option<NodeId> {
        let asked = self.asked.get(&mark)?;
        let others = self.givers.iter().filter(|giver| giver.rests <= now);
        others
            .filter(|giver| !asked.of.iter().any(|(of, _)| *of == giver.node))
            .map(|giver| (self.owes(giver.node), giver))
            .filter(|(owes, giver)| *owes < giver.room)
            .min_by_key(|(owes, _)| *owes)
            .map(|(_, giver)| giver.node)
    }

    fn pull(&mut self, now: Instant, mark: u64, node: NodeId, sink: &mut Sink) {
        let Some(asked) = self.asked.get_mut(&mark) else { return };
        asked.of.retain(|(of, _)| *of != node);
        asked.of.push((node, now));
        let (group, snapshot, part) = (self.group, self.snapshot, asked.part.clone());
        let have = self.collected.received();
        sink.push_back(Out::Bulk {
            to: node,
            message: PeerMessage::SnapshotPull { group, snapshot, mark, part, have },
        });
    }

    /// A piece came.
    pub(super) fn on_piece(
        &mut self,
        now: Instant,
        from: NodeId,
        mark: u64,
        rest: Option<Part>,
        bytes: Bytes,
    ) {
        self.heard = now;
        let Some(asked) = self.asked.remove(&mark) else { return };
        let since = asked.of.iter().find(|(of, _)| *of == from).map(|(_, at)| *at);
        if let (Some(since), Some(giver)) = (since, self.givers.iter_mut().find(|giver| giver.node == from)) {
            giver.answered(now.saturating_since(since));
        }
        // Whoever was asked long before and is overtaken is slow, or dead.
        for (slow, at) in asked.of.iter().filter(|(of, _)| *of != from) {
            if now.saturating_since(*at) >= LATE {
                self.leave_out(now, *slow);
            }
        }
        let left = rest.is_some();
        // What is left of a part is asked for first: it can only go on from there.
        rest.into_iter().for_each(|rest| self.waiting.push_front(rest));
        self.arrived.push_back((asked.part, bytes, left));
    }

    /// A giver is not asked for a while, and for little then.
    fn leave_out(&mut self, now: Instant, node: NodeId) {
        for giver in self.givers.iter_mut().filter(|giver| giver.node == node) {
            (giver.rests, giver.room) = (now + REST, 1);
        }
    }

    /// A replica has not got the snapshot. False if nobody can be expected to have it.
    pub(super) fn on_gone(&mut self, now: Instant, from: NodeId) -> bool {
        if from == self.source {
            return false;
        }
        self.leave_out(now, from);
        for asked in self.asked.values_mut() {
            asked.of.retain(|(of, _)| *of != from);
        }
        let unasked = self.asked.extract_if(.., |_, asked| asked.of.is_empty());
        self.waiting.extend(unasked.map(|(_, asked)| asked.part));
        true
    }

    pub(super) fn has_arrived(&self) -> bool {
        !self.arrived.is_empty()
    }

    /// Takes one piece in.
    pub(super) fn take_in(&mut self) -> Progress {
        if let Some((part, bytes, left)) = self.arrived.pop_front() {
            match self.collected.push(&part, &bytes, left) {
                Ok(parts) => self.waiting.extend(parts),
                Err(_) => return Progress::Unusable,
            }
        }
        let whole = self.waiting.is_empty() && self.asked.is_empty() && self.arrived.is_empty();
        if whole { Progress::Whole } else { Progress::Under }
    }

    /// The state, if what came is what was announced.
    pub(super) fn finish(self) -> Option<Machine> {
        self.collected.finish().ok()
    }

    /// What is here of the state, to be freed.
    pub(super) fn into_remains(self) -> Option<Remains> {
        self.collected.into_remains()
    }

    /// Whether nobody has sent anything for too long.
    pub(super) fn is_hopeless(&self, now: Instant) -> bool {
        self.arrived.is_empty() && now.saturating_since(self.heard) >= GIVE_UP
    }

    /// When to ask again, or to find it hopeless.
    pub(super) const fn poll_timeout(&self) -> Instant {
        self.look
    }
}

impl Giver {
    /// Adapts how much it is asked for to how long it takes.
    fn answered(&mut self, took: Duration) {
        let best = self.best.map_or(took, |best| best.min(took));
        self.best = Some(best);
        if took <= best * 2 + SLACK {
            self.room = (self.room + 1).min(ROOM);
        } else if took > best * 4 + 2 * SLACK {
            self.room = (self.room - 1).max(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_giver_that_becomes_slow_is_asked_for_less_at_a_time() {
        let mut giver = Giver { node: NodeId([1; 16]), room: 2, best: None, rests: Instant::ZERO };
        let mut room = |answers, millis| {
            (0..answers).for_each(|_| giver.answered(Duration::from_millis(millis)));
            giver.room
        };
        assert_eq!((room(10, 1), room(10, 8), room(5, 11), room(10, 11)), (12, 12, 7, 1));
        assert_eq!(room(100, 1), ROOM);
    }
}
