//! The states of single replicas and the steps between them, computed on demand.
//!
//! A group has far more states than its replicas, so the real code runs only once for each replica state and input.

use std::collections::BTreeSet;
use std::rc::Rc;

use haystack_instrument::mutation::Mutations;
use rustc_hash::FxHashMap;

use crate::bounds::{Bounds, Node};
use crate::packet::{PacketId, Packets};
use crate::panics::catch_quietly;
use crate::replica::Replica;
use crate::step::{Effects, Input};

/// A replica state's position in the [`Graph`].
pub(crate) type LocalId = u32;

/// The state of one replica.
pub(crate) struct Local {
    pub(crate) node: Node,
    /// See [`Replica::floor`].
    pub(crate) floor: u8,
    /// See [`Replica::inputs`].
    pub(crate) inputs: Rc<[Input]>,
    /// The step that first reached the state. `Broadcast` is not `Clone`, so it is rebuilt by replaying these.
    origin: Option<(LocalId, Input)>,
}

/// A replica's next state and the sorted packets that it sends, or the property that it violates.
pub(crate) type Outcome = Result<(LocalId, Rc<[PacketId]>), Rc<str>>;

pub(crate) struct Graph<'a> {
    pub(crate) bounds: &'a Bounds,
    pub(crate) mutations: Mutations,
    pub(crate) packets: Packets,
    pub(crate) locals: Vec<Local>,
    /// The events and the product's counters that each replica has reached.
    pub(crate) events: BTreeSet<(&'static str, Node)>,
    by_fingerprint: FxHashMap<u128, LocalId>,
    steps: FxHashMap<(LocalId, Input), Outcome>,
    /// The replica after the last step. Most inputs change nothing, so it often saves the next replay.
    latest: Option<(LocalId, Replica<'a>)>,
}

impl<'a> Graph<'a> {
    /// Creates the graph. Each replica's initial state has the replica's number as its ID.
    pub(crate) fn new(bounds: &'a Bounds, mutations: Mutations) -> Self {
        let mut graph = Self {
            bounds,
            mutations,
            packets: Packets::default(),
            locals: Vec::new(),
            events: BTreeSet::new(),
            by_fingerprint: FxHashMap::default(),
            steps: FxHashMap::default(),
            latest: None,
        };
        for node in 0..bounds.nodes() {
            graph.intern(node, &Replica::new(bounds, mutations, node), None);
        }
        graph
    }

    pub(crate) fn local(&self, id: LocalId) -> &Local {
        &self.locals[id as usize]
    }

    pub(crate) fn step(&mut self, from: LocalId, input: Input) -> Outcome {
        if let Some(outcome) = self.steps.get(&(from, input)) {
            return outcome.clone();
        }
        let outcome = self.run(from, input);
        self.steps.insert((from, input), outcome.clone());
        outcome
    }

    /// Checks the assumption under which the search drops stale packets: that they have no effect.
    ///
    /// Every replica state gets every stale packet that any execution has sent to it. If none has an effect, then by
    /// induction over the steps, executions with those packets reach no further state.
    pub(crate) fn ignores_stale_packets(&self) -> bool {
        (0..self.locals.len() as LocalId).all(|id| {
            let Local { node, floor, .. } = *self.local(id);
            let is_stale = |id: &PacketId| self.packets[*id].to == node && self.packets[*id].is_stale(floor);
            let stale: Vec<PacketId> = self.packets.ids().filter(is_stale).collect();
            stale.is_empty() || catch_quietly(|| self.ignores(id, &stale)) == Ok(true)
        })
    }

    fn ignores(&self, id: LocalId, stale: &[PacketId]) -> bool {
        let mut replica = self.rebuild(id);
        // Every step repeats these packets, whatever its input.
        let mut repeated = Effects::default();
        replica.announce(&mut repeated);
        let is_silent =
            |id: &PacketId| replica.step(Input::Deliver(*id), &self.packets).sent == repeated.sent;
        // One comparison at the end is much faster than one for each packet. It misses only effects that cancel out.
        stale.iter().all(is_silent) && self.by_fingerprint.get(&replica.fingerprint()) == Some(&id)
    }

    fn run(&mut self, from: LocalId, input: Input) -> Outcome {
        let node = self.local(from).node;
        let mut replica = match self.latest.take() {
            Some((id, replica)) if id == from => replica,
            _ => self.rebuild(from),
        };
        let effects = catch_quietly(|| replica.step(input, &self.packets))?;
        let counted = replica.counters().iter().filter(|counter| counter.count > 0);
        let events = counted.map(|counter| counter.name).chain(effects.events);
        self.events.extend(events.map(|event| (event, node)));
        let mut sent: Vec<_> = effects.sent.into_iter().map(|packet| self.packets.intern(packet)).collect();
        sent.sort_unstable();
        sent.dedup();
        let next = self.intern(node, &replica, Some((from, input)));
        self.latest = Some((next, replica));
        Ok((next, sent.into()))
    }

    fn intern(&mut self, node: Node, replica: &Replica<'_>, origin: Option<(LocalId, Input)>) -> LocalId {
        *self.by_fingerprint.entry(replica.fingerprint()).or_insert_with(|| {
            self.locals.push(Local { node, floor: replica.floor(), inputs: replica.inputs().into(), origin });
            self.locals.len() as LocalId - 1
        })
    }

    fn rebuild(&self, id: LocalId) -> Replica<'a> {
        let local = self.local(id);
        let Some((before, input)) = local.origin else {
            return Replica::new(self.bounds, self.mutations, local.node);
        };
        let mut replica = self.rebuild(before);
        replica.step(input, &self.packets);
        replica
    }
}
