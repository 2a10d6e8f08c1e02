//! Chooses the daemon that Sentinel ports name as the primary (daemon/resp/src/connections/gateway/failover.rs).
//!
//! Every daemon serves every key, so a stale or divided choice is safe, and it needs no consensus. Only the coordinator
//! chooses, so two nodes that cannot hear each other do not keep deposing each other.
//!
//! A daemon is *shunned* while another one serves with a better [`Acceptance`] among clients. It is then neither
//! chosen nor offered to clients, whatever its health and its zone. The best daemon that serves is never shunned.

use std::cmp::Reverse;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::NodeId;
use haystack_wire::message::gateways::{Failover, GatewayReport, PrimaryChoice};
use haystack_wire::message::roles::Suitability;
use haystack_wire::sorted::{SortedMap, SortedSet};

use crate::terms::Acceptance;

/// A daemon that has been silent for this long is not named.
const SILENT_AFTER: Duration = Duration::from_millis(700);
/// The grace period of a primary whose report is missing.
const DEFAULT_GRACE: Duration = Duration::from_secs(3);
/// How long the first choice waits for further daemons to serve.
const FIRST_TIMEOUT: Duration = Duration::from_millis(500);
/// How much longer a node waits for the coordinator, before it names a substitute.
const COORDINATOR_TIMEOUT: Duration = Duration::from_millis(1200);
/// How long an impaired primary waits before it resigns. Its leaderships move first, so that its clients can follow them.
const RESIGNATION_DELAY: Duration = Duration::from_secs(1);
/// How long a healthy primary waits before it resigns for a better placed daemon. That closes connections, so it must not
/// follow a daemon that keeps restarting.
const RELOCATION_DELAY: Duration = Duration::from_secs(5);
/// How much longer than its grace period a primary waits for a successor. It then serves again, and keeps its clients
/// for the pause.
const RESIGNATION_TIMEOUT: Duration = Duration::from_secs(2);
const RESIGNATION_PAUSE: Duration = Duration::from_secs(60);
/// How long a former primary still refuses clients, in case their Sentinel has not heard of the successor yet.
const RESIGNATION_LINGER: Duration = Duration::from_millis(500);

/// One node's view of the choice of the primary.
#[derive(Debug, Default)]
pub struct Primary {
    me: NodeId,
    /// This node's report to its peers.
    pub own: GatewayReport,
    /// The latest report of each linked peer.
    peers: SortedMap<NodeId, GatewayReport>,
    /// When to replace the chosen daemon, unless it serves again by then.
    replace_at: Option<Instant>,
    /// The daemon to name. `None` while one is being chosen.
    pub named: Option<NodeId>,
    /// Whether the Redis port works. It is reported as serving unless this node is resigning.
    pub is_offered: bool,
    /// Whether this node has no replica of any partition, so that no leader can come to it.
    pub lacks_replicas: bool,
    /// Whether another daemon serves, and is not to be avoided.
    has_successor: bool,
    shunned: SortedSet<NodeId>,
    /// When this node resigns, if it is still the primary by then, and another daemon is still better.
    resign_at: Option<Instant>,
    resigning_until: Option<Instant>,
}

impl Primary {
    /// The state of the node `me` before any report.
    pub fn new(me: NodeId) -> Self {
        Self { me, ..Self::default() }
    }

    /// Whether another daemon could take this one's clients.
    pub const fn has_successor(&self) -> bool {
        self.has_successor
    }

    /// Whether clients are kept away from this node or a peer, because of its certificate, users or use of TLS.
    pub fn shuns(&self, node: NodeId) -> bool {
        self.shunned.contains(&node)
    }

    /// Whether the Redis port must close its connections and refuse new ones. Most libraries ask for the primary only
    /// after a close, and some resend running commands when it changes. So the change waits for the port to drain.
    pub const fn is_resigning(&self) -> bool {
        self.resigning_until.is_some()
    }

    /// Gives up being the primary, if another daemon can take over.
    pub fn resign(&mut self, now: Instant) -> Failover {
        if self.named != Some(self.me) || !self.is_chosen() || self.is_resigning() {
            return Failover::InProgress;
        }
        if !self.has_successor {
            return Failover::NoSuccessor;
        }
        let grace = Duration::from_millis(self.own.grace_ms.into());
        self.resigning_until = Some(now + grace + RESIGNATION_TIMEOUT);
        self.resign_at = Some(now + RESIGNATION_PAUSE);
        Failover::Started
    }

    fn is_chosen(&self) -> bool {
        self.own.choice.is_some_and(|choice| choice.node == self.me)
    }

    /// `delay` is set if another daemon should be the primary.
    fn review_resignation(&mut self, now: Instant, delay: Option<Duration>) {
        if !self.is_chosen() {
            self.resigning_until = self.resigning_until.map(|until| until.min(now + RESIGNATION_LINGER));
        }
        self.resigning_until.take_if(|until| *until <= now);
        self.resign_at =
            delay.filter(|_| self.is_chosen()).map(|delay| self.resign_at.unwrap_or(now + delay));
        if self.resign_at.is_some_and(|at| at <= now) {
            self.resign(now);
        }
        self.own.is_serving = self.is_offered && !self.is_resigning();
    }

    /// Whether no daemon is known to have served Redis clients.
    pub fn is_unused(&self) -> bool {
        self.own == GatewayReport::default() && self.peers.is_empty() && self.named.is_none()
    }

    /// Records a peer's report, and adopts its choice if that is later.
    pub fn handle_report(&mut self, from: NodeId, report: GatewayReport) {
        self.peers.insert(from, report);
        if report.choice > self.own.choice {
            self.own.choice = report.choice;
            self.replace_at = None;
        }
    }

    /// The peers that have stopped serving, or are shunned. One that has never served reports no grace period.
    pub fn withdrawn(&self) -> impl Iterator<Item = NodeId> {
        let has_stopped = |report: &GatewayReport| !report.is_serving && report.grace_ms > 0;
        self.peers
            .iter()
            .filter(move |(node, it)| has_stopped(it) || self.shuns(**node))
            .map(|(node, _)| *node)
    }

    /// Drops a peer's report.
    pub fn forget(&mut self, node: NodeId) {
        self.peers.remove(&node);
    }

    /// Updates the choice and the named daemon. `silence` is `None` for a live node to which this one needs no link.
    pub fn review(
        &mut self,
        now: Instant,
        is_coordinator: bool,
        silence: impl Fn(NodeId) -> Option<Duration>,
        suitability: impl Fn(NodeId) -> Suitability,
        acceptance: impl Fn(NodeId) -> Acceptance,
    ) {
        let me = self.me;
        let silence = |node| if node == me { Some(Duration::ZERO) } else { silence(node) };
        let is_heard = |node| silence(node).is_some_and(|it| it < SILENT_AFTER);
        let own = suitability(me);
        let serving = || self.peers.iter().filter(|(node, it)| it.is_serving && is_heard(**node));
        let best =
            serving().map(|(node, _)| *node).chain(self.is_offered.then_some(me)).map(&acceptance).min();
        let is_shunned = |node| best.is_some_and(|best| acceptance(node) > best);
        self.shunned = self.peers.keys().copied().chain([me]).filter(|node| is_shunned(*node)).collect();
        let successors = || serving().filter(|(node, _)| !is_shunned(**node));
        let is_better = |(node, it): (&NodeId, &GatewayReport)| {
            let other = suitability(*node);
            is_shunned(me)
                || own.yields_to(other)
                || self.lacks_replicas && it.partitions > 0 && other <= own && !other.fitness.is_avoided()
        };
        let delay = if own.fitness.is_avoided() { RESIGNATION_DELAY } else { RELOCATION_DELAY };
        let delay = successors().any(is_better).then_some(delay);
        self.has_successor =
            successors().any(|(node, _)| is_shunned(me) || !suitability(*node).fitness.is_avoided());
        self.review_resignation(now, delay);
        let reports = || self.peers.iter().chain([(&self.me, &self.own)]);
        let candidates = || reports().filter(|(node, it)| it.is_serving && is_heard(**node));
        let chosen = self.own.choice.map(|choice| choice.node);
        let report = reports().find(|(node, _)| Some(**node) == chosen).map(|(_, report)| report);
        let hears_primary = candidates().any(|(node, _)| Some(*node) == chosen);
        let vouches = |(node, it): (&NodeId, &GatewayReport)| {
            it.hears_primary && it.choice == self.own.choice && is_heard(*node)
        };
        // Some libraries resend their running commands when the primary changes, so it must have answered those.
        let grace = report.map_or(DEFAULT_GRACE, |it| Duration::from_millis(it.grace_ms.into()));
        let timeout = match chosen {
            None => candidates().next().map(|_| FIRST_TIMEOUT),
            Some(node) if is_heard(node) && report.is_some_and(|it| !it.is_serving) => Some(grace),
            Some(node) if hears_primary || silence(node).is_none() || self.peers.iter().any(vouches) => None,
            // This counts from now, since a long silence may be due to a stall of this node.
            Some(_) => Some(grace.saturating_sub(SILENT_AFTER)),
        };
        self.replace_at = timeout.map(|it| self.replace_at.map_or(now + it, |at| at.min(now + it)));
        let rank = |node| (acceptance(node), suitability(node));
        self.named = match self.replace_at {
            None => chosen,
            Some(at) if is_coordinator && at <= now => {
                // The clients of a substitute should not have to move again.
                let busiest = candidates()
                    .max_by_key(|(node, it)| {
                        let is_named = Some(**node) == self.named;
                        (Reverse(rank(**node)), is_named, it.operations, it.partitions)
                    })
                    .map(|(node, _)| *node);
                if let Some(node) = busiest {
                    let term = self.own.choice.map_or(0, |choice| choice.term + 1);
                    self.own.choice = Some(PrimaryChoice { term, node });
                    self.replace_at = None;
                }
                busiest
            }
            // Nodes that hear each other agree on the most suitable, and among those on the lowest ID.
            Some(at) if at + COORDINATOR_TIMEOUT <= now => {
                candidates().map(|(node, _)| *node).min_by_key(|node| (rank(*node), *node))
            }
            Some(_) => None,
        };
        self.own.hears_primary = hears_primary;
    }
}

#[cfg(test)]
mod tests {
    use haystack_wire::message::health::Fitness;

    use super::*;

    const STEP: Duration = Duration::from_millis(100);

    /// Three serving nodes, of which the first coordinates and the last leads the most traffic.
    struct Trio {
        nodes: [Primary; 3],
        now: Instant,
        heard: [[Instant; 3]; 3],
        coordinator: Option<usize>,
        fitness: [Fitness; 3],
        ranks: [usize; 3],
        acceptance: [Acceptance; 3],
    }

    impl Trio {
        fn settled() -> Self {
            let nodes = [0, 1, 2].map(|at| Primary {
                own: GatewayReport {
                    is_serving: true,
                    grace_ms: 3000,
                    operations: at.into(),
                    ..GatewayReport::default()
                },
                is_offered: true,
                ..Primary::new(NodeId([at; 16]))
            });
            let (heard, fitness, acceptance) = Default::default();
            let mut trio = Self {
                nodes,
                now: Instant::ZERO,
                heard,
                coordinator: Some(0),
                fitness,
                ranks: [0; 3],
                acceptance,
            };
            assert_eq!(trio.run(10, |_, _| true), [Some(2); 3]);
            trio
        }

        /// Returns the node that each one names afterwards.
        fn run(&mut self, steps: u32, is_linked: impl Fn(usize, usize) -> bool) -> [Option<u8>; 3] {
            for _ in 0..steps {
                self.now += STEP;
                for at in 0..3 {
                    for from in (0..3).filter(|from| *from != at && is_linked(at.min(*from), at.max(*from))) {
                        let Primary { me, own, .. } = self.nodes[from];
                        self.nodes[at].handle_report(me, own);
                        self.heard[at][from] = self.now;
                    }
                    let silence = |node: NodeId| {
                        Some(self.now.saturating_since(self.heard[at][usize::from(node.0[0])]))
                    };
                    let suitability = |node: NodeId| {
                        let at = usize::from(node.0[0]);
                        Suitability { fitness: self.fitness[at], rank: self.ranks[at] }
                    };
                    let acceptance = |node: NodeId| self.acceptance[usize::from(node.0[0])];
                    self.nodes[at].review(
                        self.now,
                        self.coordinator == Some(at),
                        silence,
                        suitability,
                        acceptance,
                    );
                }
            }
            self.nodes.each_ref().map(|it| it.named.map(|node| node.0[0]))
        }
    }

    #[test]
    fn the_choice_outlasts_a_stall_and_changes_of_traffic_and_coordinator() {
        let mut trio = Trio::settled();
        trio.nodes[0].own.operations = 1000;
        trio.coordinator = Some(1);
        assert_eq!(trio.run(28, |_, high| high != 2), [None, None, Some(2)]);
        assert_eq!(trio.run(100, |_, _| true), [Some(2); 3]);
    }

    #[test]
    fn a_silent_primary_is_replaced_for_good() {
        let mut trio = Trio::settled();
        assert_eq!(trio.run(33, |_, high| high != 2)[..2], [Some(1); 2]);
        assert_eq!(trio.run(100, |_, _| true), [Some(1); 3]);
    }

    #[test]
    fn a_primary_that_stops_serving_is_replaced_once_it_has_drained() {
        let mut trio = Trio::settled();
        trio.nodes[2].is_offered = false;
        assert_eq!(trio.run(20, |_, _| true), [None; 3]);
        trio.nodes[0].handle_report(NodeId([3; 16]), GatewayReport::default());
        assert_eq!(trio.nodes[0].withdrawn().collect::<Vec<_>>(), [NodeId([2; 16])]);
        trio.nodes[0].forget(NodeId([3; 16]));
        trio.nodes[2].own.grace_ms = 200;
        assert_eq!(trio.run(3, |_, _| true), [Some(1); 3]);
    }

    #[test]
    fn without_a_coordinator_the_survivors_agree_on_a_substitute() {
        let mut trio = Trio::settled();
        trio.coordinator = None;
        assert_eq!(trio.run(45, |_, high| high != 2)[..2], [Some(0); 2]);
        trio.coordinator = Some(1);
        assert_eq!(trio.run(10, |_, high| high != 2)[..2], [Some(0); 2]);
    }

    #[test]
    fn an_impaired_primary_drains_before_the_fittest_daemon_replaces_it() {
        let mut trio = Trio::settled();
        trio.fitness = [Fitness::Fit, Fitness::Recovering, Fitness::Impaired];
        assert_eq!(trio.run(20, |_, _| true), [None; 3]);
        assert!(trio.nodes[2].is_resigning());
        trio.nodes[2].own.grace_ms = 200;
        assert_eq!(trio.run(10, |_, _| true), [Some(0); 3]);
        assert!(!trio.nodes[2].is_resigning() && trio.nodes[2].own.is_serving);
    }

    #[test]
    fn a_primary_resigns_only_for_a_healthy_successor() {
        let mut trio = Trio::settled();
        trio.fitness = [Fitness::Impaired, Fitness::Unstable, Fitness::Impaired];
        assert_eq!(trio.run(100, |_, _| true), [Some(2); 3]);
        assert_eq!(trio.nodes[2].resign(trio.now), Failover::NoSuccessor);
        trio.fitness = Default::default();
        trio.run(1, |_, _| true);
        let answers = [0, 2, 2].map(|at| trio.nodes[at].resign(trio.now));
        assert_eq!(answers, [Failover::InProgress, Failover::Started, Failover::InProgress]);
        assert_eq!(trio.run(40, |_, _| true), [Some(1); 3]);
    }

    #[test]
    fn without_a_coordinator_a_resigned_primary_serves_again_and_keeps_its_clients() {
        let mut trio = Trio::settled();
        trio.coordinator = None;
        trio.fitness[2] = Fitness::Impaired;
        trio.run(70, |_, _| true);
        assert!((0..500).all(|_| trio.run(1, |_, _| true) == [Some(2); 3]));
    }

    #[test]
    fn the_primary_is_in_the_preferred_zone_while_that_is_healthy() {
        let mut trio = Trio::settled();
        trio.ranks = [0, 2, 1];
        for (fitness, primary) in
            [(Fitness::Fit, 0), (Fitness::Impaired, 2), (Fitness::Recovering, 2), (Fitness::Fit, 0)]
        {
            trio.fitness[0] = fitness;
            assert_eq!(trio.run(100, |_, _| true), [Some(primary); 3], "{fitness:?}");
        }
    }

    #[test]
    fn the_certificate_overrides_health_and_zone_and_the_best_host_is_never_shunned() {
        use Acceptance::{Accepted, Doubtful, Rejected};
        let mut trio = Trio::settled();
        trio.ranks = [2, 1, 0];
        trio.fitness[0] = Fitness::Impaired;
        for (acceptance, primary, shunned) in [
            ([Accepted, Accepted, Rejected], 1, [false, false, true]),
            ([Doubtful, Rejected, Rejected], 0, [false, true, true]),
            ([Rejected; 3], 2, [false; 3]),
        ] {
            trio.acceptance = acceptance;
            trio.run(110, |_, _| true);
            assert!((0..200).all(|_| trio.run(1, |_, _| true) == [Some(primary); 3]), "{acceptance:?}");
            for node in &trio.nodes {
                assert_eq!([0, 1, 2].map(|at| node.shuns(NodeId([at; 16]))), shunned);
            }
        }
    }

    #[test]
    fn a_shunned_host_takes_over_only_when_no_other_serves() {
        let mut trio = Trio::settled();
        trio.acceptance = [Acceptance::Rejected, Acceptance::Rejected, Acceptance::Accepted];
        trio.run(1, |_, _| true);
        assert_eq!(trio.nodes[2].resign(trio.now), Failover::NoSuccessor);
        assert_eq!(trio.nodes[2].withdrawn().count(), 2);
        trio.nodes[2].is_offered = false;
        assert_eq!(trio.run(40, |_, _| true), [Some(1); 3]);
        assert!(!trio.nodes[1].shuns(NodeId([1; 16])));
    }

    #[test]
    fn a_primary_without_replicas_moves_to_a_leader() {
        let mut trio = Trio::settled();
        trio.nodes[2].lacks_replicas = true;
        assert_eq!(trio.run(100, |_, _| true), [Some(2); 3]);
        trio.nodes[1].own.partitions = 1;
        assert_eq!(trio.run(100, |_, _| true), [Some(1); 3]);
    }

    #[test]
    fn a_primary_that_any_peer_hears_stays() {
        let mut trio = Trio::settled();
        for cut in [(0, 2), (1, 2)] {
            assert_eq!(trio.run(100, |low, high| (low, high) != cut), [Some(2); 3]);
        }
    }
}
