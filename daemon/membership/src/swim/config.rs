//! SWIM configuration and limits.

use core::net::SocketAddr;
use core::time::Duration;

use haystack_wire::ids::{Boot, ClusterId, NodeId};
use haystack_wire::message::membership::Meta;

/// Maximum number of other live members, matching the partition map's node limit. Further ones are dropped and counted.
pub const MEMBERS_MAX: usize = 1023;
/// Maximum number of dead members kept for reconnection attempts. The oldest are evicted.
pub const DEAD_MAX: usize = 1024;
/// Maximum number of tombstones, enough to replace every node of a maximum-size cluster four times a day. The oldest
/// are evicted.
pub const TOMBSTONES_MAX: usize = 4096;
/// Maximum number of queued updates: one per member, plus room for suspicions. The most often sent are evicted.
pub const QUEUE_MAX: usize = 2048;
/// Maximum number of concurrent indirect probes for other members.
pub const RELAYS_MAX: usize = 256;
/// Maximum number of concurrent probes that verify succession claims.
pub const SUCCESSIONS_MAX: usize = 64;
/// Maximum number of disproved succession claims, each from a copied state directory. The oldest are evicted.
pub const REFUTED_MAX: usize = 256;
/// Maximum number of seeds that are kept.
pub const SEEDS_MAX: usize = 64;
/// Maximum number of tracked name conflicts.
pub const DOUBLES_MAX: usize = 64;
/// Maximum number of reported conflicts kept to suppress duplicate reports.
pub const REPORTED_MAX: usize = 64;
/// The highest accepted incarnation or boot. It allows one refutation per microsecond for nine years, without overflow.
pub const INCARNATION_MAX: u64 = 1 << 48;
/// The largest increase of a member's incarnation or boot number that is accepted from a third party, so that a forged
/// update cannot use up the member's numbers.
pub const LEAP_MAX: u64 = 1 << 16;
/// Maximum number of datagrams of member records sent in reply to one anti-entropy message.
pub const PAGES_MAX: usize = 8;
/// Maximum number of datagrams of member records per gossip period, across all receivers. This amounts to 160 kB/s.
pub const PAGES_PER_PERIOD: u32 = 32;

/// Protocol parameters. The defaults follow SWIM (Das et al. 2002) and Lifeguard (Dadgar et al. 2017).
#[derive(Clone, Debug)]
pub struct Timing {
    /// Interval between probes at full health.
    pub period: Duration,
    /// Minimum timeout of a direct ping.
    pub try_floor: Duration,
    /// Maximum timeout of a direct ping at full health. Also used until the round trip is measured.
    pub try_ceiling: Duration,
    /// Direct pings per probe, at most 4.
    pub tries: u32,
    /// Number of members asked to probe indirectly after the direct pings fail.
    pub indirect: usize,
    /// Highest local health multiplier, 0 being full health.
    pub health_max: u32,
    /// Minimum suspicion timeout. Above ten nodes, it is multiplied by log10 of the cluster size.
    pub suspicion: Duration,
    /// The timeout of an unconfirmed suspicion, as a multiple of the minimum.
    pub suspicion_stretch: u32,
    /// Maximum number of independent confirmations that shorten a suspicion.
    pub confirmations: usize,
    /// Interval between rounds of gossip while there are updates.
    pub gossip_period: Duration,
    /// Number of receivers per gossip round.
    pub gossip_fanout: usize,
    /// Retransmit multiplier: each update is sent `piggyback * ceil(log10(nodes + 1))` times.
    pub piggyback: u32,
    /// Interval between anti-entropy exchanges with a random member.
    pub digest_period: Duration,
    /// Interval between attempts to reach a dead member or vacant seed address.
    pub ask_period: Duration,
    /// Initial interval between join attempts.
    pub join_period: Duration,
    /// How long a departed member's tombstone is kept.
    pub tombstone: Duration,
    /// Delay before a duplicate name is reported, since a restarted process briefly shares its predecessor's name.
    pub name_hold: Duration,
    /// Number of gossip rounds in which a node announces its departure.
    pub leave_rounds: u32,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            period: Duration::from_secs(1),
            try_floor: Duration::from_millis(50),
            try_ceiling: Duration::from_millis(300),
            tries: 3,
            indirect: 3,
            health_max: 8,
            suspicion: Duration::from_secs(4),
            suspicion_stretch: 6,
            confirmations: 3,
            gossip_period: Duration::from_millis(200),
            gossip_fanout: 3,
            piggyback: 4,
            digest_period: Duration::from_secs(30),
            ask_period: Duration::from_secs(10),
            join_period: Duration::from_secs(1),
            tombstone: Duration::from_secs(24 * 3600),
            name_hold: Duration::from_secs(10),
            leave_rounds: 4,
        }
    }
}

impl Timing {
    /// The minimum suspicion timeout in a cluster of `nodes`.
    pub(super) fn suspicion_min(&self, nodes: usize) -> Duration {
        self.suspicion.mul_f64((nodes.max(1) as f64).log10().max(1.0))
    }

    /// Confirmations needed to reach the minimum suspicion timeout. The suspect and its first accuser cannot confirm.
    pub(super) fn confirmations_among(&self, nodes: usize) -> usize {
        self.confirmations.min(nodes.saturating_sub(2))
    }

    /// The suspicion timeout after `confirmed` confirmations. A cluster that is too small for confirmations uses the
    /// minimum timeout.
    pub(super) fn suspicion_for(&self, nodes: usize, confirmed: usize) -> Duration {
        let least = self.suspicion_min(nodes);
        let needed = self.confirmations_among(nodes);
        if confirmed >= needed {
            return least;
        }
        let most = least * self.suspicion_stretch;
        let share = ((confirmed + 1) as f64).ln() / ((needed + 1) as f64).ln();
        most - (most - least).mul_f64(share)
    }

    /// How many times each update is sent in a cluster of `nodes` nodes.
    pub(super) fn sends_among(&self, nodes: usize) -> u32 {
        let digits = ((nodes + 1) as f64).log10().ceil().max(1.0);
        self.piggyback * digits as u32
    }
}

/// Startup configuration of a SWIM node.
#[derive(Clone, Debug)]
pub struct Config {
    /// This node's ID.
    pub node: NodeId,
    /// The node's persisted boot number.
    pub boot: Boot,
    /// The node's advertised address.
    pub addr: SocketAddr,
    /// The lowest and highest supported wire versions.
    pub versions: (u8, u8),
    /// The node's configured name.
    pub name: String,
    /// The node's metadata. Tags that do not fit are omitted.
    pub meta: Meta,
    /// The node's cluster.
    pub cluster: ClusterId,
    /// Addresses to contact for joining, at startup and whenever a part of the cluster is unreachable.
    pub seeds: Vec<SocketAddr>,
    /// The IDs of earlier processes in this state directory, newest first.
    pub succeeds: Vec<NodeId>,
    /// Hash of the configured initial members, or 0 if there are none.
    pub founders_hash: u64,
    /// Protocol parameters.
    pub timing: Timing,
}
