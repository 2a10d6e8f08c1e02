//! Keeps a copy of a state directory away from the cluster that it was copied from.
//!
//! A copied disk looks the same as a disk that has moved to another host; only the cluster knows whether the original
//! still runs or has written more. So a node that restarts with its stored ID first *vets* each address: it sends an
//! [`Inquiry`], and connects only if the answer shows no sign that the node is a copy.
//!
//! A link or a single gossip message from a copy would already do harm. Its higher boot number would displace the original,
//! and its witness records would make healthy nodes give up their IDs. An inquiry changes nothing at the receiver, and
//! costs one round trip per start.
//!
//! # Witnesses
//!
//! Each peer lazily stores the newest boot and batch number that it has heard from a node, and is then a *witness* of that
//! node. A node reports these numbers every 300 ms, and gets them back in answers to its inquiries and on each new link. If
//! its disk lacks that batch, the disk was rolled back. This is also the only defence against a disk that silently drops
//! its last write, which looks like a torn write.
//!
//! If a rolled-back majority passes unnoticed, a newer replica later meets a ballot whose log lacks its decided entries. It
//! reports that, saves its state in quarantine, and is rebuilt.
//!
//! # Answers
//!
//! | The answer shows | The node |
//! |---|---|
//! | Nothing against it | Contacts the address |
//! | A duplicate that the peer keeps hearing, later writes from another address, or its own ID if it has moved | Marks its directory as a copy, and exits. Once it has had a link, it only ignores the address |
//! | Later writes from its own address | Rejoins under a new ID |
//! | Its own ID if it has not moved, or a peer that lacks a boot seen elsewhere | Ignores the address |
//!
//! - Only configured addresses and those in the map can stop a node. Otherwise booting a retired host would stop a cluster
//!   that has moved.
//! - A node at a new address is *held* for 2 s: it accepts no peers and serves nothing. It also removes unvetted addresses
//!   from the maps that it hands out, since clients would follow them to the original.
//! - A peer that makes contact has vetted this node, and is trusted. So are the members that its gossip names.
//! - A node with a new ID has no witnesses. If its configuration names none of the addresses that it remembers, it does not
//!   use them.
//! - Vetting can miss a peer, so receivers also ignore a second process of a node while the first responds.
//!
//! If a process was silent when a later boot of its node linked, it gets that boot's number in answer to its pings. It then
//! reopens its directory, and is vetted like any other.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::NodeId;
use haystack_wire::message::copies::Inquiry;
use haystack_wire::sorted::SortedMap;

/// The time between rounds of inquiries. Waiting periods are counted in rounds, so they do not elapse while the process
/// is paused.
const ROUND: Duration = Duration::from_millis(250);
/// For how many rounds a node that starts at a new address only sends inquiries, to find out whether it is a copy of a
/// running node.
const PROBATION_ROUNDS: u32 = 8;
/// For how many rounds a peer must keep reporting another process with this node's ID before the report is believed. A
/// peer still reports a process for one second after that process has exited.
const DUPLICATE_ROUNDS: u32 = 12;
/// For how many rounds an address stays vetted if no link or gossip follows. Another process may have the address after
/// that.
const PASSED_ROUNDS: u32 = 20;

/// How the node's start differs from its previous run.
#[derive(Clone, Debug, Default)]
pub struct Situation {
    /// Whether the node resumes a stored ID. A node with a new ID sends no inquiries, since peers know nothing about
    /// it.
    pub resumes: bool,
    /// The node's previous address, if that has changed.
    pub moved_from: Option<SocketAddr>,
    /// Whether the configuration lists none of the node's remembered addresses, as in a restore drill.
    pub is_reconfigured: bool,
    /// The peers that must all answer an inquiry before the node may rejoin. Empty unless the node's files were
    /// restored in place from a copy.
    pub witnesses: SortedMap<NodeId, SocketAddr>,
}

/// How the node knows an address, from the weakest source to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// A former address of a member. An answer from such an address never makes this node shut down.
    Remembered,
    /// The address is in the partition map.
    Mapped,
    /// The address is in `founders` or `seeds`.
    Configured,
}

/// What a peer's answer to an inquiry reveals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finding {
    /// The peer knows this node and has no objection.
    Confirmed,
    /// The peer does not know this node.
    Unknown,
    /// The peer has no objection, but is being vetted itself.
    Held,
    /// The peer has this node's ID.
    SameId,
    /// The peer hears another process with this node's ID, at this address.
    Duplicate(SocketAddr),
    /// The peer has seen writes by this node that the local disk lacks, and last knew this node at its current address.
    RolledBack,
    /// The peer has seen writes by this node that the local disk lacks, and last knew this node at the given, different
    /// address.
    ContinuedAt(SocketAddr),
    /// The peer runs on an outdated copy of a member's disk.
    OutdatedPeer,
}

/// The evidence that the state directory is a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Evidence {
    /// The original node is still running.
    #[error("a node with the same id is running at {0}")]
    Running(SocketAddr),
    /// The original node wrote more after the copy was made.
    #[error("the node at {0} has written more since the copy was made")]
    Outdated(SocketAddr),
}

/// What the node must do about an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The state directory is a copy. Stop until an operator decides how to use it.
    Copy(Evidence),
    /// The disk was rolled back. Give up the node ID and rejoin with a new one.
    RolledBack,
    /// The peer belongs to another copy of the cluster. Log a warning, and do not contact its address.
    Diverged,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Asking,
    /// The first and the latest round in which a duplicate was reported.
    Disputed(u32, u32),
    /// The address passed vetting in the given round.
    Passed(u32),
    /// A peer at this address has a link to this node, or gossip has reported a member at it.
    Trusted,
    Blocked,
}

#[derive(Debug)]
struct Target {
    /// Identifies this target in inquiry tokens. An answer's source address is not enough, because a multi-homed peer
    /// may answer from a different address.
    id: u32,
    source: Source,
    state: State,
}

/// Decides which addresses the node may contact.
#[derive(Debug)]
pub struct Vetting {
    me: NodeId,
    situation: Situation,
    targets: BTreeMap<SocketAddr, Target>,
    next_id: u32,
    round: u32,
    next_round: Instant,
    /// The sources of the addresses that have confirmed this node.
    confirmed_by: BTreeSet<Source>,
    has_linked: bool,
    has_failed: bool,
}

impl Vetting {
    /// Creates the vetting state. `nonce` must differ between boots, so that answers to an earlier boot's inquiries are
    /// ignored.
    pub const fn new(me: NodeId, situation: Situation, nonce: u32, now: Instant) -> Self {
        Self {
            me,
            situation,
            targets: BTreeMap::new(),
            next_id: nonce,
            round: 0,
            next_round: now,
            confirmed_by: BTreeSet::new(),
            has_linked: false,
            has_failed: false,
        }
    }

    /// Whether vetting applies to this start of the node. If not, every address may be contacted.
    pub const fn is_active(&self) -> bool {
        self.situation.resumes || self.situation.is_reconfigured
    }

    /// Replaces the addresses that the node would contact.
    pub fn set_targets(&mut self, addrs: BTreeMap<SocketAddr, Source>) {
        self.targets.retain(|addr, _| addrs.contains_key(addr));
        let state = if self.situation.resumes { State::Asking } else { State::Passed(0) };
        for (addr, source) in addrs {
            let new = || {
                self.next_id = self.next_id.wrapping_add(1);
                Target { id: self.next_id, source, state }
            };
            self.targets.entry(addr).or_insert_with(new).source = source;
        }
    }

    /// Trusts an address at which gossip reports a member. Gossip comes only from peers that passed or performed
    /// vetting.
    pub fn trust(&mut self, addr: SocketAddr) {
        self.targets.entry(addr).and_modify(|target| target.state = State::Trusted);
    }

    /// Updates the address of `node`, if it is a witness that has yet to answer.
    pub fn locate_witness(&mut self, node: NodeId, addr: SocketAddr) {
        self.situation.witnesses.entry(node).and_modify(|at| *at = addr);
    }

    /// Records that a peer link has come up. From now on clients may depend on this node, so it no longer shuts down on
    /// evidence that it is a copy.
    pub fn handle_link_up(&mut self, addr: SocketAddr) {
        self.has_linked = true;
        self.trust(addr);
    }

    /// Starts the next round, and returns its inquiries.
    pub fn handle_timeout(&mut self, now: Instant) -> Vec<(SocketAddr, Inquiry)> {
        let was_held = self.is_held();
        self.round = self.round.saturating_add(1);
        self.next_round = now + if was_held || self.round < PROBATION_ROUNDS { ROUND } else { 2 * ROUND };
        for target in self.targets.values_mut() {
            let has_expired = match target.state {
                // The peer that reported a duplicate has gone silent. Drop its report, or this node would wait forever.
                State::Disputed(_, latest) => self.round - latest > DUPLICATE_ROUNDS,
                State::Passed(round) => self.round - round > PASSED_ROUNDS,
                State::Asking | State::Trusted | State::Blocked => false,
            };
            if has_expired {
                target.state = State::Asking;
            }
        }
        let inquiry = |id| Inquiry { node: self.me, token: u64::from(id) << 32 | u64::from(self.round) };
        self.open_targets().map(|(addr, target)| (*addr, inquiry(target.id))).collect()
    }

    /// When the next round is due.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let expires = |target: &Target| self.situation.resumes && matches!(target.state, State::Passed(_));
        (self.is_on_probation() || self.open_targets().next().is_some() || self.targets.values().any(expires))
            .then_some(self.next_round)
    }

    /// The address and the round of the inquiry with this token.
    pub fn resolve(&self, token: u64) -> Option<(SocketAddr, u32)> {
        let (addr, _) = self.targets.iter().find(|(_, target)| u64::from(target.id) == token >> 32)?;
        Some((*addr, token as u32))
    }

    /// Handles the answer to the inquiry that went to `addr` in `round`. `member` is the answering node, if the
    /// partition map lists it.
    pub fn handle_answer(
        &mut self,
        addr: SocketAddr,
        round: u32,
        member: Option<NodeId>,
        finding: Finding,
    ) -> Option<Verdict> {
        let target = self.targets.get_mut(&addr).filter(|target| target.is_open() && !self.has_failed)?;
        let evidence = match (finding, target.state) {
            (Finding::Confirmed | Finding::Unknown | Finding::Held, _) => {
                target.state =
                    if finding == Finding::Held { State::Asking } else { State::Passed(self.round) };
                self.confirmed_by.extend((finding == Finding::Confirmed).then_some(target.source));
                // Stop waiting for the witness that answered. An answer from an unknown node counts for the witness
                // whose address that node has taken over.
                self.situation
                    .witnesses
                    .retain(|node, at| member.map_or(*at != addr, |member| *node != member));
                return None;
            }
            (Finding::RolledBack, _) if target.source > Source::Remembered => {
                self.has_failed = true;
                return Some(Verdict::RolledBack);
            }
            // The duplicate is confirmed: this inquiry was sent long after the first report arrived, so the repeated
            // report cannot be a delayed one.
            (Finding::Duplicate(at), State::Disputed(first, _))
                if round.saturating_sub(first) >= DUPLICATE_ROUNDS =>
            {
                Some(Evidence::Running(at))
            }
            (Finding::Duplicate(_), state) => {
                let first = if let State::Disputed(first, _) = state { first } else { self.round };
                target.state = State::Disputed(first, self.round);
                return None;
            }
            // If two processes with the same ID start together, the one whose address has changed counts as the copy.
            (Finding::SameId, _) => self.situation.moved_from.map(|_| Evidence::Running(addr)),
            (Finding::ContinuedAt(at), _) => Some(Evidence::Outdated(at)),
            (Finding::RolledBack | Finding::OutdatedPeer, _) => None,
        };
        target.state = State::Blocked;
        let evidence = evidence.filter(|_| !self.has_linked && target.source > Source::Remembered);
        self.has_failed = evidence.is_some();
        Some(evidence.map_or(Verdict::Diverged, Verdict::Copy))
    }

    /// Whether the node must neither talk to peers nor serve clients.
    pub fn is_held(&self) -> bool {
        let is_disputed = |target: &Target| {
            matches!(target.state, State::Disputed(..)) && target.source > Source::Remembered
        };
        self.has_failed
            || self.is_on_probation()
            || !self.situation.witnesses.is_empty()
            || !self.has_linked && self.targets.values().any(is_disputed)
    }

    /// Whether the node must not contact this address, even if it is not [held](Self::is_held).
    pub fn withholds(&self, addr: SocketAddr) -> bool {
        self.targets.get(&addr).is_some_and(|target| match target.state {
            State::Trusted => false,
            State::Passed(_) => self.avoids(target),
            State::Asking | State::Disputed(..) | State::Blocked => true,
        })
    }

    /// Whether the node may contact only its configured addresses. This restriction on a reconfigured node ends once
    /// both a configured peer and a peer from the stored map have confirmed the node, which shows that they are one
    /// cluster.
    pub fn is_apart(&self) -> bool {
        self.situation.is_reconfigured
            && !(self.confirmed_by.contains(&Source::Configured)
                && self.confirmed_by.contains(&Source::Mapped))
    }

    /// Whether an answer from this address has shown another copy of the cluster.
    pub fn is_blocked(&self, addr: SocketAddr) -> bool {
        self.targets.get(&addr).is_some_and(|target| target.state == State::Blocked)
    }

    /// Whether any peer link has come up.
    pub const fn has_linked(&self) -> bool {
        self.has_linked
    }

    /// The circumstances of the start, with the witnesses that have yet to answer.
    pub const fn situation(&self) -> &Situation {
        &self.situation
    }

    const fn is_on_probation(&self) -> bool {
        self.situation.moved_from.is_some() && self.round <= PROBATION_ROUNDS
    }

    fn avoids(&self, target: &Target) -> bool {
        target.source < Source::Configured && self.is_apart()
    }

    /// The addresses that still get inquiries. Once a reconfigured node is no longer held, it stops asking its former
    /// peers: if the original cluster starts later, its first node would not know of a duplicate and would wrongly
    /// confirm this node.
    fn open_targets(&self) -> impl Iterator<Item = (&SocketAddr, &Target)> {
        let is_held = self.is_held();
        self.targets.iter().filter(move |(_, target)| target.is_open() && (is_held || !self.avoids(target)))
    }
}

impl Target {
    const fn is_open(&self) -> bool {
        matches!(self.state, State::Asking | State::Disputed(..))
    }
}
