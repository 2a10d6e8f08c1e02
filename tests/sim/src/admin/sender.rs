//! Chooses how an administrator sends its orders, and when it takes them back.

use haystack_client::core::data::{Control, Request};
use haystack_client::core::{AdminTarget, Client, OpId};
use haystack_kit::{Dice, Ppm};
use haystack_wire::ids::NodeId;
use haystack_wire::message::directory::NodeState;

use crate::clock::Clock;
use crate::scenario::{MILLIS, SECONDS};

/// The timeout of an admin request, slightly longer than the daemons' own.
const TIMEOUT: u64 = 8 * SECONDS;
const HASTY_TIMEOUT_MAX: u64 = SECONDS;
/// The share of its orders that a hasty administrator takes back.
const REVERSED: Ppm = 500_000;

#[derive(Debug)]
pub(crate) struct Sender {
    /// The random stream of a hasty administrator. Any other sends to any daemon, waits patiently, and reverses nothing.
    haste: Option<Dice>,
    /// The node that `haystackctl status` would show as the coordinator.
    pub(crate) coordinator: Option<NodeId>,
    /// The daemons to which hasty orders have been sent in this loop iteration.
    pub(crate) targets: Vec<NodeId>,
}

impl Sender {
    pub(super) const fn new(haste: Option<Dice>) -> Self {
        Self { haste, coordinator: None, targets: Vec::new() }
    }

    /// Sends an order. Only a reversal that is acknowledged binds the cluster, so it takes the shortest way and gets more time.
    pub(super) fn send(
        &mut self,
        core: &mut Client,
        now: u64,
        clock: Clock,
        order: Control,
        is_reversal: bool,
    ) -> Option<OpId> {
        let (target, timeout) = match &mut self.haste {
            None => (None, TIMEOUT),
            Some(_) if is_reversal => (self.coordinator, HASTY_TIMEOUT_MAX),
            Some(dice) => {
                let rows = core.map().into_iter().flat_map(|map| &map.nodes);
                let relays =
                    Vec::from_iter(rows.filter(|row| row.state == NodeState::Up).map(|row| row.info.node));
                let target = if dice.coin() { self.coordinator } else { dice.pick(&relays) };
                self.targets.extend(target);
                (target, dice.magnitude(10 * MILLIS, HASTY_TIMEOUT_MAX))
            }
        };
        let request = Request::Admin(target.map_or(AdminTarget::Any, AdminTarget::Node), order);
        core.submit(clock.at(now), request, clock.at(now + timeout)).ok()
    }

    /// When to take back the order that is sent `now`, if at all. The reversal also waits until that order has ended.
    pub(super) fn reversal_time(&mut self, now: u64) -> Option<u64> {
        let dice = self.haste.as_mut()?;
        dice.chance(REVERSED).then(|| now + dice.magnitude(MILLIS, 300 * MILLIS))
    }
}
