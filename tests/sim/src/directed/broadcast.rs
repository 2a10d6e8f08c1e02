//! Schedules that drive `Broadcast` directly. They cover the rules that `Script` cannot exercise, because its leader
//! election never reuses a ballot and it never proposes a stop-sign.

use bytes::Bytes;
use haystack_core::broadcast::{Broadcast, Config, Output, ProposeError};
use haystack_core::mutation::Mutations;
use haystack_kit::{Envelope, Faults, Network};
use haystack_wire::Instant;
use haystack_wire::ids::{Ballot, LogIndex, NodeId};
use haystack_wire::message::broadcast::{BroadcastMessage, Entry, EntryKind};

use crate::check::{Check, Violation, ensure};
use crate::harness::id;

const NOW: Instant = Instant::from_nanos(1_000_000_000);

/// Replicas without elections or a state machine. The schedule chooses leaders and ballots.
struct Replicas {
    replicas: Vec<Broadcast>,
    network: Network<BroadcastMessage>,
    /// The reference log: for each index, the entry applied by the first replica to reach that index.
    reference: Vec<Entry>,
}

fn ballot(n: u64, replica: usize) -> Ballot {
    Ballot { n, priority: 0, node: id(replica) }
}

fn entry(word: &'static str) -> Entry {
    Entry { kind: EntryKind::Command, body: Bytes::from_static(word.as_bytes()) }
}

impl Replicas {
    fn new(mutations: Mutations) -> Self {
        let replicas: Vec<NodeId> = (0..3).map(id).collect();
        let config = |me: &NodeId| Config { mutations, ..Config::new(*me, replicas.clone()) };
        let group = |me: &NodeId| Broadcast::new(config(me), NOW);
        let replicas = replicas.iter().map(group).collect();
        Self { replicas, network: Network::new(0, Faults::NONE), reference: Vec::new() }
    }

    fn link_only(&mut self, linked: &[usize]) {
        self.network.connect(3, |a, b| linked.contains(&a) && linked.contains(&b));
    }

    /// Calls one replica, then delivers messages until none is in flight.
    fn with<T>(&mut self, replica: usize, call: impl FnOnce(&mut Broadcast) -> T) -> Result<T, Violation> {
        let result = call(&mut self.replicas[replica]);
        self.drain(replica)?;
        while let Some(Envelope { from, to, message }) = self.network.receive(NOW.as_nanos()) {
            self.replicas[to].handle_message(NOW, id(from), message);
            self.drain(to)?;
        }
        Ok(result)
    }

    fn drain(&mut self, replica: usize) -> Check {
        self.replicas[replica].flush(NOW);
        while let Some(output) = self.replicas[replica].poll_output() {
            match output {
                Output::Send { to, message } => {
                    for to in (0..3).filter(|other| to.contains(&id(*other))) {
                        self.network.send(NOW.as_nanos(), replica, to, message.clone());
                    }
                }
                Output::Decided { upto } => self.apply(replica, upto)?,
                _ => {}
            }
        }
        Ok(())
    }

    fn apply(&mut self, replica: usize, upto: LogIndex) -> Check {
        let core = &mut self.replicas[replica];
        for index in core.applied().0..upto.0 {
            let applied = core.entry(LogIndex(index)).map(Entry::copied);
            let Some(applied) = applied else { continue };
            match self.reference.get(index as usize) {
                Some(first) => {
                    ensure!(
                        *first == applied,
                        Log,
                        "replica {replica} applied {applied:?} at index {index}, where {first:?} was applied before"
                    );
                }
                None => {
                    let ended = self.reference.last().is_some_and(|last| last.kind == EntryKind::StopSign);
                    ensure!(!ended, Log, "replica {replica} applied {applied:?} behind a stop-sign");
                    self.reference.push(applied);
                }
            }
        }
        core.applied_to(upto);
        Ok(())
    }

    fn lead(&mut self, replica: usize, n: u64) -> Check {
        self.with(replica, |core| core.lead(NOW, ballot(n, replica)))
    }

    fn propose(&mut self, replica: usize, entry: Entry) -> Result<Result<LogIndex, ProposeError>, Violation> {
        self.with(replica, |core| core.propose(entry))
    }
}

/// Rule 8: a replica that has promised a higher ballot must not lead again with its old ballot, because the new leader
/// relies on that promise.
pub(super) fn a_ballot_led_twice(mutations: Mutations) -> Check {
    let mut group = Replicas::new(mutations);
    group.link_only(&[0, 1]);
    group.lead(0, 3)?;
    ensure!(group.propose(0, entry("a"))?.is_ok(), Live, "the leader rejected an entry");
    // Replica 1 becomes the leader with the promise of replica 0, which receives only the Prepare.
    let prepare = BroadcastMessage::Prepare {
        ballot: ballot(4, 1),
        decided: LogIndex::ZERO,
        accepted_round: ballot(3, 0),
        len: group.replicas[1].len(),
    };
    group.link_only(&[]);
    group.lead(1, 4)?;
    group.replicas[0].handle_message(NOW, id(1), prepare);
    group.replicas[0].flush(NOW);
    let mut promises = Vec::new();
    while let Some(output) = group.replicas[0].poll_output() {
        if let Output::Send { message: message @ BroadcastMessage::Promise { .. }, .. } = output {
            promises.push(message);
        }
    }
    for promise in promises {
        group.with(1, |core| core.handle_message(NOW, id(0), promise))?;
    }
    // Replica 0 reuses its old ballot with replica 2, which has not seen the higher one.
    group.link_only(&[0, 2]);
    group.lead(0, 3)?;
    // Without the mutation, replica 0 is not the leader and rejects this proposal.
    let _ = group.propose(0, entry("b"))?;
    group.link_only(&[1, 2]);
    let prepare = BroadcastMessage::Prepare {
        ballot: ballot(4, 1),
        decided: group.replicas[1].decided(),
        accepted_round: ballot(4, 1),
        len: group.replicas[1].len(),
    };
    group.with(2, |core| core.handle_message(NOW, id(1), prepare))?;
    ensure!(group.propose(1, entry("c"))?.is_ok(), Live, "the leader rejected an entry");
    ensure!(group.reference.len() == 2, Live, "the write was not decided despite a connected majority");
    Ok(())
}

/// Rule 9: a leader that has adopted a log that ends in a stop-sign appends nothing.
pub(super) fn an_entry_behind_a_stop_sign(mutations: Mutations) -> Check {
    let mut group = Replicas::new(mutations);
    group.lead(0, 1)?;
    let stop = Entry { kind: EntryKind::StopSign, body: Bytes::new() };
    group.link_only(&[0, 1]);
    ensure!(group.propose(0, stop)?.is_ok(), Live, "the leader rejected a stop-sign");
    group.link_only(&[1, 2]);
    group.lead(2, 2)?;
    ensure!(group.replicas[2].stopped(), Live, "the stop-sign is not adopted");
    let result = group.propose(2, entry("a"))?;
    ensure!(
        result == Err(ProposeError::Stopped),
        Definite,
        "an entry after the stop-sign was accepted: {result:?}"
    );
    Ok(())
}
