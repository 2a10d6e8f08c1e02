//! Ballot leader election of one group's view, and its read rounds.
//!
//! # What it does
//! In each round, every replica sends a heartbeat request with a new nonce to all others, and counts one answer per
//! `NodeId`. One round's answers tell the replica whether it is *quorum-connected* (a majority answered, counting
//! itself) and whether it is *happy* (it has a working leader):
//!
//! - a leader is happy while the answers show that a majority has promised its ballot, and it either makes progress or
//!   only waits for [slow disks](#slow-disks);
//! - a follower is happy while the leader of its promised ballot answers and reports being happy.
//!
//! A replica takes over only if it is quorum-connected and neither it nor any responder was happy for two rounds. It
//! waits for a random jitter, then uses a ballot above all that it has seen. In a chain A-B-C where A leads, C
//! therefore sees that B is happy and does not disrupt A. A sole quorum-connected replica can win with an outdated log,
//! since it adopts the most recent log of a majority (rule 2). Neither a Nack nor a peer's higher promise triggers a
//! takeover. This is the ballot leader election of Omni-Paxos (Ng, Haridi, Carbone, EuroSys'23) with these changes:
//!
//! - **One response per replica and nonce.** Otherwise duplicates from one peer could form a majority.
//! - **Success counts immediately, failure at the end of a round.** A response can make a replica happy on arrival. A
//!   new leader is therefore seen to work within three exchanges, which fit into the two rounds that its peers wait.
//! - **Every higher ballot restarts the takeover wait**, so that its candidate has two rounds to succeed.
//! - **Requests are retransmitted within a round**, with the same nonce, to recently responsive replicas. At 5 % loss,
//!   about one exchange in ten thousand fails.
//! - **A local stall is not blamed on peers.** A failed round that ends over half a period late is ignored, but not
//!   twice in a row. A replica whose round is overdue does not report itself happy.
//! - **A healthy leader regains a stranded replica.** A replica is stranded if it promised the higher ballot of a
//!   failed candidate. After two rounds the leader raises its own ballot instead of being deposed. It also does so if that
//!   ballot is only known, as when its candidate crashed before it had promised anything.
//! - **A leader that is not happy for two rounds steps down** only if it knows a higher ballot or has lost its quorum.
//!   A stalled leader keeps its role and reports being unhappy until another replica takes over.
//!
//! # Slow disks
//! A leader serves reads without any disk, whereas a new one first needs a majority's promises on disk. So each answer
//! says whether its sender's disk is slow. Unless a majority is prompt, no other replica could do better: the leader stays
//! happy, and does not hand over. A replica whose own disk is slow lets the others campaign first.
//!
//! # Bootstrap
//! Until the view has had a leader, each replica advertises its priority in requests and answers, as a ballot numbered
//! zero. The replica with the highest priority leads as soon as all replicas have answered, or after the usual two
//! rounds. A replica that knows of a higher priority waits two more rounds.
//!
//! # Timing
//! The period is the configured round length or four round trips to a majority, whichever is longer, which allows two
//! retransmissions per round. If a majority responds too late, the round is ignored and the period doubles. A
//! lengthened round restarts once latency drops, so that past congestion does not delay failover.
//!
//! An *election timeout* is two periods plus the maximum jitter of half a period. Rounds end on multiples of the
//! period, so the heartbeats of a node's groups share datagrams. In simulations with a 100 ms period, replacing a dead
//! leader takes 0.36 s (median) and at most 0.6 s.
//!
//! # Quiescence
//! After three rounds in which all replicas were happy with one leader, a replica runs only one round per second. Node
//! heartbeats, ten per second, detect failures in between. If a peer misses a node heartbeat, [`Election::doubt`]
//! resumes normal rounds, and the replica stops reporting itself happy on the basis of that peer's earlier answers.
//! Failover is therefore no slower. Quiescence also ends on a local problem, or on a request from a peer whose last
//! round failed.
//!
//! # Reads
//! A read round sends a request with a new nonce. The round is confirmed once a majority, still promised to the
//! leader's ballot, has answered that nonce *or a later one*, since those responses were sent after the read arrived.
//! Counting an earlier nonce would allow stale reads. A nonce is a counter with a random start, plus two flag bits. The
//! lowest bit asks for a reliable response, so that one lost datagram does not delay reads until the next round.
//! The node usually shortens such a request to a [leader check](haystack_wire::message::election::LeaderCheck), which
//! peers confirm without involving their election.
//!
//! # Leases
//! With [`Config::lease`], the leader's heartbeats request a lease, during which the follower promises no other
//! candidate's ballot. While the leader holds leases from a majority, counting itself, no other leader can decide, so
//! reads need no round. This is safe because:
//!
//! - the leader's timer starts when it first sends the request, and the follower's only after receiving it;
//! - the leader relies on only three quarters of the lease, so clock rates may differ by a third. That far exceeds
//!   crystal drift (0.01 %) and clock slewing (at most 8.3 % with chrony);
//! - both clocks keep running while a machine is suspended, though not while a hypervisor freezes it (see `read_lease`
//!   in `haystackd.toml`);
//! - a leader releases all leases before a transfer, and requests no more in that ballot;
//! - a replica that is about to take over, or knows a higher ballot, grants no more leases, so a stuck leader can be
//!   replaced. A takeover waits for the granted lease to expire.
//!
//! # Cost
//! In an idle round, a replica sends two messages and handles two per peer. This takes about a microsecond and
//! allocates nothing, since answers are stored in one small record per peer. Deadlines change only when time passes or
//! a takeover is scheduled, not with every answer.
//!
//! Log safety does not depend on this module: the broadcast tolerates concurrent leaders in different ballots.

mod lease;
mod peers;
mod quiescence;
mod reads;
mod rounds;
mod stats;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use haystack_instrument::mutation::Mutations;
use haystack_wire::Instant;
use haystack_wire::ids::{Ballot, LogIndex, NodeId};
use haystack_wire::message::election::HeartbeatBody;
use haystack_wire::queue::Queue as _;
use haystack_wire::rng::Rng;
use haystack_wire::time::{Duration, earliest};

pub use crate::observed::Observed;
use lease::Lease;
use peers::{Peer, Peers, SILENT_ROUNDS, Seq};
use reads::Reads;
use rounds::RttCheck;
pub use stats::Stats;

/// The number of rounds without a happy replica before a takeover. Also the number of unhappy rounds before a leader
/// steps down.
const TIMEOUT_ROUNDS: u8 = 2;
/// The number of rounds that a replica waits if another should go first: one with a higher priority at bootstrap, or one
/// with a faster disk.
const DEFERRING_ROUNDS: u8 = 4;
/// Round trips per period: enough for a request and two retransmissions.
const ROUND_TRIPS: u32 = 4;
/// Steps per period. Retransmissions are one step apart, and a period is lengthened in whole steps.
const QUARTERS: u32 = 4;
/// Maximum period, equal to the longest delay that the failure detector assumes.
const PERIOD_LIMIT: Duration = Duration::from_secs(10);
/// A period that late responses have lengthened is halved once responses have been fast for this many times the
/// configured round length.
const QUICK_ROUNDS: u16 = 64;
/// Interval between checks of whether a lengthened round can end early.
const RTT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// An unhappy replica sends extra requests for this many rounds, to find a new leader quickly. Longer outages do not
/// justify the traffic.
const HURRY_ROUNDS: u8 = 8;
/// The highest ballot number accepted from peers. Normal takeovers never get this high, and larger numbers would risk
/// overflow.
const N_LIMIT: u64 = 1 << 62;
/// The nonce flags. `URGENT` asks for a reliable response. `WORRIED` means that the sender's last round failed.
const URGENT: u64 = 0b01;
const WORRIED: u64 = 0b10;
const NONCE_BITS: u32 = 2;
/// Mask for a nonce's counter, without the flags.
const NONCE_MASK: u64 = u64::MAX >> NONCE_BITS;

/// Election settings for one view.
#[derive(Clone, Debug)]
pub struct Config {
    /// This replica.
    pub me: NodeId,
    /// The replicas of the view, this one included.
    pub replicas: Vec<NodeId>,
    /// Leader preference. The replica with the highest priority leads first at bootstrap, and priority breaks ties
    /// between ballots with the same number.
    pub priority: u32,
    /// Shortest period of rounds; 100 ms by default in the node's configuration.
    pub round: Duration,
    /// The lease that a leader requests, in whole milliseconds up to
    /// [`LEASE_MAX`](haystack_wire::message::election::LEASE_MAX). Zero disables leases.
    pub lease: Duration,
    /// Deliberate bugs. Empty outside tests.
    pub mutations: Mutations,
}

/// The replica's state at the moment of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct State {
    /// The highest ballot promised.
    pub promised: Ballot,
    /// The ballot in which the replica last accepted entries.
    pub accepted_round: Ballot,
    /// The log length.
    pub len: LogIndex,
    /// The decided index.
    pub decided: LogIndex,
    /// The replica's ballot, if it is a candidate or the leader.
    pub leading: Option<Ballot>,
    /// Whether the leader's proposals get decided. Also true while the leader is idle, or is adopting a log that any
    /// successor would have to adopt too. The broadcast layer aborts stalled adoptions. Ignored for followers.
    pub progressing: bool,
    /// Whether the replica's disk keeps it waiting.
    pub is_disk_slow: bool,
    /// Whether the replica is eligible to take over.
    pub may_lead: bool,
    /// Until when this replica must not campaign, because it has granted a lease or may have granted one before a
    /// restart.
    pub leased_until: Option<Instant>,
    /// Whether the leader cannot release that lease, as after a restart, when its holder is unknown.
    pub is_lease_foreign: bool,
}

/// The fields of a [`State`] that decide whether a replica is healthy.
type Health = (Ballot, Option<Ballot>, bool, bool, bool);

impl State {
    const fn health(&self) -> Health {
        (self.promised, self.leading, self.progressing, self.is_disk_slow, self.may_lead)
    }

    /// The ballot in which this replica leads, unless it has since promised another.
    fn leads(&self) -> Option<Ballot> {
        self.leading.filter(|ballot| *ballot == self.promised)
    }
}

/// Actions that the caller must perform in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Output {
    /// Send a heartbeat message.
    Send {
        /// The receiver.
        to: NodeId,
        /// The body.
        body: HeartbeatBody,
        /// Whether to send reliably instead of as a fair-loss datagram. Both use traffic class 0.
        urgent: bool,
    },
    /// Take over with this ballot, which is above all that this replica has seen.
    Lead {
        /// The ballot.
        ballot: Ballot,
    },
    /// Grant the leader a lease, starting at the end of this loop iteration.
    GrantLease {
        /// The leader.
        to: NodeId,
        /// The lease duration.
        length: Duration,
    },
    /// The leader of this ballot has released its lease.
    LeaseReleased {
        /// The ballot.
        ballot: Ballot,
    },
    /// Stop leading.
    StepDown,
    /// The read round of this nonce is confirmed, and with it every read round begun before it.
    Confirmed {
        /// The nonce returned by [`Election::read_round`].
        nonce: u64,
    },
    /// Another replica answered.
    Observed {
        /// The responder.
        from: NodeId,
        /// Its log state.
        seen: Observed,
    },
    /// The trusted leader changed.
    Trust {
        /// The ballot of the leader that this replica considers healthy, if any.
        leader: Option<Ballot>,
    },
}

/// The election of one replica in one view. See the module's documentation.
///
/// After every call the outputs must be taken by [`Election::poll_output`] until there are none; a call produces at
/// most one message per other replica and a handful of other outputs, and up to 1,024 confirmations.
#[derive(Debug)]
pub struct Election {
    config: Config,
    rng: Box<Rng>,
    peers: Peers,
    reads: Reads,
    lease: Lease,
    outputs: VecDeque<Output>,
    stats: Stats,
    /// The round-trip time within which a majority responds.
    rtt: Duration,
    /// The minimum period learned from late responses, and the number of fast rounds since.
    learned: (Duration, u16),
    /// The highest known ballot. Initially this replica's own ballot with n = 0, which advertises its priority.
    highest: Ballot,
    /// The first request sent after `highest` last rose.
    rise: Seq,
    /// Random start of the nonces.
    base: u64,
    /// The number of the latest request.
    asked: Seq,
    /// The request that started the current round; 0 before the first round.
    round: Seq,
    /// The request that started the last evaluated round. Responses to older requests are stale.
    fresh: Seq,
    /// The current round's period.
    period: Duration,
    /// When the current round began.
    opened: Instant,
    /// When the current round had responses from a majority.
    reached: Option<Instant>,
    /// When the current round ends and is evaluated.
    closes: Instant,
    /// When to retransmit unanswered requests.
    repeat: Option<Instant>,
    /// The next check of whether this round can end early.
    rtt_check: Option<RttCheck>,
    /// The time of the scheduled takeover, which may still be cancelled.
    takeover: Option<Instant>,
    /// Whether the last round was ignored, because it ended late or was too short for a majority to respond.
    was_round_ignored: bool,
    /// Consecutive rounds in which all replicas were happy.
    content: u8,
    /// Whether the replica is quiescent: no round is open, and the next starts at `closes`.
    is_quiescent: bool,
    /// Whether a majority answered the last evaluated round.
    quorum_connected: bool,
    /// Consecutive rounds in which this replica was unhappy.
    unhappy: u8,
    /// Consecutive rounds without any happy replica, since `highest` last rose.
    leaderless: u8,
    /// Consecutive rounds in which this happy leader needed a new ballot, because a peer had promised a higher one or
    /// the leader had released its leases.
    stranded: u8,
    /// The ballot that this replica led in at the last call.
    leading: Option<Ballot>,
    /// The leader last reported by `Output::Trust`.
    trusted: Option<Ballot>,
    /// The inputs of the last [`Self::look`], cached to skip repeated calls. Every method that can change this
    /// replica's health clears the cache.
    looked: Option<Health>,
}

impl Election {
    /// A replica's election at the start of a view. The first round begins at the first
    /// [`Election::handle_timeout`], which is due at once.
    ///
    /// # Panics
    /// If the replica itself is not among the replicas, one is named twice, or the round is 0.
    pub fn new(config: Config, now: Instant, mut rng: Rng) -> Self {
        assert!(config.round > Duration::ZERO, "the round length must be positive");
        let peers = Peers::new(config.me, &config.replicas);
        let advertised = Ballot { n: 0, priority: config.priority, node: config.me };
        Self {
            outputs: VecDeque::with_capacity(2 * config.replicas.len() + 8),
            peers,
            reads: Reads::default(),
            lease: Lease::default(),
            stats: Stats::default(),
            rtt: Duration::ZERO,
            learned: (Duration::ZERO, 0),
            highest: advertised,
            rise: 1,
            base: rng.u64() & NONCE_MASK,
            rng: Box::new(rng),
            asked: 0,
            round: 0,
            fresh: 1,
            period: config.round,
            opened: now,
            reached: None,
            closes: now,
            repeat: None,
            rtt_check: None,
            takeover: None,
            was_round_ignored: false,
            content: 0,
            is_quiescent: false,
            quorum_connected: false,
            unhappy: 0,
            leaderless: 0,
            stranded: 0,
            leading: None,
            trusted: None,
            looked: None,
            config,
        }
    }

    /// Handles a heartbeat message from a peer.
    pub fn handle(&mut self, now: Instant, from: NodeId, body: HeartbeatBody, state: &State) {
        self.note(now, state);
        if self.peers.get(from).is_none() {
            self.stats.drop_not_replica += 1;
            return;
        }
        match body {
            HeartbeatBody::Ask(ask) => self.answer(now, from, &ask, state),
            HeartbeatBody::Answer(ack) => self.take_answer(now, from, &ack, state),
            HeartbeatBody::HandOver { ballot } => self.take_hand_over(now, from, ballot, state),
            HeartbeatBody::ReleaseLease { ballot } => self.take_back(from, ballot),
        }
        self.tell_trust(state);
    }

    /// Runs the expired timers. Calls before [`Election::poll_timeout`] do nothing.
    pub fn handle_timeout(&mut self, now: Instant, state: &State) {
        self.note(now, state);
        if self.takeover.is_some_and(|at| at <= now) {
            // A lease starts when its grant is sent, so it may outlast the scheduled takeover.
            self.takeover = state.leased_until;
            // Check again: a leader may have appeared during the jitter, and a new ballot would depose it.
            if state.leased_until.is_none()
                && self.may_take_over(state)
                && !self.happy(self.fresh, state)
                && !self.hears_happy(self.fresh)
            {
                self.lead(now, state);
            }
        }
        if self.closes <= now {
            if self.round > 0 && !self.is_quiescent {
                self.judge(now, state);
            }
            // A takeover in `judge` has already started the next round.
            if self.closes <= now && !self.try_quiesce(now) {
                self.open_round(now, state);
            }
            self.found(now, state);
        } else if !self.shorten_round(now, state) && self.repeat.is_some_and(|at| at <= now) {
            if self.is_quiescent { self.retry_reads(now, state) } else { self.repeat_questions(now, state) }
        }
        self.tell_trust(state);
    }

    /// When [`Election::handle_timeout`] is due. Changes only within calls, but not with every answer.
    pub fn poll_timeout(&self) -> Option<Instant> {
        earliest([
            Some(self.closes),
            self.repeat,
            self.rtt_check.map(|rtt_check| rtt_check.at),
            self.takeover,
        ])
    }

    /// Starts a read round and returns its new nonce. [`Output::Confirmed`] follows once a majority confirms this
    /// replica as leader, unless leadership changes first.
    pub fn read_round(&mut self, now: Instant, state: &State) -> u64 {
        if self.looked != Some(state.health()) {
            self.note(now, state);
        }
        // A new number, so that only answers sent after this call can confirm the round.
        self.asked += 1;
        self.note_asked(now);
        let nonce = self.nonce(self.asked, URGENT);
        if state.leads().is_none() {
            // No round is opened, so this nonce is never confirmed.
            self.stats.reads_abandoned += 1;
            return nonce;
        }
        self.stats.reads_abandoned += self.reads.open(self.asked);
        // Arm the retransmission timer: even a reliable request is lost if its link is replaced.
        self.repeat.get_or_insert_with(|| {
            now + if self.is_quiescent { self.period } else { self.period / QUARTERS }
        });
        let ask = self.question(nonce, state);
        for peer in self.peers.iter().filter(|peer| peer.silent < SILENT_ROUNDS) {
            self.outputs.push_back(Output::Send { to: peer.node, body: ask, urgent: true });
        }
        // A sole voter is its own majority, and gets no answer that would trigger this.
        self.confirm_reads();
        nonce
    }

    /// Takes over at once, as the leader designated by the previous view.
    pub fn lead_as_successor(&mut self, now: Instant, state: &State) {
        self.note(now, state);
        // Skipping the wait is safe, since the broadcast tolerates competing candidates. A lease must still be honored.
        if state.may_lead && state.leased_until.is_none() && state.leads().is_none() {
            self.lead(now, state);
        }
        self.tell_trust(state);
    }

    /// Transfers leadership to `to`, which should be responsive ([`Election::answers`]). May be retried with another
    /// replica. Always releases this ballot's leases.
    pub fn hand_over(&mut self, now: Instant, state: &State, to: NodeId) {
        self.note(now, state);
        if let (Some(ballot), Some(_)) = (state.leads(), self.peers.get(to)) {
            // The leader stops relying on its leases before any follower is freed from one.
            self.release_leases(ballot, to);
            self.outputs.push_back(Output::Send {
                to,
                body: HeartbeatBody::HandOver { ballot },
                urgent: true,
            });
        }
    }

    /// Sets the round-trip time to the fastest majority. The period adapts from the next round on.
    pub fn set_rtt(&mut self, slowest_majority_rtt: Duration) {
        self.rtt = slowest_majority_rtt;
    }

    /// The ballot of the leader that this replica considers healthy, which may be itself.
    pub fn leader(&self) -> Option<Ballot> {
        self.trusted
    }

    /// The number of replicas that answered the last round, including this one.
    pub fn live(&self) -> usize {
        self.peers.count(|peer| peer.answered >= self.fresh)
    }

    /// Whether a round has completed, so that peer liveness is known.
    pub fn has_completed_round(&self) -> bool {
        self.quorum_connected || self.stats.rounds > 2
    }

    /// Whether `node` answered the last round. True for this replica itself.
    pub fn answers(&self, node: NodeId) -> bool {
        node == self.config.me || self.peers.get(node).is_some_and(|peer| peer.answered >= self.fresh)
    }

    /// Whether slow disks are known to keep `node` from being elected. Only `node` can tell whether it reaches the replicas
    /// that this one does not, and it checks that before it takes over.
    pub fn is_held_up_by_disks(&self, node: NodeId, state: &State) -> bool {
        let is_slow = |peer: &Peer| peer.answered >= self.fresh && peer.is_disk_slow;
        self.peers.get(node).is_some_and(is_slow)
            || !self.peers.majority_if(!state.is_disk_slow, |peer| !is_slow(peer))
    }

    /// The longest wait from noticing a missing leader to a takeover: two periods plus the maximum jitter.
    pub fn election_timeout(&self) -> Duration {
        self.period * u32::from(TIMEOUT_ROUNDS) + self.jitter()
    }

    /// Whether [`Self::poll_output`] has an action.
    pub fn has_output(&self) -> bool {
        !self.outputs.is_empty()
    }

    /// The next action for the caller.
    #[inline]
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_or_rewind()
    }

    /// The highest decided index that any peer has reported.
    pub fn decided_anywhere(&self) -> LogIndex {
        self.peers.iter().map(|peer| peer.decided()).max().unwrap_or_default()
    }

    /// The decided index that each peer has last reported.
    pub fn decided_by_peers(&self) -> impl Iterator<Item = (NodeId, LogIndex)> {
        self.peers.iter().filter(|peer| peer.answered > 0).map(|peer| (peer.node, peer.decided()))
    }

    /// The election's counters.
    pub fn stats(&self) -> &Stats {
        &self.stats
    }
}
