//! Faults that delay an order or its plan, so that a later order overtakes it.

use haystack_kit::{LinkFault, Ppm};
use haystack_wire::ids::{GroupId, NodeId};

use super::{Effect, Injector, break_links};
use crate::scenario::MILLIS;
use crate::world::World;

/// The share of hasty orders, and of plans, that are delayed.
const DELAYED: Ppm = 400_000;

impl Injector {
    /// May delay the daemon to which an order has just been sent. The order then waits in a socket, in a link to the
    /// coordinator, or in the directory's log.
    pub(crate) fn on_order(&mut self, world: &mut World, target: NodeId) {
        if let Some(at) = world.daemons().find(|at| world.id_at(*at) == Some(target)) {
            self.delay(world, at);
        }
    }

    /// If the administrator is hasty, may pause a daemon, or slow its links to its peers.
    pub(super) fn delay(&mut self, world: &mut World, at: usize) {
        let storms = self.begun_storm && !self.calm;
        if !(storms && world.scenario.admins.is_hasty && self.dice.chance(DELAYED)) {
            return;
        }
        let nanos = self.dice.magnitude(100 * MILLIS, 500 * MILLIS);
        // A paused coordinator would append nothing, whereas one with slow links appends what it cannot decide yet.
        let ongoing = if at != world.leader_of(GroupId::DIRECTORY) && self.dice.coin() {
            world.hosts[at].pauses += 1;
            Effect::Paused(vec![at])
        } else {
            let peers = world.daemons().filter(|peer| *peer != at);
            let link_faults = Vec::from_iter(peers.map(|peer| (at, peer, LinkFault::Slow(nanos))));
            break_links(world, &link_faults);
            Effect::Links(link_faults)
        };
        world.coverage.add("fault", "delayed_orders", 1);
        self.lasts(world, ongoing, nanos, None);
    }
}
