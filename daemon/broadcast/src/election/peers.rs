//! Each peer's latest response. Only one response is kept per `NodeId`, so duplicates never count twice.

use haystack_wire::Instant;
use haystack_wire::ids::{Ballot, LogIndex, NodeId};
use haystack_wire::message::election::HeartbeatAck;

/// A request number, starting at 1. Zero means none.
pub(super) type Seq = u64;

/// Rounds without a response after which a peer gets only one unreliable request per round. Reliable requests would
/// pile up on a dead link.
pub(super) const SILENT_ROUNDS: u8 = 4;

/// Another replica.
#[derive(Debug, Default)]
pub(super) struct Peer {
    pub(super) node: NodeId,
    /// The latest request that the peer answered.
    pub(super) answered: Seq,
    /// The latest request that the peer answered while promised to this leader's ballot.
    pub(super) confirmed: Seq,
    /// The latest request that the peer answered late, and the round in which the response arrived.
    late: (Seq, Seq),
    /// Consecutive rounds without a response.
    pub(super) silent: u8,
    /// The first request sent after the peer was last suspected. Responses to earlier requests do not count when this
    /// replica reports its health.
    pub(super) doubted: Seq,
    /// The promised ballot in the peer's latest response.
    pub(super) promised: Ballot,
    /// The highest ballot known to the peer.
    pub(super) leader: Ballot,
    /// Whether the peer reported being happy.
    pub(super) happy: bool,
    /// Whether the peer reported that its disk keeps it waiting.
    pub(super) is_disk_slow: bool,
    /// The start of the peer's latest lease in this ballot: when its request was first sent.
    pub(super) lease_start: Option<Instant>,
    /// The peer's accepted round, log length and decided index.
    position: (Ballot, LogIndex, LogIndex),
}

impl Peer {
    /// The decided index in the peer's latest response.
    pub(super) const fn decided(&self) -> LogIndex {
        self.position.2
    }

    /// Records a late response to request `seq` that arrived during `round`. Ignores duplicates.
    pub(super) fn take_late(&mut self, seq: Seq, round: Seq) {
        if seq > self.answered.max(self.late.0) {
            self.late = (seq, round);
        }
    }

    /// Whether the peer responded during `round`, even if to an earlier round's request.
    pub(super) fn speaks(&self, round: Seq) -> bool {
        self.answered >= round || self.late.1 == round
    }

    /// Records a response to request `seq`, unless it is stale or a duplicate.
    ///
    /// A retransmitted request can get two different responses. The response with the higher promise is the newer,
    /// since promises only grow. Under the same promise, `happy` stays set until the peer answers a later request.
    pub(super) fn take(&mut self, seq: Seq, ack: &HeartbeatAck) -> bool {
        let position = (ack.accepted_round, ack.len, ack.decided);
        let news = seq > self.answered
            || seq == self.answered
                && ack.promised >= self.promised
                && (ack.promised > self.promised || ack.happy && !self.happy || position > self.position);
        if !news {
            return false;
        }
        let same_promise = seq == self.answered && ack.promised == self.promised;
        self.happy = ack.happy || same_promise && self.happy;
        self.is_disk_slow = ack.is_disk_slow;
        self.answered = seq;
        self.silent = 0;
        self.promised = ack.promised;
        self.leader = ack.leader;
        self.position = position;
        true
    }
}

/// The other replicas of a view.
#[derive(Debug)]
pub(super) struct Peers {
    peers: Vec<Peer>,
    majority: usize,
}

impl Peers {
    /// The replicas without `me`.
    ///
    /// # Panics
    /// If `me` is not exactly once in `replicas`, or another is there twice.
    pub(super) fn new(me: NodeId, replicas: &[NodeId]) -> Self {
        let mut nodes = replicas.to_vec();
        nodes.sort_unstable();
        nodes.dedup();
        assert_eq!(nodes.len(), replicas.len(), "a replica is named twice");
        assert!(nodes.contains(&me), "only a replica takes part in an election");
        let others = replicas.iter().filter(|node| **node != me);
        let peers = others.map(|&node| Peer { node, ..Peer::default() }).collect();
        Self { peers, majority: replicas.len() / 2 + 1 }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Peer> {
        self.peers.iter()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Peer> {
        self.peers.iter_mut()
    }

    pub(super) fn get(&self, node: NodeId) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.node == node)
    }

    pub(super) fn get_mut(&mut self, node: NodeId) -> Option<&mut Peer> {
        self.peers.iter_mut().find(|peer| peer.node == node)
    }

    /// The number of peers that satisfy `test`, plus one for this replica.
    pub(super) fn count(&self, test: impl Fn(&Peer) -> bool) -> usize {
        1 + self.peers.iter().filter(|peer| test(peer)).count()
    }

    /// Whether this replica and the peers that satisfy `test` form a majority.
    pub(super) fn majority(&self, test: impl Fn(&Peer) -> bool) -> bool {
        self.majority_if(true, test)
    }

    /// Like [`Self::majority`], but this replica counts only with `includes_me`.
    pub(super) fn majority_if(&self, includes_me: bool, test: impl Fn(&Peer) -> bool) -> bool {
        self.count(test) - usize::from(!includes_me) >= self.majority
    }
}
