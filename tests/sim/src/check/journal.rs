//! Checks that the directory is as the administrators' last orders said (docs/internals/membership.md#orders).
//!
//! An acknowledged order supersedes all on its subject that had ended before it was sent, whether in a reply or in a timeout.
//! From then on, the directory must always match an order that is neither superseded nor refused.

use std::collections::{BTreeMap, BTreeSet};

use haystack_client::core::{Answer, Completion};
use haystack_core::directory::machine::DirectoryMachine;
use haystack_wire::ids::NodeId;
use haystack_wire::message::admin::AdminReply;
use haystack_wire::message::directory::NodeState;
use haystack_wire::message::plan::{Order, Settings};

use super::{Check, ensure};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Degree,
    Settings,
    Lease,
    /// The drain of a host, which each of its nodes inherits from the one before.
    Host(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Value {
    Degree(u32),
    Settings(Settings),
    Lease(Option<u16>),
    IsDrained(bool),
}

/// A logical time: the number of orders that all administrators have sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment(u64);

#[derive(Debug)]
struct Entry {
    subject: Subject,
    value: Value,
    /// The node that a drain or its cancellation names.
    node: Option<NodeId>,
    ended: Option<Moment>,
}

/// The orders that administrators have sent, and what they have been told.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    /// Whether the cluster starts at a feature level that lacks the rule.
    pub(crate) is_waived: bool,
    /// The hosts whose state directory was wiped or damaged, so that a node may not know its predecessors.
    pub(crate) forgetful_hosts: BTreeSet<usize>,
    now: Moment,
    /// The orders that may be in effect, by when they were sent.
    entries: BTreeMap<Moment, Entry>,
    /// The subjects of acknowledged orders.
    bound: BTreeSet<Subject>,
    /// All starts of daemons, oldest first, each with its host.
    starts: Vec<(usize, NodeId)>,
}

impl Journal {
    pub(crate) fn note_start(&mut self, host: usize, node: NodeId) {
        self.starts.push((host, node));
    }

    /// Notes that an order is sent, unless it sets nothing that lasts.
    pub(crate) fn note_order(&mut self, order: &Order) -> Option<Moment> {
        let (node, is_drained) = match *order {
            Order::Degree { degree } => return Some(self.note(Subject::Degree, Value::Degree(degree), None)),
            Order::Set(settings) => {
                return Some(self.note(Subject::Settings, Value::Settings(settings), None));
            }
            Order::Drain { node } | Order::Replace { old: node, .. } => (node, true),
            Order::Keep { node } => (node, false),
            _ => return None,
        };
        let (host, _) = *self.starts.iter().find(|(_, started)| *started == node)?;
        Some(self.note(Subject::Host(host), Value::IsDrained(is_drained), Some(node)))
    }

    /// Notes that a change of the read lease is sent.
    pub(crate) fn note_lease(&mut self, setting: Option<u16>) -> Moment {
        self.note(Subject::Lease, Value::Lease(setting), None)
    }

    fn note(&mut self, subject: Subject, value: Value, node: Option<NodeId>) -> Moment {
        self.now.0 += 1;
        self.entries.insert(self.now, Entry { subject, value, node, ended: None });
        self.now
    }

    /// Notes how the order that was sent at `sent` has ended, and checks the directory against that.
    pub(crate) fn end(
        &mut self,
        sent: Moment,
        completion: &Completion,
        directory: &DirectoryMachine,
    ) -> Check {
        let reply = match &completion.outcome {
            Ok(Answer::Admin(reply)) => Some(&**reply),
            _ => None,
        };
        self.note_end(sent, reply);
        self.check(directory)
    }

    fn note_end(&mut self, sent: Moment, reply: Option<&AdminReply>) {
        let entry = self.entries.get_mut(&sent).expect("a pending order is never superseded");
        entry.ended = Some(self.now);
        let Entry { subject, node, .. } = *entry;
        match reply {
            Some(AdminReply::Refused(_) | AdminReply::Again(_)) => drop(self.entries.remove(&sent)),
            // An order for a node that already has a successor may come too late to be inherited.
            Some(AdminReply::Done(_)) if node == self.newest_node(subject) => {
                self.bound.insert(subject);
                self.entries
                    .retain(|_, other| other.subject != subject || other.ended.is_none_or(|at| at >= sent));
            }
            _ => {}
        }
    }

    /// The node that was started last, if the subject is a host.
    fn newest_node(&self, subject: Subject) -> Option<NodeId> {
        self.starts.iter().rfind(|(host, _)| Subject::Host(*host) == subject).map(|(_, node)| *node)
    }

    /// Checks the directory's newest state. Call it whenever that changes.
    pub(crate) fn check(&self, directory: &DirectoryMachine) -> Check {
        for subject in self.bound.iter().filter(|_| !self.is_waived) {
            if let Some(value) = self.value_in(directory, *subject) {
                self.check_value(*subject, value)?;
            }
        }
        Ok(())
    }

    fn value_in(&self, directory: &DirectoryMachine, subject: Subject) -> Option<Value> {
        let map = directory.map()?;
        Some(match subject {
            Subject::Degree => Value::Degree(map.degree),
            Subject::Settings => Value::Settings(map.settings),
            Subject::Lease => Value::Lease(directory.mode().read_lease_ms),
            Subject::Host(host) if self.forgetful_hosts.contains(&host) => return None,
            Subject::Host(_) => match map.record(self.newest_node(subject)?)?.state {
                NodeState::Gone => return None,
                state => Value::IsDrained(state == NodeState::Draining),
            },
        })
    }

    fn check_value(&self, subject: Subject, value: Value) -> Check {
        let ordered = || self.entries.values().filter(|it| it.subject == subject).map(|it| it.value);
        ensure!(
            ordered().any(|ordered| ordered == value),
            Definite,
            "the directory has {value:?} for {subject:?}, but the last orders said {:?}",
            Vec::from_iter(ordered())
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DONE: Option<&AdminReply> = Some(&AdminReply::Done(String::new()));

    #[test]
    fn acknowledged_order_supersedes_only_those_that_ended_before_it_was_sent() {
        let mut journal = Journal::default();
        let timed_out = journal.note_lease(Some(1));
        let concurrent = journal.note_lease(Some(2));
        journal.note_end(timed_out, None);
        let acknowledged = journal.note_lease(Some(3));
        journal.note_end(concurrent, DONE);
        journal.note_end(acknowledged, DONE);
        let refused = journal.note_lease(Some(4));
        journal.note_end(refused, Some(&AdminReply::Refused(String::new())));
        let unanswered = journal.note_lease(Some(5));
        journal.note_end(unanswered, None);
        let is_accepted =
            |lease: &u16| journal.check_value(Subject::Lease, Value::Lease(Some(*lease))).is_ok();
        assert_eq!(Vec::from_iter((1..=5).filter(is_accepted)), [2, 3, 5]);
    }

    #[test]
    fn order_for_a_replaced_node_does_not_bind_its_successor() {
        let mut journal = Journal::default();
        let [old, new] = [1, 2].map(|byte| NodeId::new([byte; 16], false));
        let is_accepted = |journal: &Journal, is_drained| {
            journal.check_value(Subject::Host(0), Value::IsDrained(is_drained)).is_ok()
        };
        journal.note_start(0, old);
        let drain = journal.note_order(&Order::Drain { node: old }).unwrap();
        journal.note_end(drain, DONE);
        journal.note_start(0, new);
        assert!(is_accepted(&journal, true) && !is_accepted(&journal, false));
        let keep = journal.note_order(&Order::Keep { node: old }).unwrap();
        journal.note_end(keep, DONE);
        assert!(is_accepted(&journal, true) && is_accepted(&journal, false));
    }
}
