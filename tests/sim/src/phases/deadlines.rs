//! Computes how long a healed cluster may take to recover.

use std::collections::BTreeSet;

use haystack_wire::ids::GroupId;
use haystack_wire::message::election::LEASE_MAX;

use super::leases::longest_lease;
use super::{HEALED_BOOTSTRAP_WITHIN, LEADER_WITHIN};
use crate::check::reference::ReferenceLog;
use crate::quorum::{Expectation, expectation, live_groups};
use crate::scenario::{MILLIS, SECONDS};
use crate::world::World;

/// The throughput of CUBIC, in bytes per second, on a path with 1 % loss or very short queues.
const SLOW_LINE: u64 = 250_000;

/// Extra election time when values of up to 300 KiB are queued. All groups share the links, so on a slow path each
/// message of a new leader can wait two seconds, which causes further elections.
const LARGE_VALUE_DELAY: u64 = 8 * SECONDS;

/// The time after which a replica requests a missing snapshot chunk again.
const SNAPSHOT_RETRY: u64 = 3 * SECONDS;

/// The maximum size of an entry without a large value. If the chunk limit is below this size, each chunk is assumed to
/// carry a single entry.
const ENTRY_BYTES: u64 = 512;

/// The time allowed for elections: four times the longest current election timeout
/// (docs/internals/consensus.md#election), and at least 2 s. The timeouts of unhealed hosts are included, since those
/// hosts can delay an election while they follow the old leader.
pub(super) fn election_deadline(world: &World) -> u64 {
    let nodes = world.daemons().filter_map(|at| world.hosts[at].daemon());
    if expectation(world) == Expectation::Founding {
        return HEALED_BOOTSTRAP_WITHIN;
    }
    let timeouts = nodes.flat_map(|daemon| {
        daemon.node.groups().filter_map(|group| Some(group.election()?.election_timeout()))
    });
    // Links are ordered, so large values from the old leader delay the new leader's messages.
    let large = if world.scenario.load.large.0 > 0 { LARGE_VALUE_DELAY + backlog_time(world) } else { 0 };
    // Followers do not promise to a new candidate until the leases that they granted have expired.
    let lease = longest_lease(world).max(restart_delay(world));
    let least = LEADER_WITHIN + lease + large + adoption_time(world);
    timeouts.max().map_or(least, |longest| least.max(longest.as_nanos() as u64 * 4))
}

/// How long a restarted durable daemon refuses promises, in case it had granted a lease.
fn restart_delay(world: &World) -> u64 {
    world.scenario.storage.map_or(0, |_| u64::from(LEASE_MAX) * MILLIS)
}

/// The time allowed to send lagging replicas their missing entries. It is four times the raw transfer time, because
/// groups share links and a new leader restarts the transfer.
pub(super) fn backlog_time(world: &World) -> u64 {
    let lack = |(id, hosts): (&GroupId, &BTreeSet<usize>)| {
        let logs = hosts.iter().filter_map(|at| Some(world.replica(*at, *id)?.broadcast().log_bytes()));
        let logs: Vec<u64> = logs.collect();
        logs.iter().max().unwrap_or(&0) - logs.iter().min().unwrap_or(&0)
    };
    let bytes: u64 = live_groups(world).iter().map(lack).sum();
    4 * bytes * SECONDS / world.scenario.network.bandwidth.clamp(1, SLOW_LINE)
}

/// The time allowed for a new leader to fetch missing entries at one chunk per round trip, plus one snapshot retry
/// if chunks can be lost.
pub(super) fn adoption_time(world: &World) -> u64 {
    let lack = |(id, hosts): (&GroupId, &BTreeSet<usize>)| {
        let logs = || hosts.iter().filter_map(|at| Some(world.replica(*at, *id)?.broadcast()));
        // Include entries that are accepted but not decided.
        let accepted = logs().map(|log| log.len().0).max().unwrap_or(0);
        let len = accepted.max(world.record.references.get(*id).map_or(0, ReferenceLog::len));
        len.saturating_sub(logs().map(|log| log.applied().0).min().unwrap_or(0))
    };
    let entries = live_groups(world).iter().map(lack).max().unwrap_or(0);
    let network = &world.scenario.network;
    let trip = (network.link_delay.1 + network.jitter).as_nanos() as u64 + 4 * world.scenario.cpu.turn;
    let by_one = world.scenario.limits.chunk < ENTRY_BYTES;
    let parts = if world.scenario.buggify.lose_piece > 0 { SNAPSHOT_RETRY } else { 0 };
    parts + if by_one { entries * 2 * trip } else { 0 }
}
