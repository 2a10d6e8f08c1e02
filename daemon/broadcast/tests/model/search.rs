//! Visits the states of the whole group, in the order of the fewest steps that reach them (Dijkstra's algorithm).

use std::collections::BTreeSet;
use std::fmt;
use std::rc::Rc;

use haystack_instrument::mutation::Mutations;
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use crate::bounds::{Bounds, Feature, NODES_MAX, Node};
use crate::graph::{Graph, LocalId};
use crate::moves::{Goal, Move, Moves, Surroundings};
use crate::packet::{Body, PacketId};
use crate::trace::Counterexample;

/// The most states of a search in `cargo test`, which is a few seconds of work.
pub(crate) const SHORT_STATES_MAX: usize = 100_000;

/// The most states of a search in the soak.
pub(crate) const LONG_STATES_MAX: usize = 3_000_000;

type StateId = u32;

/// A move, by the state in which it is made, its replica, and its position among that replica's moves.
#[derive(Clone, Copy)]
struct Edge {
    from: StateId,
    node: Node,
    choice: u16,
}

/// The state of the group.
struct State {
    locals: [LocalId; NODES_MAX],
    /// The packets that were ever sent and are not stale, sorted. Delivery does not remove a packet, and is never
    /// forced, which covers all loss, duplication and reordering.
    network: Box<[PacketId]>,
    /// The length of the execution that `origin` ends.
    steps: u16,
    origin: Option<Edge>,
    is_subsumed: bool,
}

impl State {
    /// Whether this state makes `other`, which has the same replica states, redundant.
    ///
    /// A further packet never disables a step, and a further decision never hides a violation. Whatever follows `other`
    /// can therefore follow this state.
    fn subsumes(&self, other: &Self, goal: Goal) -> bool {
        let mut own = self.network.iter();
        (goal == Goal::Verdict || self.steps <= other.steps)
            && self.network.len() >= other.network.len()
            && other.network.iter().all(|packet| own.find(|own| *own >= packet) == Some(packet))
    }
}

pub(crate) enum Verdict {
    /// No execution within the bounds violates a property.
    Holds,
    /// With [`Goal::Shortest`], no execution within the bounds violates any property in fewer steps than this one.
    Violated(Counterexample),
    /// The search has reached its limit of states, and proves nothing.
    Unfinished,
    /// A stale packet has an effect, so the search proves nothing without [`Feature::StalePackets`].
    StalePacketMatters,
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Holds => f.write_str("all properties hold"),
            Self::Violated(execution) => write!(f, "counterexample:\n{execution}"),
            Self::Unfinished => {
                f.write_str("unfinished at the limit of states; raise it or lower the bounds")
            }
            Self::StalePacketMatters => f.write_str(
                "a message of a ballot below the promise has an effect; add the feature StalePackets",
            ),
        }
    }
}

pub(crate) struct Report {
    pub(crate) verdict: Verdict,
    /// The number of group states that were visited.
    pub(crate) states: usize,
    pub(crate) replica_states: usize,
    /// See [`Graph::events`].
    pub(crate) events: BTreeSet<(&'static str, Node)>,
    /// The logs that are decided in some execution.
    pub(crate) decided: Vec<Vec<u8>>,
}

struct Search<'a> {
    goal: Goal,
    graph: Graph<'a>,
    moves: Moves,
    states: Vec<State>,
    /// The states that are not subsumed, by their replica states.
    by_locals: FxHashMap<[LocalId; NODES_MAX], SmallVec<StateId, 4>>,
    /// The states to visit, by their number of steps.
    queue: Vec<Vec<StateId>>,
    visited: usize,
    /// The length and last move of the shortest violating execution so far.
    violation: Option<(u16, Edge)>,
}

/// Searches all executions within `bounds`, but visits at most `states_max` states.
pub(crate) fn explore(bounds: &Bounds, mutations: Mutations, goal: Goal, states_max: usize) -> Report {
    let mut search = Search {
        goal,
        graph: Graph::new(bounds, mutations),
        moves: Moves::new(goal),
        states: Vec::new(),
        by_locals: FxHashMap::default(),
        queue: Vec::new(),
        visited: 0,
        violation: None,
    };
    let locals = std::array::from_fn(|node| node as LocalId);
    search.add(State { locals, network: Box::default(), steps: 0, origin: None, is_subsumed: false });
    let verdict = search.run(states_max);
    let Graph { packets, locals, events, .. } = search.graph;
    let decided = packets.ids().filter_map(|id| match &packets[id].body {
        Body::Decision(log) => Some(log.clone()),
        _ => None,
    });
    Report {
        verdict,
        states: search.visited,
        replica_states: locals.len(),
        events,
        decided: decided.collect(),
    }
}

impl Search<'_> {
    fn run(&mut self, states_max: usize) -> Verdict {
        let mut steps = 0;
        // Moves differ in length, so the first violation need not be the shortest. Go on while a shorter one is possible.
        while steps < self.queue.len() && self.violation.is_none_or(|(found, _)| steps + 1 < found.into()) {
            for id in std::mem::take(&mut self.queue[steps]) {
                if self.states[id as usize].is_subsumed {
                    continue;
                }
                if self.visited == states_max {
                    return Verdict::Unfinished;
                }
                self.visit(id);
            }
            steps += 1;
        }
        if !self.graph.bounds.has(Feature::StalePackets) && !self.graph.ignores_stale_packets() {
            return Verdict::StalePacketMatters;
        }
        match self.violation {
            Some((_, last)) => Verdict::Violated(self.counterexample(last)),
            None => Verdict::Holds,
        }
    }

    fn visit(&mut self, from: StateId) {
        self.visited += 1;
        let moves: Vec<_> = (0..self.graph.bounds.nodes()).map(|node| self.moves_of(from, node)).collect();
        let edges = (0..).zip(&moves).flat_map(|(node, moves)| {
            (0..).zip(moves.iter()).map(move |(choice, next)| (Edge { from, node, choice }, next))
        });
        // A move that only adds packets leads to a state that subsumes this one, so the other moves can wait until then.
        let locals = self.states[from as usize].locals;
        let only_sends = |(edge, next): &(Edge, &Move)| {
            next.outcome.as_ref().is_ok_and(|(local, _)| *local == locals[usize::from(edge.node)])
        };
        match edges.clone().find(only_sends).filter(|_| self.goal == Goal::Verdict) {
            Some((edge, next)) => self.follow(edge, next),
            None => edges.for_each(|(edge, next)| self.follow(edge, next)),
        }
    }

    fn follow(&mut self, edge: Edge, next: &Move) {
        let steps = self.states[edge.from as usize].steps + next.inputs.len() as u16;
        match &next.outcome {
            Ok((local, sent)) => self.add(self.successor(edge, steps, *local, sent)),
            Err(_) if self.violation.is_some_and(|(found, _)| found <= steps) => {}
            Err(_) => self.violation = Some((steps, edge)),
        }
    }

    /// The ballot number below which packets to a replica are dropped.
    ///
    /// A replica's promise never falls, and it ignores lower ballots. Without their packets, executions that differ
    /// only in a finished ballot reach the same state. [`Graph::ignores_stale_packets`] checks the premise.
    fn floor(&self, local: LocalId) -> u8 {
        if self.graph.bounds.has(Feature::StalePackets) { 0 } else { self.graph.local(local).floor }
    }

    fn moves_of(&mut self, id: StateId, node: Node) -> Rc<[Move]> {
        let state = &self.states[id as usize];
        let mut floors = [0; NODES_MAX];
        for (floor, local) in floors.iter_mut().zip(state.locals).take(self.graph.bounds.nodes().into()) {
            *floor = self.floor(local);
        }
        let concerns =
            |id: &PacketId| self.graph.packets[*id].is_for(node) || self.graph.packets[*id].from == node;
        let packets = state.network.iter().copied().filter(concerns).collect();
        self.moves
            .get(&mut self.graph, Surroundings { local: state.locals[usize::from(node)], packets, floors })
    }

    fn successor(&self, edge: Edge, steps: u16, local: LocalId, sent: &[PacketId]) -> State {
        let before = &self.states[edge.from as usize];
        let mut locals = before.locals;
        let previous = std::mem::replace(&mut locals[usize::from(edge.node)], local);
        let mut network = [&before.network, sent].concat();
        let floor = self.floor(local);
        if floor > self.floor(previous) {
            let packets = &self.graph.packets;
            network.retain(|id| packets[*id].to != edge.node || !packets[*id].is_stale(floor));
        }
        network.sort_unstable();
        State { locals, network: network.into(), steps, origin: Some(edge), is_subsumed: false }
    }

    fn add(&mut self, state: State) {
        let rivals = self.by_locals.entry(state.locals).or_default();
        if rivals.iter().any(|rival| self.states[*rival as usize].subsumes(&state, self.goal)) {
            return;
        }
        rivals.retain(|rival| {
            let rival = &mut self.states[*rival as usize];
            rival.is_subsumed = state.subsumes(rival, self.goal);
            !rival.is_subsumed
        });
        let id = self.states.len() as StateId;
        rivals.push(id);
        let steps = usize::from(state.steps);
        if self.queue.len() <= steps {
            self.queue.resize_with(steps + 1, Vec::new);
        }
        self.queue[steps].push(id);
        self.states.push(state);
    }

    fn counterexample(&mut self, last: Edge) -> Counterexample {
        let edges = std::iter::successors(Some(last), |edge| self.states[edge.from as usize].origin);
        let edges: Vec<Edge> = edges.collect();
        let mut steps = Vec::new();
        let mut violation = None;
        for edge in edges.into_iter().rev() {
            let taken = &self.moves_of(edge.from, edge.node)[usize::from(edge.choice)];
            steps.extend(taken.inputs.iter().map(|input| (edge.node, *input)));
            violation = taken.outcome.clone().err();
        }
        Counterexample::new(&self.graph, &steps, &violation.expect("the last move violates a property"))
    }
}
