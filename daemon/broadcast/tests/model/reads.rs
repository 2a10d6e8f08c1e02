//! Reads, confirmed by a vote or by a round (docs/internals/consensus.md#reads).
//!
//! Rounds run in the real [`Election`]. The rules for votes, leader checks and the read floor are in `haystack-core`,
//! which depends on this crate. They are restated here with their mutations, so the search checks those rules against the
//! real broadcast, but not the code that implements them in the daemon.

use std::fmt::Debug;
use std::time::Duration;

use haystack_broadcast::election::{Config, Election, Output, State};
use haystack_broadcast::paxos::{Broadcast, Role};
use haystack_instrument::mutation::{Mutations, mutated};
use haystack_wire::Instant;
use haystack_wire::rng::Rng;

use crate::bounds::{Bounds, Feature, Node, node_of};
use crate::packet::{Body, Packet, ReadMessage};
use crate::step::Effects;

/// A read that waits for its round.
#[derive(Debug)]
struct Waiting {
    nonce: u64,
    /// The number of entries that were decided before the read began.
    needs: u64,
    /// The read index.
    sees: u64,
}

/// One replica's part in reads.
pub(crate) struct Reads<'a> {
    bounds: &'a Bounds,
    mutations: Mutations,
    node: Node,
    /// Only confirms reads. Its timers never fire, since the search itself chooses when to campaign.
    election: Option<Election>,
    rounds: u8,
    waiting: Vec<Waiting>,
}

impl<'a> Reads<'a> {
    pub(crate) fn new(bounds: &'a Bounds, mutations: Mutations, node: Node) -> Self {
        let election = (bounds.has_read_rounds() && node < bounds.voters()).then(|| {
            let config = Config {
                me: bounds.id(node),
                replicas: bounds.ids(0..bounds.voters()),
                priority: 0,
                round: Duration::from_millis(100),
                lease: Duration::ZERO,
                mutations,
            };
            Election::new(config, Instant::ZERO, Rng::from_u64(node.into()))
        });
        Self { bounds, mutations, node, election, rounds: 0, waiting: Vec::new() }
    }

    /// The fields that can change.
    pub(crate) fn state(&self) -> impl Debug {
        (&self.election, self.rounds, &self.waiting)
    }

    /// Handles a client's read, which began when `needs` entries were decided.
    pub(crate) fn begin(&mut self, core: &Broadcast, needs: u64, effects: &mut Effects) {
        let promised = core.promised();
        if self.bounds.has(Feature::ReadVotes) && promised.n > 0 {
            // The client names the leader, and may be out of date.
            for to in (0..self.bounds.voters()).filter(|to| *to != self.node) {
                if self.bounds.id(to) == promised.node || mutated!(self, VoteIgnoresBallot) {
                    self.send(to, ReadMessage::Voted { ballot: promised.n, needs }, effects);
                }
            }
        }
        if !self.may_serve(core, mutated!(self, ReadBeforeFloor)) {
            return;
        }
        if mutated!(self, ReadUnconfirmed) {
            serve(needs, core.decided().0);
        }
        // Two rounds let an answer to the first arrive during the second. Heartbeat answers have too many variants for that.
        let rounds_max = if self.bounds.has(Feature::ReadChecks) { 2 } else { 1 };
        if let Some(election) = self.election.as_mut().filter(|_| self.rounds < rounds_max) {
            self.rounds += 1;
            let nonce = election.read_round(Instant::ZERO, &state(core));
            self.waiting.push(Waiting { nonce, needs, sees: core.decided().0 });
            self.drain(core, effects);
        }
    }

    pub(crate) fn handle(
        &mut self,
        core: &Broadcast,
        from: Node,
        message: ReadMessage,
        effects: &mut Effects,
    ) {
        let sender = self.bounds.id(from);
        let promised = core.promised();
        match (message, &mut self.election) {
            (ReadMessage::Voted { ballot, needs }, _) => {
                let is_current = ballot == promised.n || mutated!(self, VoteIgnoresBallot);
                let is_voter = from < self.bounds.voters() || mutated!(self, LearnerVotes);
                let is_majority = self.bounds.voters() <= 3 || mutated!(self, VoteOfMinority);
                let may_serve = self.may_serve(core, mutated!(self, VoteBeforeFloor));
                if is_current && is_voter && is_majority && may_serve {
                    serve(needs, core.decided().0);
                    effects.events.push("read by vote");
                }
            }
            (ReadMessage::Check { ballot, nonce }, _) => {
                if ballot == promised.n || mutated!(self, CheckIgnoresBallot) {
                    self.send(from, ReadMessage::Confirmation { ballot, nonce }, effects);
                }
            }
            (ReadMessage::Confirmation { ballot, nonce }, Some(election)) => {
                if ballot == promised.n && matches!(core.role(), Role::Leader { .. }) {
                    election.handle_confirmation(sender, nonce);
                }
            }
            (ReadMessage::Election(body), Some(election)) => {
                election.handle(Instant::ZERO, sender, body, &state(core));
            }
            (_, None) => unreachable!("only voters take part in rounds"),
        }
        self.drain(core, effects);
    }

    /// Refuses the waiting reads of a replica that no longer leads.
    pub(crate) fn settle(&mut self, core: &Broadcast) {
        if core.read_floor().is_none() {
            self.waiting.clear();
        }
    }

    /// Whether the replica leads, has decided its predecessors' entries, and has not ended its view. The daemon queues a
    /// read until then. Here the read stays in the network, and can be delivered again.
    fn may_serve(&self, core: &Broadcast, ignores_floor: bool) -> bool {
        let is_settled = core.read_floor().is_some_and(|floor| core.decided() >= floor || ignores_floor);
        let is_over = core.stop_index().is_some_and(|stop| core.decided() > stop);
        is_settled && (!is_over || mutated!(self, ReadAfterStop))
    }

    fn drain(&mut self, core: &Broadcast, effects: &mut Effects) {
        while let Some(output) = self.election.as_mut().and_then(Election::poll_output) {
            match output {
                Output::Send { to, body, .. } => {
                    let message = match self.waiting.last().filter(|_| self.bounds.has(Feature::ReadChecks)) {
                        Some(read) => ReadMessage::Check { ballot: core.promised().n, nonce: read.nonce },
                        None => ReadMessage::Election(body),
                    };
                    self.send(node_of(to), message, effects);
                }
                Output::Confirmed { nonce } => {
                    for read in self.waiting.extract_if(.., |read| read.nonce == nonce) {
                        serve(read.needs, read.sees);
                        effects.events.push("read by round");
                    }
                }
                // A leader uses these only to time its retransmissions and to route clients.
                Output::Observed { .. } | Output::Trust { .. } => {}
                _ => unreachable!("{output:?} needs a timer or a lease"),
            }
        }
    }

    fn send(&self, to: Node, message: ReadMessage, effects: &mut Effects) {
        effects.sent.push(Packet { from: self.node, to, body: Body::Read(message) });
    }
}

/// Checks a read that is answered. Decided logs agree, so comparing their lengths suffices.
fn serve(needs: u64, sees: u64) {
    assert!(sees >= needs, "stale read: it sees {sees} entries, but {needs} were decided before it began");
}

fn state(core: &Broadcast) -> State {
    State {
        promised: core.promised(),
        accepted_round: core.accepted_round(),
        len: core.len(),
        decided: core.decided(),
        leading: matches!(core.role(), Role::Leader { .. }).then_some(core.promised()),
        progressing: true,
        is_disk_slow: false,
        may_lead: false,
        leased_until: None,
        is_lease_foreign: false,
    }
}
