//! Forced recovery of the groups that have permanently lost their majority.
//!
//! Recovery starts a new history, so the usual checks are disabled. Instead, a group must contain exactly the data of
//! its most up-to-date surviving replica, and sessions of the old history must not write to the new history.

use bytes::Bytes;
use haystack_client::Error;
use haystack_client::core::data::Request;
use haystack_client::core::{AdminTarget, Answer, Completion, Operation};
use haystack_core::group::Group;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::{GroupId, HistoryId, LogIndex, NodeId};
use haystack_wire::message::admin::{AdminReply, AdminRequest};
use haystack_wire::message::client::{Command, Write};
use haystack_wire::rng::Rng;
use haystack_wire::slot::slot_of;

use crate::check::linear::Action;
use crate::check::{Check, Property, Violation, ensure};
use crate::cluster::Cluster;
use crate::history::Status;
use crate::quorum::{live_groups, replica_sets};
use crate::scenario::{MILLIS, SECONDS};
use crate::value;
use crate::world::World;
use crate::world::setup::new_client;

/// The timeout of each request.
const TIMEOUT: u64 = 10 * SECONDS;
/// The number of attempts to recover each partition, one per second.
const TRIES: u32 = 5;
/// The same for the directory. Clients cannot use a recovered partition without it, so these attempts must outlast the
/// detection of the latest failure.
const DIRECTORY_TRIES: u32 = 60;
/// The polling interval.
const STEP: u64 = 20 * MILLIS;
/// A lower bound on the log indexes of a history that a forced recovery started.
const FORKED: LogIndex = LogIndex(1 << 40);

/// A group that lost its majority, and its most up-to-date surviving replica.
#[derive(Debug)]
pub(crate) struct Lost {
    group: GroupId,
    history: HistoryId,
    survivor: NodeId,
    /// Whether the survivor has freed its state, and must read it from its disk again.
    reloads: bool,
    /// The values that each key may have after recovery. Unapplied and pending writes add alternatives.
    left: Vec<(Bytes, Vec<Option<Bytes>>)>,
}

/// The groups without a majority, each with its most up-to-date surviving replica, in the order in which to recover
/// them.
pub(crate) fn lost_groups(world: &World) -> Vec<Lost> {
    let live = live_groups(world);
    let parts = replica_sets(world).into_iter().filter(|part| !live.contains_key(&part.group));
    let lost = parts.filter_map(|part| {
        let survivors = world.nodes().filter_map(|(at, node)| {
            let group = world.replica(at, part.group)?;
            let is_fit = group.votes() && part.replicas.contains(&node.id()) && will_stay(world, node.id());
            is_fit.then_some((group, node.id(), at))
        });
        let (best, survivor, at) = survivors.max_by_key(|(group, ..)| {
            let log = group.broadcast();
            (group.history(), group.view(), log.accepted_round(), log.len())
        })?;
        // In memory mode, an emptied replica is recovered with the empty state that it has now.
        let reloads = best.is_emptied() && survivor.is_durable();
        let keys = (0..).zip(&world.record.keys);
        let own =
            keys.filter(|(_, key)| world.record.references.group_of(key.as_bytes()) == Some(part.group));
        let left = own.map(|(number, key)| {
            let key = Bytes::copy_from_slice(key.as_bytes());
            // A split that the map lacks may have moved the key to a group that is recovered with this one.
            let has_key =
                |it: &&Group| it.slots().is_some_and(|it| (it.first..=it.last).contains(&slot_of(&key)));
            let replicas = world.hosts[at].daemon().into_iter().flat_map(|daemon| daemon.node.groups());
            let best = [best].into_iter().chain(replicas).find(has_key).unwrap_or(best);
            let mut left =
                if reloads { freed_values(world, at, best, &key) } else { vec![applied_value(best, &key)] };
            left.extend(unapplied_values(best, &key).into_iter().chain(pending_values(world, number)));
            (key, left)
        });
        Some(Lost { group: part.group, history: best.history(), survivor, reloads, left: left.collect() })
    });
    lost.chain(lost_directory(world)).collect()
}

/// The values of pending writes to a key, which may apply as soon as the group is recovered.
fn pending_values(world: &World, key: u32) -> impl Iterator<Item = Option<Bytes>> {
    let open =
        world.record.history.ops.iter().filter(move |op| op.key == key && op.status == Status::Pending);
    open.filter_map(|op| match op.action {
        Action::Get => None,
        Action::Delete => Some(None),
        Action::Put(new) | Action::Cas { new, .. } => Some(Some(value::encode(new, op.length))),
    })
}

fn check_contents(sim: &mut Cluster, lost: &Lost) -> Check {
    for (key, left) in &lost.left {
        let completion = ask(sim, sim.world.auditor(), Operation::get(key.clone()))?;
        let Ok(Answer::Read { found, .. }) = &completion.outcome else {
            ensure!(false, Live, "group {} was recovered, and a read returned {completion:?}", lost.group);
            continue;
        };
        let found = found.as_ref().map(|found| found.value.clone());
        ensure!(
            left.contains(&found),
            Linearizable,
            "group {} was recovered with {left:?} under {key:?}, and has {found:?}",
            lost.group
        );
        sim.world.coverage.add("recovery", "keys_reloaded", u64::from(lost.reloads));
    }
    Ok(())
}

/// Recovers every lost group, and checks its contents and sessions.
pub(crate) fn recover_lost(sim: &mut Cluster) -> Check {
    let lost = lost_groups(&sim.world);
    let ledgers = sim.world.disks.iter().filter_map(|disk| disk.ledger.as_ref());
    let damaged = ledgers.filter(|it| it.is_damaged && lost.iter().any(|lost| lost.survivor == it.node));
    let damaged = Vec::from_iter(damaged.map(|ledger| ledger.node));
    // A running daemon finds damage to its files only when it next uses them, which may be just after the recovery. If it
    // then gives up its identity, the recovered groups have lost their only replica, and need not answer.
    let is_lost_again = |world: &World| damaged.iter().any(|node| world.roster.dead.contains(node));
    match recover_groups(sim, lost) {
        Err(violation) if violation.property == Property::Live && is_lost_again(&sim.world) => Ok(()),
        result => result,
    }
}

/// The same for groups whose expected contents are already determined.
pub(crate) fn recover_groups(sim: &mut Cluster, lost: Vec<Lost>) -> Check {
    sim.world.coverage.add("recovery", "keys_reloaded", 0);
    if lost.is_empty() {
        return Ok(());
    }
    sim.monitor.is_disabled = true;
    let auditor = sim.world.auditor();
    let now = sim.world.now();
    let contacts = sim.world.daemons().map(|at| sim.world.hosts[at].home).collect();
    let rng = Rng::from_u64(sim.world.dice.u64());
    let core = new_client(&sim.world, contacts, sim.world.hosts[auditor].clock.at(now), rng);
    let Some(actor) = sim.world.hosts[auditor].actor_mut() else { return Ok(()) };
    actor.core = core;
    let mut recovered = Vec::new();
    for lost in lost {
        let mut done = false;
        let tries = if lost.group == GroupId::DIRECTORY { DIRECTORY_TRIES } else { TRIES };
        for _ in 0..tries {
            let request = AdminRequest::Recover { group: lost.group, history: lost.history };
            let completion = ask(sim, auditor, Request::admin(AdminTarget::Node(lost.survivor), request))?;
            done = matches!(&completion.outcome, Ok(Answer::Admin(reply)) if matches!(**reply, AdminReply::Done(_)));
            if done {
                break;
            }
            slog::info!(sim.world.setup.log, "recovery refused"; "outcome" => ?completion.outcome);
            // The survivor may not have detected the latest failures yet.
            sim.pass(SECONDS)?;
        }
        sim.world.coverage.add("recovery", if done { "done" } else { "refused" }, 1);
        if done && lost.group != GroupId::DIRECTORY {
            recovered.push(lost);
        }
    }
    // Check the groups only after all recoveries, because clients learn of new histories from the directory, which may
    // be recovered last.
    for lost in recovered {
        check_contents(sim, &lost)?;
        begins_new_sessions(sim, &lost)?;
    }
    Ok(())
}

/// Whether a running node is neither stopping nor removed from the cluster.
fn will_stay(world: &World, node: NodeId) -> bool {
    let is_given_up =
        world.roster.released.contains(&node) || world.record.references.directory().is_gone(node);
    !world.roster.dead.contains(&node) && !is_given_up
}

/// If no directory replica is left, picks a member whose cached partition map is used to recover the directory.
fn lost_directory(world: &World) -> Option<Lost> {
    let group = GroupId::DIRECTORY;
    let is_left = world.nodes().any(|(at, _)| world.replica(at, group).is_some_and(Group::votes));
    let admitted = world.nodes().filter_map(|(_, node)| {
        let map = node.map()?;
        let is_member = map.record(node.id()).is_some() && will_stay(world, node.id());
        is_member.then_some((node.id(), map.history))
    });
    let (survivor, history) = admitted.min().filter(|_| !is_left)?;
    Some(Lost { group, history, survivor, reloads: false, left: Vec::new() })
}

/// Submits a request through the client on host `at`, and runs until it completes.
pub(crate) fn ask(
    sim: &mut Cluster,
    at: usize,
    request: impl Into<Request>,
) -> Result<Completion, Violation> {
    let now = sim.world.now();
    let clock = sim.world.hosts[at].clock;
    let asked = sim.world.hosts[at]
        .client_mut()
        .and_then(|core| core.submit(clock.at(now), request, clock.at(now + TIMEOUT)).ok());
    sim.world.schedule_turn(at);
    while sim.world.now() <= now + TIMEOUT + SECONDS {
        sim.pass(STEP)?;
        while let Some(completion) = sim.world.hosts[at].poll_completion() {
            if Some(completion.op) == asked {
                return Ok(completion);
            }
        }
    }
    Err(Violation::new(Property::Live, format!("a request never completes: {}", sim.world)))
}

/// Checks that every client can write to the recovered group, and uses a new session for that.
fn begins_new_sessions(sim: &mut Cluster, lost: &Lost) -> Check {
    let Some((key, _)) = lost.left.first() else { return Ok(()) };
    let clients: Vec<usize> =
        sim.world.clients().filter(|at| sim.world.hosts[*at].actor().is_some()).collect();
    for at in clients {
        let value = value::encode(sim.world.record.history.next_value(), 8);
        let write = || Operation::put(key.clone(), value.clone());
        let mut completion = ask(sim, at, write())?;
        if matches!(completion.outcome, Err(Error::HistoryForked { .. })) {
            sim.world.coverage.add("recovery", "told_forked", 1);
            completion = ask(sim, at, write())?;
        }
        // The client may have opened a session in the new history for an earlier write. If that session has since
        // expired, retry once.
        let is_new = completion.session.is_some_and(|(session, _)| session.index >= FORKED);
        if is_new && matches!(completion.outcome, Err(Error::SessionExpired { maybe_applied: false, .. })) {
            completion = ask(sim, at, write())?;
        }
        let session = completion.session.map(|(session, _)| session.index);
        ensure!(
            matches!(completion.outcome, Ok(Answer::Applied { .. })) && session >= Some(FORKED),
            Definite,
            "{} wrote to the recovered group {} and got {completion:?}",
            sim.world.hosts[at].name,
            lost.group
        );
    }
    Ok(())
}

fn applied_value(group: &Group, key: &Bytes) -> Option<Bytes> {
    group.store()?.keys().get(key).map(|found| found.value)
}

/// The values that the disk of an emptied replica may give back for a key. They come from the reference log, so a disk that
/// has lost the state cannot vouch for itself. The replica has applied nothing since it freed its state, and its disk must
/// hold that state. Only if a fault has damaged the disk is an older state acceptable, or an empty one.
fn freed_values(world: &World, at: usize, group: &Group, key: &Bytes) -> Vec<Option<Bytes>> {
    let reference = world.record.references.get(group.id());
    let applied = group.broadcast().applied().0;
    let is_damaged = world.disks[at].is_damaged();
    let indexes = if is_damaged { 0 } else { applied }..=applied;
    let mut values: Vec<_> = indexes.map(|index| Some(reference?.model.get(key, index)?.value)).collect();
    values.dedup();
    values
}

/// The values that a key may get once a replica's whole log counts as decided.
fn unapplied_values(group: &Group, key: &Bytes) -> Vec<Option<Bytes>> {
    let log = group.broadcast();
    let mut contents = Vec::new();
    for entry in (log.applied().0..log.len().0).filter_map(|index| log.entry(LogIndex(index))) {
        match decode_whole::<Command>(&entry.copied().body, "command") {
            Ok(Command::Write { write: Write::Delete { key: written }, .. }) if written == *key => {
                contents.push(None);
            }
            Ok(Command::Write {
                write: Write::Put { key: written, value } | Write::Cas { key: written, value, .. },
                ..
            }) if written == *key => contents.push(Some(value)),
            _ => {}
        }
    }
    contents
}
