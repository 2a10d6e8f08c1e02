//! Checks that durable daemons rely only on data that would survive a power cut.

use haystack_core::config::Config;
use haystack_core::mutation::Mutations;
use haystack_core::node::Node;
use haystack_core::storage::Notice;
use haystack_wire::ids::{GroupId, LogIndex, NodeId, ViewId};
use haystack_wire::message::PeerMessage;
use haystack_wire::message::broadcast::BroadcastMessage;
use haystack_wire::message::view::ViewMessage;

use crate::check::medium::{Claim, Ledger};
use crate::check::{Check, Property, Violation, ensure};
use crate::world::World;
use crate::world::setup::daemon_config;

/// Checks that a starting node loses its ID or a replica only after disk damage, never after a mere power cut.
pub(crate) fn check_notices(world: &mut World, at: usize, node: NodeId, notices: &[Notice]) -> Check {
    let who = &world.hosts[at].name;
    let ledger = &mut world.disks[at].ledger;
    let is_damaged = ledger.as_ref().is_some_and(|ledger| ledger.is_damaged);
    for notice in notices {
        let (name, is_expected) = match notice {
            Notice::IdentityRebuilt(_) => ("identity_rebuilt", is_damaged),
            Notice::Damaged(_) => ("log_damaged", is_damaged),
            Notice::ReplicaLost(..) => ("replica_lost", is_damaged),
            Notice::Revoked(_) => ("revoked", true),
            Notice::Forked(_) => ("forked", false),
            Notice::Quarantined(_) => ("quarantined", true),
        };
        ensure!(is_expected, Durable, "{who} finds {notice:?}, although its disk is sound");
        world.coverage.add("storage", name, 1);
    }
    if ledger.as_ref().is_none_or(|ledger| ledger.node != node)
        && let Some(old) = ledger.replace(Ledger::new(node))
    {
        let mut views = world.record.references.all_views().filter_map(|(_, tally)| tally.newest());
        let has_voted = views.any(|view| view.replicas.contains(&old.node));
        ensure!(!has_voted || world.roster.is_lost(old.node), Durable, "{who} gave up the ID of a voter");
        world.roster.dead.insert(old.node);
    }
    Ok(())
}

/// Checks that the state reported in an outgoing message is on disk. Replaying a disk is costly, so only some
/// acknowledgements trigger a replay, which also verifies all earlier acknowledgements.
pub(super) fn check_sent(world: &mut World, at: usize, node: &Node, message: &PeerMessage) -> Check {
    match message {
        PeerMessage::Broadcast { group, view, message } => {
            let Some(claim) = Claim::of(*view, message) else { return Ok(()) };
            let who = world.hosts[at].name.clone();
            ensure!(
                !world.roster.rolled_back.contains(&node.id())
                    || matches!(message, BroadcastMessage::Prepare { .. }),
                Durable,
                "{who} votes although its disk was rolled back"
            );
            let votes = node.groups().any(|own| (own.id(), own.view()) == (*group, *view) && own.votes());
            let record_vote = world.disks[at]
                .ledger
                .as_mut()
                .is_some_and(|ledger| ledger.record_vote(*group, claim, votes));
            if record_vote || world.dice.chance(world.scenario.storage().replays) {
                let is_backed = is_on_medium(world, at, |ledger| ledger.backs(*group, claim))?;
                ensure!(
                    is_backed,
                    Durable,
                    "{who} sends {message:?} in group {group}, before syncing that state"
                );
            }
            Ok(())
        }
        PeerMessage::View(ViewMessage::Begun { start, leader: Some(_) }) if start.view > ViewId(0) => {
            majority_holds(world, at, &start.replicas, (start.group, ViewId(start.view.0 - 1)), start.start)
        }
        _ => Ok(()),
    }
}

/// Checks that a majority of `voters` has synced the entries below `len`. Lost nodes and memory-mode nodes are assumed
/// to have them.
pub(super) fn majority_holds(
    world: &mut World,
    at: usize,
    voters: &[NodeId],
    (group, view): (GroupId, ViewId),
    len: LogIndex,
) -> Check {
    let mut holders = 0;
    for voter in voters {
        let is_home =
            |host: &usize| world.disks[*host].ledger.as_ref().is_some_and(|ledger| ledger.node == *voter);
        holders += usize::from(match world.daemons().find(is_home) {
            Some(host) => is_on_medium(world, host, |ledger| ledger.holds(group, view, len))?,
            None => true,
        });
        if 2 * holders > voters.len() {
            return Ok(());
        }
    }
    let who = &world.hosts[at].name;
    let what = format!(
        "{who} relies on {len} entries of group {group}, which only {holders} of {} disks hold",
        voters.len()
    );
    Err(Violation::new(Property::Durable, what))
}

fn is_on_medium(world: &mut World, at: usize, test: impl Fn(&Ledger) -> bool) -> Result<bool, Violation> {
    if world.disks[at].ledger.as_ref().is_some_and(|ledger| !test(ledger)) {
        replay_medium(world, at)?;
    }
    Ok(world.disks[at].ledger.as_ref().is_none_or(test))
}

pub(crate) fn replay_medium(world: &mut World, at: usize) -> Check {
    let config = Config { mutations: Mutations::none(), ..daemon_config(world, at) };
    let is_down = world.hosts[at].daemon().is_none();
    let dir = &mut world.disks[at];
    let current = dir.identity().and_then(|persisted| persisted.durable_node());
    let Some(ledger) = &mut dir.ledger else { return Ok(()) };
    // An interrupted start may already have replaced the node ID on disk.
    if is_down && current != Some(ledger.node) {
        ledger.is_damaged = true;
    }
    world.coverage.add("storage", "replays", u64::from(ledger.is_stale));
    ledger.refresh(&dir.files, &config)
}
