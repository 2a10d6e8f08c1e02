//! Bootstrap: N processes with the same address list form exactly one cluster.
//!
//! The process with the lowest ID proposes a member list, and each of the others grants (accepts) it. The proposal
//! commits when all N have granted it, and a process grants only one proposal at a time. The proposer persists the
//! commit before acting on it or announcing it. Before granting, a process asks every initial member whether a cluster
//! already exists.
//!
//! A proposal is aborted in only two cases. Either its proposer abandons it before persisting the commit, which a
//! restarted proposer can tell from the identity file. Or a listed process that never granted the proposal refuses it
//! permanently.
//!
//! All N listed members are required: if any N hosts sufficed, six daemons that the network splits into two sets of
//! three could form two clusters (docs/internals/membership.md#bootstrap).
//!
//! # Steps
//!
//! 1. The initial members search for an existing cluster, by contacting each other and their seeds.
//! 2. The members must have distinct names, and agree on `founders`, `partitions` and `replicas`. Once all have responded,
//!    the member with the lowest ID sends the member list in a Propose message, which counts as its own grant.
//! 3. A node replies Grant if the list matches the members that it has found, and it has granted no other proposal. It
//!    replies Refuse if the proposal is invalid, or if the node already belongs to a cluster.
//! 4. Once it has every grant, the proposer sends Founded. It abandons the proposal if a member refuses, or restarts before
//!    granting.

mod changes;
mod discovery;
mod mandates;
mod peers;
mod proposals;
mod status;
mod undecided;

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{ClusterId, NodeId};
use haystack_wire::message::directory::{
    AUTO_PARTITIONS, BootstrapProposal, DirectoryMessage, NodeInfo, NodeState, PartitionMap, Standing,
};
use haystack_wire::message::maintenance::Mandate;
use haystack_wire::rng::Rng;
use haystack_wire::sorted::{SortedMap, SortedSet};
use xxhash_rust::xxh3::Xxh3;

use super::identity_file::{Grant, IdentityRecord, Intent, list_id};
use super::seniority::{Creation, mark};
use crate::config::Config;
use discovery::Discovery;
use peers::Seen;

/// How often a waiting process queries the status of its proposal.
const QUERY_PERIOD: Duration = Duration::from_millis(500);
/// How long a process waits for a proposal's outcome, or for its old cluster to answer, before its status message
/// suggests `--abandon-old-data`.
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Phase {
    /// Has granted nothing, and looks for the other initial members or an existing cluster.
    Seeking,
    /// Has proposed `list`, and collects grants.
    Counting { list: BootstrapProposal, grants: SortedSet<NodeId> },
    /// This process or a predecessor has granted `list`, and the outcome is unknown.
    Granted { list: BootstrapProposal },
    /// Is listed in the cluster's node table.
    Member { cluster: ClusterId },
    /// Belongs to a cluster that has not admitted this process.
    Standby { cluster: ClusterId },
}

/// An action for the node to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Send this message.
    Send {
        /// The recipient.
        to: NodeId,
        /// The message.
        message: DirectoryMessage,
    },
    /// Send a new introduction to all peers, because a phase change has been persisted.
    Announce(Standing, Option<ClusterId>),
    /// The bootstrap has committed with this process as a member: start the directory.
    Founded(BootstrapProposal),
    /// [`Bootstrap::contacts`] has changed.
    ContactsChanged,
}

/// One process's bootstrap state machine.
#[derive(Debug)]
pub struct Bootstrap {
    me: NodeInfo,
    config: Config,
    founders_hash: u64,
    identity: IdentityRecord,
    intent: Intent,
    phase: Phase,
    /// The last persisted phase and cluster. Only these are revealed to peers.
    announced: (Standing, Option<ClusterId>),
    /// Caches [`IdentityRecord::is_fenced`], which every request checks.
    is_fenced: bool,
    /// A recent reading of the wall clock in milliseconds since 1970, if the driver has one.
    wall_clock: Option<u64>,
    seen: SortedMap<NodeId, Seen>,
    /// The peers with a state directory of the cluster that an undecided process may fork.
    copies: SortedSet<NodeId>,
    /// The mandates that peers have sent.
    mandates: SortedMap<NodeId, Mandate>,
    /// Whether an operator has ordered this process to start a new cluster.
    is_ordered: bool,
    /// Where gossip with an unknown key is coming from.
    other_key: Option<SocketAddr>,
    discovery: Discovery,
    /// Clusters whose bootstrap this process granted and an administrator then abandoned.
    given_up: Vec<ClusterId>,
    /// A received proposal, held until this process has finished searching for an existing cluster.
    proposal: Option<BootstrapProposal>,
    next_query: Instant,
    /// When the wait for a proposal's outcome or for a cluster member began, and whether it has exceeded [`TIMEOUT`].
    waiting: (Instant, bool),
    rng: Rng,
    lsn: u64,
    persisted_lsn: u64,
    unsaved: bool,
    out: VecDeque<(u64, Output)>,
}

impl Bootstrap {
    /// Resumes from the identity file.
    ///
    /// # Panics
    /// If `identity` does not record `node` as the current process.
    pub fn new(
        config: &Config,
        node: NodeId,
        identity: IdentityRecord,
        intent: Intent,
        now: Instant,
        rng: Rng,
    ) -> Self {
        assert_eq!(identity.nodes.last(), Some(&node), "the identity file must record this process");
        let phase = match &identity.grant {
            Grant::None => Phase::Seeking,
            Grant::Granted { list, .. } => Phase::Granted { list: list.clone() },
            Grant::Founded { list: BootstrapProposal { cluster, .. } } | Grant::Joined { cluster } => {
                Phase::Standby { cluster: *cluster }
            }
        };
        let mut bootstrap = Self {
            me: config.info(node),
            founders_hash: founders_hash(&config.founders),
            config: config.clone(),
            is_fenced: identity.is_fenced(),
            wall_clock: None,
            identity,
            intent,
            announced: announced(&phase),
            phase,
            seen: SortedMap::new(),
            copies: SortedSet::new(),
            mandates: SortedMap::new(),
            is_ordered: false,
            other_key: None,
            discovery: Discovery::default(),
            given_up: Vec::new(),
            proposal: None,
            next_query: now,
            waiting: (now, false),
            rng,
            lsn: 0,
            persisted_lsn: 0,
            unsaved: false,
            out: VecDeque::new(),
        };
        bootstrap.give_up_inherited();
        if let Grant::Founded { list } = &bootstrap.identity.grant
            && list.founders.iter().any(|founder| founder.node == node)
        {
            // A durable founder has restarted, perhaps before the first map was decided.
            bootstrap.become_member(list.clone());
        }
        bootstrap.reconsider(now);
        bootstrap
    }

    /// Aborts a proposal that this daemon made before it restarted. This is safe: no commit was persisted, so none was
    /// announced.
    fn give_up_inherited(&mut self) {
        let Phase::Granted { list } = &self.phase else { return };
        if self.identity.knows(list.proposer) {
            self.drop_grant(list_id(list));
        }
    }

    /// The first message to a peer.
    pub fn introduction(&self) -> DirectoryMessage {
        // Nodes join only through members, and none should join a fenced cluster.
        let is_closed = self.is_fenced && self.announced.0 == Standing::Member;
        DirectoryMessage::Introduce {
            info: self.me.clone(),
            standing: if is_closed { Standing::Standby } else { self.announced.0 },
            cluster: self.announced.1,
            founders_hash: self.founders_hash,
            partitions: self.config.partitions,
            degree: self.config.replicas,
            succeeds: self.identity.predecessors().collect(),
        }
    }

    /// The last persisted phase.
    pub const fn standing(&self) -> Standing {
        self.announced.0
    }

    /// The cluster that this process belongs to, according to the last persisted phase.
    pub const fn cluster(&self) -> Option<ClusterId> {
        self.announced.1
    }

    /// Whether bootstrapping or joining is complete.
    pub const fn is_settled(&self) -> bool {
        matches!(self.phase, Phase::Member { .. } | Phase::Standby { .. })
    }

    /// The earlier processes that used this state directory, newest first.
    pub fn predecessors(&self) -> Vec<NodeId> {
        self.identity.predecessors().collect()
    }

    /// The proposal that created the cluster, if this process or a predecessor granted it.
    pub const fn bootstrap_proposal(&self) -> Option<&BootstrapProposal> {
        if let Grant::Founded { list } = &self.identity.grant { Some(list) } else { None }
    }

    fn is_fork_of(&self, cluster: Option<ClusterId>) -> bool {
        self.intent.inventory().is_some_and(|own| Some(own.origin) == cluster)
    }

    /// Hash of the configured founders.
    pub const fn founders_hash(&self) -> u64 {
        self.founders_hash
    }

    /// Takes the next bootstrap step, if its conditions are met.
    fn reconsider(&mut self, now: Instant) {
        match &self.phase {
            Phase::Seeking => {
                self.advance_discovery(now);
                let existing = self.seen.values().find(|seen| {
                    seen.standing == Standing::Member
                        && seen.up
                        && !self.is_fork_of(seen.cluster)
                        && self.may_follow(seen)
                });
                if let Some((cluster, addr)) = existing.and_then(|seen| Some((seen.cluster?, seen.info.addr)))
                {
                    self.remember_member(addr);
                    self.discovery = Discovery::default();
                    self.proposal = None;
                    self.set_fenced(false);
                    self.identity.grant = Grant::Joined { cluster };
                    self.is_fenced = self.identity.is_fenced();
                    self.save();
                    self.enter(Phase::Standby { cluster });
                } else if self.all_founders_ready() && self.blocker().is_none() {
                    self.grant_or_propose(now);
                }
            }
            Phase::Counting { list, .. } => {
                // A listed process that was replaced before granting can never grant, so the proposal cannot commit.
                let replaced = list.founders.iter().any(|founder| {
                    founder.node != self.me.node
                        && self.seen_at(founder.addr).is_some_and(|seen| seen.info.node != founder.node)
                });
                if replaced {
                    self.give_up(list.clone());
                }
            }
            Phase::Granted { .. } | Phase::Member { .. } | Phase::Standby { .. } => {}
        }
    }

    /// The configured partition count and replication factor.
    const fn terms(&self) -> (u32, u32) {
        (self.config.partitions, self.config.replicas)
    }

    fn all_founders_ready(&self) -> bool {
        // Any other daemon only joins.
        self.config.is_founder()
            && self.intent != Intent::Rejoin
            && !self.is_fenced
            && self.namesake().is_none()
            && self.fork_obstacle().is_none()
            && self.config.founders.iter().filter(|addr| **addr != self.me.addr).all(|addr| {
                self.seen_at(*addr).is_some_and(|seen| {
                    seen.up
                        && seen.standing == Standing::Founding
                        && seen.founders_hash == self.founders_hash
                        && seen.terms == self.terms()
                })
            })
    }

    fn grant_or_propose(&mut self, now: Instant) {
        if let Some(list) = self.proposal.take() {
            self.consider(now, list);
            return;
        }
        let mut founders = Vec::with_capacity(self.config.founders.len());
        for addr in &self.config.founders {
            if *addr == self.me.addr {
                founders.push(self.me.clone());
            } else if let Some(seen) = self.seen_at(*addr) {
                founders.push(NodeInfo { addr: *addr, ..seen.info.clone() });
            }
        }
        let lowest = founders.iter().map(|founder| founder.node).min();
        if lowest != Some(self.me.node) || founders.len() != self.config.founders.len() {
            return;
        }
        let list = BootstrapProposal {
            proposer: self.me.node,
            cluster: self.new_cluster_id(),
            partitions: self.config.initial_partitions(),
            degree: self.config.replicas,
            founders,
        };
        self.identity.grant = Grant::Granted { list: list.clone(), by: self.me.node };
        self.save();
        self.tell_all(&list, &DirectoryMessage::Propose(list.clone()));
        let grants = SortedSet::from([self.me.node]);
        self.enter(Phase::Counting { list, grants });
        self.count(now);
    }

    fn new_cluster_id(&mut self) -> ClusterId {
        // Only an operator who knows that no other cluster exists skips the search.
        let least = if self.config.bootstrap_delay.is_zero() { Mandate::Ordered } else { Mandate::Presumed };
        let mandate = self.mandate().max(least);
        let random = self.rng.bytes();
        let predecessor = mark(self.config.shared.extension.cluster);
        self.wall_clock
            .map_or(ClusterId(random), |unix_ms| Creation { unix_ms, mandate, predecessor }.id(random))
    }

    /// Handles any bootstrap message other than an introduction.
    pub fn on_message(&mut self, now: Instant, from: NodeId, message: DirectoryMessage) {
        match message {
            DirectoryMessage::Propose(list) => self.on_propose(now, from, list),
            DirectoryMessage::Grant { list: id } => {
                if let Phase::Counting { list, grants } = &mut self.phase
                    && list_id(list) == id
                    && list.founders.iter().any(|founder| founder.node == from)
                {
                    grants.insert(from);
                    self.count(now);
                }
            }
            DirectoryMessage::Refuse { list: id } => {
                if let Phase::Counting { list, .. } = &self.phase
                    && list_id(list) == id
                    && list.founders.iter().any(|founder| founder.node == from)
                {
                    self.give_up(list.clone());
                }
            }
            DirectoryMessage::Founded(list) => self.on_founded(list),
            DirectoryMessage::Query { list, subject, proposer } => {
                self.on_query(from, list, subject, proposer)
            }
            DirectoryMessage::Status { list, subject, status, founded } => {
                self.on_status(now, list, subject, status, founded);
            }
            DirectoryMessage::Introduce { .. }
            | DirectoryMessage::MapPull { .. }
            | DirectoryMessage::Map(_)
            | DirectoryMessage::MapDelta(_) => {}
        }
    }

    fn on_propose(&mut self, now: Instant, from: NodeId, list: BootstrapProposal) {
        let id = list_id(&list);
        // With `auto`, the proposer chooses the number of partitions.
        let sound = list.proposer == from
            && [AUTO_PARTITIONS, list.partitions].contains(&self.config.partitions)
            && list.degree == self.config.replicas
            && list.founders.iter().map(|founder| founder.node).min() == Some(from)
            && list.founders.iter().any(|founder| founder.node == self.me.node)
            && founders_hash(&list.founders.iter().map(|founder| founder.addr).collect::<Vec<_>>())
                == self.founders_hash;
        if !sound || self.identity.refused.contains(&id) {
            self.send(from, DirectoryMessage::Refuse { list: id });
            return;
        }
        match &self.phase {
            Phase::Seeking => {
                self.proposal = Some(list);
                self.reconsider(now);
            }
            Phase::Granted { list: granted } if list_id(granted) == id => {
                self.send(from, DirectoryMessage::Grant { list: id });
            }
            // Stay silent: the proposal already granted may still be aborted, and the new proposer retries. A refusal
            // is permanent, so it would needlessly abort the new proposal.
            Phase::Granted { .. } | Phase::Counting { .. } => {}
            Phase::Member { .. } | Phase::Standby { .. } => {
                self.send(from, DirectoryMessage::Refuse { list: id });
            }
        }
    }

    /// Grants a proposal, unless it was refused earlier. Called once the search has found no existing cluster.
    fn consider(&mut self, now: Instant, list: BootstrapProposal) {
        let id = list_id(&list);
        if self.identity.refused.contains(&id) {
            self.send(list.proposer, DirectoryMessage::Refuse { list: id });
            return;
        }
        self.identity.grant = Grant::Granted { list: list.clone(), by: self.me.node };
        self.save();
        self.send(list.proposer, DirectoryMessage::Grant { list: id });
        self.next_query = now + QUERY_PERIOD;
        self.waiting = (now, false);
        self.enter(Phase::Granted { list });
    }

    fn count(&mut self, now: Instant) {
        let Phase::Counting { list, grants } = &self.phase else { return };
        if grants.len() < list.founders.len() {
            return;
        }
        let list = list.clone();
        self.identity.grant = Grant::Founded { list: list.clone() };
        self.save();
        self.tell_all(&list, &DirectoryMessage::Founded(list.clone()));
        self.next_query = now + QUERY_PERIOD;
        self.become_member(list);
    }

    fn on_founded(&mut self, list: BootstrapProposal) {
        let known = matches!(&self.phase, Phase::Granted { list: granted } if *granted == list);
        if !known {
            return;
        }
        self.identity.grant = Grant::Founded { list: list.clone() };
        self.save();
        if list.founders.iter().any(|founder| founder.node == self.me.node) {
            self.become_member(list);
        } else {
            // The member list names a predecessor, not this process, which must therefore be admitted as a new node.
            self.enter(Phase::Standby { cluster: list.cluster });
        }
    }

    fn become_member(&mut self, list: BootstrapProposal) {
        let cluster = list.cluster;
        self.push(Output::Founded(list));
        self.enter(Phase::Member { cluster });
    }

    /// The cluster's initial partition count if this process is an initial member, and otherwise 0.
    pub fn partitions_of(&self, cluster: ClusterId) -> u32 {
        let (Grant::Granted { list, .. } | Grant::Founded { list }) = &self.identity.grant else { return 0 };
        let founder = list.founders.iter().any(|founder| founder.node == self.me.node);
        if founder && list.cluster == cluster { list.partitions } else { 0 }
    }

    /// Becomes a member if the map lists this process.
    pub fn on_map(&mut self, map: &PartitionMap) {
        self.remember_members(map);
        if let Phase::Standby { cluster } = self.phase
            && cluster == map.cluster
            && !self.gave_up(cluster)
            && map.record(self.me.node).is_some_and(|record| record.state != NodeState::Gone)
        {
            self.enter(Phase::Member { cluster });
        }
    }

    /// Periodically queries the status of a pending proposal.
    pub fn handle_timeout(&mut self, now: Instant) {
        if now < self.next_query {
            return;
        }
        self.next_query = now + QUERY_PERIOD;
        if matches!(self.phase, Phase::Standby { cluster } if self.reachable_members(cluster) > 0) {
            self.waiting = (now, false);
        }
        self.waiting.1 = now.saturating_since(self.waiting.0) >= TIMEOUT;
        match &self.phase {
            Phase::Granted { list } => {
                let id = list_id(list);
                let proposer = list.proposer;
                for NodeInfo { node: subject, addr, .. } in list.founders.clone() {
                    let asked = self.seen_at(addr).filter(|seen| seen.up).map(|seen| seen.info.node);
                    if let Some(to) = asked {
                        self.send(to, DirectoryMessage::Query { list: id, subject, proposer });
                    }
                }
            }
            Phase::Counting { list, grants } => {
                let list = list.clone();
                let grants = grants.clone();
                for founder in list.founders.iter().filter(|founder| !grants.contains(&founder.node)) {
                    self.send(founder.node, DirectoryMessage::Propose(list.clone()));
                }
            }
            // The previous proposal may have been aborted, so try again.
            Phase::Seeking => self.reconsider(now),
            Phase::Member { .. } | Phase::Standby { .. } => {}
        }
    }

    /// When `handle_timeout` is due. `None` once this process is a member.
    pub fn poll_timeout(&self) -> Option<Instant> {
        (!matches!(self.phase, Phase::Member { .. })).then_some(self.next_query)
    }

    /// The member addresses recorded in the identity file.
    pub fn members(&self) -> &[SocketAddr] {
        &self.identity.members
    }

    /// The sequence number and new contents of the identity file, if it has changed.
    pub fn poll_persist(&mut self) -> Option<(u64, Vec<u8>)> {
        core::mem::take(&mut self.unsaved).then(|| (self.lsn, self.identity.encode()))
    }

    /// Whether identity record `lsn` is not persisted yet.
    pub const fn awaits(&self, lsn: u64) -> bool {
        lsn > self.persisted_lsn
    }

    /// Whether every awaited identity record is persisted.
    pub const fn is_persisted(&self) -> bool {
        !self.awaits(self.lsn)
    }

    /// Reports that the identity file is on disk up to record `lsn`.
    pub fn handle_persisted(&mut self, lsn: u64) {
        self.persisted_lsn = self.persisted_lsn.max(lsn);
    }

    /// The next output, once the state that it depends on is persisted.
    pub fn poll_output(&mut self) -> Option<Output> {
        let (_, output) = self.out.pop_front_if(|(lsn, _)| *lsn <= self.persisted_lsn)?;
        if let Output::Announce(standing, cluster) = output {
            self.announced = (standing, cluster);
        }
        Some(output)
    }

    fn save(&mut self) {
        self.lsn += 1;
        self.unsaved = true;
    }

    fn enter(&mut self, phase: Phase) {
        self.phase = phase;
        self.announce();
    }

    fn announce(&mut self) {
        let (standing, cluster) = announced(&self.phase);
        self.push(Output::Announce(standing, cluster));
    }

    fn push(&mut self, output: Output) {
        self.out.push_back((self.lsn, output));
    }

    fn send(&mut self, to: NodeId, message: DirectoryMessage) {
        self.push(Output::Send { to, message });
    }

    fn tell_all(&mut self, list: &BootstrapProposal, message: &DirectoryMessage) {
        let me = self.me.node;
        for founder in list.founders.iter().filter(|founder| founder.node != me) {
            self.push(Output::Send { to: founder.node, message: message.clone() });
        }
    }
}

/// The phase and cluster as reported to peers.
const fn announced(phase: &Phase) -> (Standing, Option<ClusterId>) {
    match phase {
        Phase::Member { cluster } => (Standing::Member, Some(*cluster)),
        Phase::Standby { cluster } => (Standing::Standby, Some(*cluster)),
        Phase::Seeking | Phase::Counting { .. } | Phase::Granted { .. } => (Standing::Founding, None),
    }
}

/// Hash of a list of founders, whatever its order.
fn founders_hash(founders: &[SocketAddr]) -> u64 {
    let sorted: BTreeSet<String> = founders.iter().map(SocketAddr::to_string).collect();
    let mut hash = Xxh3::new();
    for addr in sorted {
        hash.update(addr.as_bytes());
        hash.update(b"\n");
    }
    hash.digest()
}

#[cfg(test)]
mod tests;
