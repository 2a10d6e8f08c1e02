//! Announces the cluster at addresses where a second cluster could be bootstrapped by mistake, and detects such a
//! cluster.
//!
//! An initial member that lost its state directory may know no other member, and could bootstrap again. So every
//! *vacant* seed address (one without a live member) is sent the cluster ID and the sender's record several times
//! within the bootstrap delay.

use core::net::SocketAddr;
use core::time::Duration;
use std::collections::BTreeMap;

use haystack_wire::Instant;
use haystack_wire::ids::{ClusterId, Epoch};
use haystack_wire::message::membership::{Gossip, GossipBody, Update};

use super::timers::Timer;
use super::{Conflict, Output, Swim};

/// The body of an announcement. Every release ignores a `Nack` that matches no probe.
pub(super) const ANNOUNCEMENT: GossipBody = GossipBody::Nack { sequence: 0 };
/// The body of the reply to another cluster's gossip.
const REPLY: GossipBody = GossipBody::Nack { sequence: 1 };
/// The body that tells a member of the sender's own cluster that an older cluster exists.
pub const FENCE_NOTICE: GossipBody = GossipBody::Nack { sequence: 2 };
/// Time between two rounds of announcements.
pub(super) const ANNOUNCE_PERIOD: Duration = Duration::from_millis(500);
/// Maximum number of vacant addresses per round.
const ANNOUNCE_FANOUT: usize = 8;
/// In clusters larger than this, members skip rounds so that the traffic to a vacant address stays constant.
const ANNOUNCERS_MAX: usize = 16;
/// How long a silent foreign cluster stays reported. Spans two of the join requests that the foreign cluster sends to a
/// seed every 10 s.
const FOREIGN_TTL: Duration = Duration::from_secs(25);
/// Maximum number of foreign clusters that are tracked.
const FOREIGN_MAX: usize = 4;

#[derive(Default)]
pub(super) struct Presence {
    round: usize,
    /// Position in the rotation over vacant addresses.
    cursor: usize,
    foreign: BTreeMap<ClusterId, Foreign>,
}

/// Another cluster with the same name and key.
struct Foreign {
    /// The address in the reported conflict.
    addr: SocketAddr,
    expires: Instant,
    /// Senders to answer in the next round, so that both clusters report the conflict. At most [`ANNOUNCE_FANOUT`].
    reply_to: Vec<SocketAddr>,
}

impl Swim {
    /// Runs one round of announcements.
    pub(super) fn announce(&mut self, now: Instant) {
        self.timers.set(now + ANNOUNCE_PERIOD, Timer::Announce);
        self.forget_foreign(|foreign| foreign.expires <= now);
        // Without a partition map there is no running cluster to announce.
        if self.leaving.is_some() || self.beacon.epoch == Epoch(0) {
            return;
        }
        let foreign = self.presence.foreign.values_mut();
        for addr in foreign.flat_map(|foreign| foreign.reply_to.drain(..)).collect::<Vec<_>>() {
            self.send(addr, None, self.compose(REPLY, Vec::new()), false);
        }
        self.presence.round = (self.presence.round + 1) % self.live().div_ceil(ANNOUNCERS_MAX);
        if self.presence.round > 0 {
            return;
        }
        let is_vacant = |addr: &SocketAddr| *addr != self.me.addr && !self.table.is_live_addr(*addr);
        let vacant: Vec<_> = self.sync.seeds.iter().copied().filter(is_vacant).collect();
        for _ in 0..vacant.len().min(ANNOUNCE_FANOUT) {
            self.presence.cursor = (self.presence.cursor + 1) % vacant.len();
            let announcement = self.compose(ANNOUNCEMENT, vec![Update::Member(self.me.clone())]);
            self.send(vacant[self.presence.cursor], None, announcement, false);
        }
    }

    /// Tells every member that an older cluster exists.
    pub fn notify_fenced(&mut self) {
        for node in self.members().map(|member| member.node).collect::<Vec<_>>() {
            self.tell(node, FENCE_NOTICE, Vec::new(), false);
        }
    }

    /// Handles gossip from another cluster.
    pub(super) fn on_foreign(&mut self, now: Instant, addr: SocketAddr, cluster: ClusterId, gossip: &Gossip) {
        // A daemon with a stale state directory names another cluster too, but has no map and serves nothing.
        let both_run = gossip.beacon.epoch > Epoch(0) && self.beacon.epoch > Epoch(0);
        let known = &mut self.presence.foreign;
        if !both_run || (known.len() >= FOREIGN_MAX && !known.contains_key(&cluster)) {
            return;
        }
        let foreign = known.entry(cluster).or_insert_with(|| {
            self.outputs.push_back(Output::Conflict(Conflict::Cluster { cluster, addr }));
            Foreign { addr, expires: now, reply_to: Vec::new() }
        });
        foreign.expires = now + FOREIGN_TTL;
        // A reply is never answered, or the exchange would not end.
        if gossip.body != REPLY
            && let Some(addr) = gossip.advertised()
            && foreign.reply_to.len() < ANNOUNCE_FANOUT
            && !foreign.reply_to.contains(&addr)
        {
            foreign.reply_to.push(addr);
        }
    }

    /// Clears any foreign cluster recorded at `addr`, after a message of this cluster came from there.
    pub(super) fn on_own_cluster_at(&mut self, addr: SocketAddr) {
        self.forget_foreign(|foreign| foreign.addr == addr);
    }

    fn forget_foreign(&mut self, is_gone: impl Fn(&Foreign) -> bool) {
        for (cluster, foreign) in self.presence.foreign.extract_if(.., |_, foreign| is_gone(foreign)) {
            self.outputs.push_back(Output::Resolved(Conflict::Cluster { cluster, addr: foreign.addr }));
        }
    }
}
