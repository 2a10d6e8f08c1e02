//! Ballot leader election of one group's view, and its read rounds.
//!
//! # What it does
//! Every replica asks all others in rounds, each round under a nonce of its own, and counts the answers once
//! per `NodeId`. From one round's answers it knows whether it is *quorum-connected* (a majority answered,
//! itself counted) and whether it is *happy*:
//!
//! - a leader is happy while a majority is promised to its own ballot, by their answers, and it progresses;
//! - a follower is happy while the leader of the ballot it has promised answers, and says that it is happy.
//!
//! A replica takes over, after some jitter and with a ballot above all it has seen, only if it is quorum-connected and
//! neither it nor any responder was happy for two rounds. In a chain A-B-C where A leads, C therefore sees that B is
//! happy and does not disrupt A. A sole quorum-connected replica can win with an outdated log, since it adopts the best
//! one (rule 2). Neither a Nack nor a peer's higher promise triggers a takeover. This is the ballot leader election of
//! Omni-Paxos (Ng, Haridi, Carbone, EuroSys'23) with these changes:
//!
//! - **One response per replica and nonce.** Otherwise duplicates from one peer could form a majority.
//! - **Success counts immediately, failure at the end of a round.** A response can make a replica happy on arrival. A
//!   new leader is therefore seen to work within three exchanges, which fit into the two rounds that its peers wait.
//! - **Every higher ballot restarts the takeover wait**, so that its candidate has two rounds to succeed.
//! - **Requests are retransmitted within a round**, with the same nonce, to recently responsive replicas. At 5 % loss,
//!   about one exchange in ten thousand fails.
//! - **A local stall is not blamed on peers.** A failed round that ends over half a period late is ignored, but not
//!   twice in a row. A replica whose round is overdue does not report itself happy.
//! - **A healthy leader regains a stranded replica**, one that promised the higher ballot of a failed candidate. After
//!   two rounds the leader raises its own ballot instead of being deposed.
//! - **A leader that is not happy for two rounds steps down** only if it knows a higher ballot or has lost its
//!   quorum. A stuck leader stays, unhappy, until others see that and take over.
//!
//! # Bootstrap
//! While nobody has ever led, requests and answers carry each replica's claim as a ballot with n = 0. The highest
//! claim (the highest priority) leads as soon as all replicas have answered, or after the usual two rounds;
//! a replica that knows of a higher claim waits two rounds more.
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
//! heartbeats, ten per second, cover the gaps: if one is missed, [`Election::doubt`] resumes normal rounds and stops
//! vouching for that peer, so failover is no slower. A local problem also ends quiescence, as does a request flagged
//! with a failed round.
//!
//! # Reads
//! A read round sends a request with a new nonce. It is confirmed once a majority, still promised to the leader's
//! ballot, has answered that nonce *or a later one*, since those responses were sent after the read arrived. Counting
//! an earlier nonce would allow stale reads. A nonce is a counter with a random start, plus two flag bits. The lowest
//! requests a reliable response, so that one lost datagram does not delay reads until the next round.
//!
//! # Leases
//! With [`Config::lease`], the leader's heartbeats request a lease, during which the follower promises no other
//! candidate. With leases from a majority, itself included, no other leader can decide, so reads need no round. This is
//! safe because:
//!
//! - the leader counts from when it first sent the request, the follower from after it has read it;
//! - the leader counts on three quarters of the time only: clocks may run a third apart. That is far more than
//!   crystals differ (0.01 %) and than a clock is slewed (8.3 % by chrony at most);
//! - both clocks count the time that a machine is suspended (not that for which its host freezes it: see `read_lease` in
//!   `haystackd.toml`);
//! - a leader releases all leases before a transfer, and requests no more in that ballot;
//! - a replica that is about to take over, or knows a higher ballot, grants no more leases, so a stuck leader can be
//!   replaced. A takeover waits for the granted lease to expire.
//!
//! # Cost
//! An idle round is two messages sent and two handled per other replica, without any allocation: answers live in
//! one small record per replica, and all of it takes about a microsecond. Deadlines change only when time passes
//! or a takeover is scheduled, not with every answer.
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

use haystack_wire::Instant;
use haystack_wire::ids::{Ballot, LogIndex, NodeId};
use haystack_wire::message::election::HeartbeatBody;
use haystack_wire::rng::Rng;
use haystack_wire::time::{Duration, earliest};

use crate::mutation::Mutations;
use lease::Lease;
use peers::{Peers, SILENT_ROUNDS, Seq};
use reads::Reads;
use rounds::RttCheck;
pub use stats::Stats;

/// Rounds without a happy answer before a takeover, and of unhappiness before a leader steps down.
const PATIENCE: u8 = 2;
/// Rounds that a replica waits at bootstrap when it knows of one with a higher priority.
const BOOTSTRAP_PATIENCE: u8 = 4;
/// Round trips per period: enough for a request and two retransmissions.
const ROUND_TRIPS: u32 = 4;
/// Steps per period. Retransmissions are one step apart, and a period is lengthened in whole steps.
const QUARTERS: u32 = 4;
/// Maximum period, equal to the longest delay that the failure detector assumes.
const PERIOD_LIMIT: Duration = Duration::from_secs(10);
/// A period lengthened by late responses is halved after this many fast rounds, counted in configured round lengths.
const QUICK_ROUNDS: u16 = 64;
/// Interval between checks of whether a lengthened round can end early.
const RTT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of unhappy rounds with extra requests, to find a new leader quickly. Longer outages do not justify the
/// traffic.
const HURRY_ROUNDS: u8 = 8;
/// The highest ballot number accepted from peers. Takeovers cannot reach it, and accepting more would risk overflow.
const N_LIMIT: u64 = 1 << 62;
/// Nonce flags: the request needs a reliable response; the sender's last round failed.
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
    /// Preference for leading: the highest leads first at bootstrap, and wins among ballots of one round.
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
    /// Whether the leader's proposals get decided. Also true while it is idle or adopting a log, since a successor
    /// would have as much to adopt; the broadcast aborts stalled adoptions. Ignored for followers.
    pub progressing: bool,
    /// Whether the replica is eligible to take over.
    pub may_lead: bool,
    /// Until when a lease, granted or presumed, prevents this replica from campaigning.
    pub lent: Option<Instant>,
}

impl State {
    /// The ballot in which this replica leads, unless it has since promised another.
    fn leads(&self) -> Option<Ballot> {
        self.leading.filter(|ballot| *ballot == self.promised)
    }
}

/// A peer's log state, from its heartbeat response. Never counts as an acknowledgement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observed {
    /// The highest ballot that the peer has promised.
    pub promised: Ballot,
    /// The ballot in which the peer last accepted entries.
    pub accepted_round: Ballot,
    /// The peer's log length.
    pub len: LogIndex,
    /// The peer's decided index.
    pub decided: LogIndex,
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
    /// Slowest round trip of the fastest majority.
    rtt: Duration,
    /// The minimum period learned from late responses, and the number of fast rounds since.
    learned: (Duration, u16),
    /// The highest ballot known, this replica's own claim with n = 0 included.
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
    void: bool,
    /// Consecutive rounds in which all replicas were happy.
    content: u8,
    /// Whether the replica is quiescent: no round is open, and the next starts at `closes`.
    rests: bool,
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
    /// The inputs of the last [`Self::look`], cached to skip repeated calls. Any other call clears them.
    looked: Option<(Ballot, Option<Ballot>, bool, bool)>,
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
        let claim = Ballot { n: 0, priority: config.priority, node: config.me };
        Self {
            outputs: VecDeque::with_capacity(2 * config.replicas.len() + 8),
            peers,
            reads: Reads::default(),
            lease: Lease::default(),
            stats: Stats::default(),
            rtt: Duration::ZERO,
            learned: (Duration::ZERO, 0),
            highest: claim,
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
            void: false,
            content: 0,
            rests: false,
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
            self.takeover = state.lent;
            if state.lent.is_none()
                && self.may_take_over(state)
                && !self.happy(self.fresh, state)
                && !self.hears_happy(self.fresh)
            {
                self.lead(now, state);
            }
        }
        if self.closes <= now {
            if self.round > 0 && !self.rests {
                self.judge(now, state);
            }
            // A takeover in `judge` has already started the next round.
            if self.closes <= now && !self.try_quiesce(now) {
                self.open_round(now, state);
            }
            self.found(now, state);
        } else if !self.shorten_round(now, state) && self.repeat.is_some_and(|at| at <= now) {
            if self.rests { self.retry_reads(now, state) } else { self.repeat_questions(now, state) }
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
        self.note(now, state);
        self.asked += 1;
        self.note_asked(now);
        let nonce = self.nonce(self.asked, URGENT);
        if state.leads().is_none() {
            self.stats.reads_abandoned += 1;
            return nonce;
        }
        self.stats.reads_abandoned += self.reads.open(self.asked);
        // Even a reliable request is lost if its link is replaced.
        self.repeat.get_or_insert(now + if self.rests { self.period } else { self.period / QUARTERS });
        let ask = self.question(nonce, state);
        for peer in self.peers.iter().filter(|peer| peer.silent < SILENT_ROUNDS) {
            self.outputs.push_back(Output::Send { to: peer.node, body: ask, urgent: true });
        }
        self.confirm_reads();
        nonce
    }

    /// Takes over at once, as the leader designated by the previous view.
    pub fn claim(&mut self, now: Instant, state: &State) {
        self.note(now, state);
        if state.may_lead && state.lent.is_none() && state.leads().is_none() {
            self.lead(now, state);
        }
        self.tell_trust(state);
    }

    /// Transfers leadership to `to`, which should be responsive ([`Election::answers`]). May be retried with another
    /// replica. Always releases this ballot's leases.
    pub fn hand_over(&mut self, now: Instant, state: &State, to: NodeId) {
        self.note(now, state);
        if let (Some(ballot), Some(_)) = (state.leads(), self.peers.get(to)) {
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

    /// The longest wait from noticing a missing leader to a takeover: two periods plus the maximum jitter.
    pub fn election_timeout(&self) -> Duration {
        self.period * u32::from(PATIENCE) + self.jitter()
    }

    /// The next action for the caller.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// The highest decided index that any peer has reported.
    pub fn decided_anywhere(&self) -> LogIndex {
        self.peers.iter().map(|peer| peer.decided()).max().unwrap_or_default()
    }

    /// The election's counters.
    pub fn stats(&self) -> &Stats {
        &self.stats
    }
}
