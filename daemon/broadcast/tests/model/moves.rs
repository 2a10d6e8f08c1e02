//! Combines a replica's steps into *moves*: any number of silent steps, and then one that adds a packet to the network.
//!
//! A step is silent if the network has all its packets already, or would drop them as stale. Restarts, buffering and
//! learning a known decision are examples. No other replica can tell that such a step happened, and it stays possible,
//! since the network keeps its packets. Every execution can therefore be reordered, without becoming longer, so that each
//! silent step directly precedes its replica's next step. The search thus needs only the states between moves. Silent
//! steps still run, so their violations are found.

use std::collections::VecDeque;
use std::collections::hash_map::Entry;
use std::rc::Rc;

use rustc_hash::{FxHashMap, FxHashSet};

use crate::bounds::NODES_MAX;
use crate::entries;
use crate::graph::{Graph, LocalId};
use crate::packet::{Body, EVERYONE, Packet, PacketId};
use crate::step::Input;

/// The number of cached surroundings at which the cache is emptied, to bound its memory.
const CACHED_MAX: usize = 500_000;

/// The part of a group's state that determines one replica's moves.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Surroundings {
    pub(crate) local: LocalId,
    /// The packets from or to the replica, and all decisions. Sorted.
    pub(crate) packets: Vec<PacketId>,
    /// For each replica, the ballot number below which packets to it are dropped.
    pub(crate) floors: [u8; NODES_MAX],
}

impl Surroundings {
    /// Whether sending the packet changes the network.
    fn is_new(&self, graph: &Graph<'_>, id: PacketId) -> bool {
        let packet = &graph.packets[id];
        let floor = self.floors.get(usize::from(packet.to));
        self.packets.binary_search(&id).is_err() && !floor.is_some_and(|floor| packet.is_stale(*floor))
    }

    fn after(&self, local: LocalId, sent: &[PacketId]) -> Self {
        let mut packets = [&self.packets, sent].concat();
        packets.sort_unstable();
        Self { local, packets, floors: self.floors }
    }
}

pub(crate) struct Move {
    pub(crate) inputs: Vec<Input>,
    /// The replica's next state and the new packets, or the violation in the last step.
    pub(crate) outcome: Result<(LocalId, Vec<PacketId>), Rc<str>>,
}

/// What the reductions must preserve.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Goal {
    /// Whether there is a violation.
    Verdict,
    /// Also the length of the shortest one, which takes more states.
    Shortest,
}

/// A cache of the moves in each of the surroundings.
pub(crate) struct Moves {
    goal: Goal,
    known: FxHashMap<Surroundings, Rc<[Move]>>,
}

impl Moves {
    pub(crate) fn new(goal: Goal) -> Self {
        Self { goal, known: FxHashMap::default() }
    }

    pub(crate) fn get(&mut self, graph: &mut Graph<'_>, surroundings: Surroundings) -> Rc<[Move]> {
        if self.known.len() >= CACHED_MAX {
            self.known.clear();
        }
        let moves = self.known.entry(surroundings).or_insert_with_key(|surroundings| {
            let moves = find(graph, surroundings);
            prune(graph, surroundings, moves, self.goal).into()
        });
        Rc::clone(moves)
    }
}

/// Searches the silent steps breadth first, so that each move has the fewest steps that give its outcome.
fn find(graph: &mut Graph<'_>, surroundings: &Surroundings) -> Vec<Move> {
    let deliveries = deliveries(graph, surroundings);
    let mut moves: Vec<Move> = Vec::new();
    let mut seen = FxHashSet::from_iter([surroundings.local]);
    let mut queue = VecDeque::from([(surroundings.local, Vec::new())]);
    while let Some((local, path)) = queue.pop_front() {
        let own = Rc::clone(&graph.local(local).inputs);
        for &input in own.iter().chain(&deliveries) {
            let inputs = || [&path[..], &[input]].concat();
            let outcome = graph.step(local, input).and_then(|(next, sent)| {
                let new: Vec<_> = sent.iter().copied().filter(|id| surroundings.is_new(graph, *id)).collect();
                check_agreement(graph, &surroundings.packets, &new)?;
                Ok((next, new))
            });
            match outcome {
                Ok((next, new)) if new.is_empty() => {
                    if seen.insert(next) {
                        queue.push_back((next, inputs()));
                    }
                }
                _ if moves.iter().any(|known| known.outcome == outcome) => {}
                _ => moves.push(Move { inputs: inputs(), outcome }),
            }
        }
    }
    moves
}

/// Drops each move whose silent steps can just as well come later: an earlier move sends the same packets or more, and
/// silent steps lead from its state to the same state. The search tries those steps in the replica's next move.
fn prune(graph: &mut Graph<'_>, surroundings: &Surroundings, moves: Vec<Move>, goal: Goal) -> Vec<Move> {
    let mut rest = VecDeque::from(moves);
    let mut kept = Vec::new();
    while let Some(first) = rest.pop_front() {
        if let Ok((local, sent)) = &first.outcome {
            let mut distances = None;
            rest.retain(|other| {
                let Ok((target, other_sent)) = &other.outcome else { return true };
                if !other_sent.iter().all(|packet| sent.contains(packet)) {
                    return true;
                }
                let distances = distances
                    .get_or_insert_with(|| silent_distances(graph, &surroundings.after(*local, sent)));
                let is_longer = |distance| first.inputs.len() + distance > other.inputs.len();
                distances.get(target).is_none_or(|distance| goal == Goal::Shortest && is_longer(*distance))
            });
        }
        kept.push(first);
    }
    kept
}

/// The states that silent steps reach, each with the fewest steps.
fn silent_distances(graph: &mut Graph<'_>, surroundings: &Surroundings) -> FxHashMap<LocalId, usize> {
    let deliveries = deliveries(graph, surroundings);
    let mut distances = FxHashMap::from_iter([(surroundings.local, 0)]);
    let mut queue = VecDeque::from([(surroundings.local, 0)]);
    while let Some((local, distance)) = queue.pop_front() {
        let own = Rc::clone(&graph.local(local).inputs);
        for &input in own.iter().chain(&deliveries) {
            if let Ok((next, sent)) = graph.step(local, input)
                && next != local
                && !sent.iter().any(|id| surroundings.is_new(graph, *id))
                && let Entry::Vacant(unseen) = distances.entry(next)
            {
                unseen.insert(distance + 1);
                queue.push_back((next, distance + 1));
            }
        }
    }
    distances
}

fn deliveries(graph: &Graph<'_>, surroundings: &Surroundings) -> Vec<Input> {
    let node = graph.local(surroundings.local).node;
    let is_deliverable =
        |packet: &Packet| packet.to == node || packet.to == EVERYONE && graph.bounds.has_reads();
    let packets = surroundings.packets.iter().copied();
    packets.filter(|id| is_deliverable(&graph.packets[*id])).map(Input::Deliver).collect()
}

/// Requires that of any two logs that were ever decided, one is a prefix of the other.
fn check_agreement(graph: &Graph<'_>, known: &[PacketId], new: &[PacketId]) -> Result<(), Rc<str>> {
    let decided = |id: &PacketId| match &graph.packets[*id].body {
        Body::Decision(log) => Some(log),
        _ => None,
    };
    for log in new.iter().filter_map(decided) {
        let differs = |other: &&Vec<u8>| !log.starts_with(other) && !other.starts_with(log);
        if let Some(other) = known.iter().filter_map(decided).find(differs) {
            let logs = [log, other].map(|log| entries::show(log));
            return Err(format!("agreement: {} is decided, but so was {}", logs[0], logs[1]).into());
        }
    }
    Ok(())
}
