//! The queue of piggybacked updates, least often sent first.

use core::cmp::Reverse;
use std::collections::BTreeMap;

use haystack_wire::codec::Encode as _;
use haystack_wire::ids::NodeId;
use haystack_wire::message::membership::Update;

use super::config::QUEUE_MAX;

/// The member that an update is about and, for a suspicion, the accuser. Only the newest update per subject is kept.
type Subject = (NodeId, Option<NodeId>);
/// Sort key: send count, then newest first.
type Turn = (u32, Reverse<u64>);

struct Item {
    subject: Subject,
    update: Update,
    len: usize,
}

/// Updates with transmissions remaining.
#[derive(Default)]
pub(super) struct Queue {
    turns: BTreeMap<Turn, Item>,
    subjects: BTreeMap<Subject, Turn>,
    count: u64,
}

/// Maximum number of entries scanned per message, which bounds the time spent skipping updates that do not fit.
const LOOKS_MAX: usize = 64;

impl Queue {
    pub(super) fn is_empty(&self) -> bool {
        self.turns.is_empty()
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.turns.len()
    }

    /// Queues an update, replacing those that it supersedes.
    pub(super) fn push(&mut self, update: Update) {
        let subject = match &update {
            Update::Suspect { whom, by } => (whom.node, Some(*by)),
            Update::Member(member) => (member.node, None),
            Update::Dead { whom } | Update::Left { whom } => (whom.node, None),
        };
        match subject.1 {
            None => self.forget(subject.0),
            Some(_) => self.remove(subject),
        }
        if self.turns.len() >= QUEUE_MAX
            && let Some((_, item)) = self.turns.pop_last()
        {
            self.subjects.remove(&item.subject);
        }
        let len = update.encoded_len();
        self.count += 1;
        self.put((0, Reverse(self.count)), Item { subject, update, len });
    }

    fn put(&mut self, turn: Turn, item: Item) {
        self.subjects.insert(item.subject, turn);
        self.turns.insert(turn, item);
    }

    fn remove(&mut self, subject: Subject) {
        if let Some(turn) = self.subjects.remove(&subject) {
            self.turns.remove(&turn);
        }
    }

    /// Drops all updates about `node`.
    pub(super) fn forget(&mut self, node: NodeId) {
        while let Some((subject, _)) = self.subjects.range((node, None)..).next()
            && subject.0 == node
        {
            self.remove(*subject);
        }
    }

    /// Appends up to `count` updates, of at most `room` bytes in total, to `out`. An update leaves the queue after
    /// `sends` transmissions. If `sends` is `None`, this transmission is not counted.
    pub(super) fn take(&mut self, mut room: usize, count: usize, sends: Option<u32>, out: &mut Vec<Update>) {
        let mut taken = Vec::new();
        for (turn, item) in self.turns.iter().take(LOOKS_MAX) {
            if taken.len() == count {
                break;
            }
            if item.len <= room {
                room -= item.len;
                taken.push(*turn);
            }
        }
        let Some(sends) = sends else {
            out.extend(taken.iter().filter_map(|turn| self.turns.get(turn)).map(|item| item.update.clone()));
            return;
        };
        for turn in taken {
            let Some(item) = self.turns.remove(&turn) else { continue };
            let (sent, stamp) = turn;
            if sent + 1 < sends {
                out.push(item.update.clone());
                self.put((sent + 1, stamp), item);
            } else {
                self.subjects.remove(&item.subject);
                out.push(item.update);
            }
        }
    }
}
