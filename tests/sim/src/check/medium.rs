//! Checks that every vote a durable node has sent can be recovered by replaying only its synced bytes.
//!
//! The checker replays a node's disk at each start, for its first vote in each view and round, and for a sample of the
//! other acknowledgements, decisions and writes.

use std::collections::BTreeMap;

use haystack_core::broadcast::Vote;
use haystack_core::config::Config;
use haystack_core::group::Group;
use haystack_core::node::Node;
use haystack_core::storage::{self, DATA};
use haystack_kit::Disk;
use haystack_wire::Instant;
use haystack_wire::ids::{Ballot, Boot, GroupId, LogIndex, NodeId, Slot, ViewId};
use haystack_wire::message::broadcast::BroadcastMessage;

use super::references::ReferenceLogs;
use super::{Check, Property, Violation, ensure};
use crate::disk::Files;

/// The sender's promise and log position, as stated in a consensus message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Claim {
    view: ViewId,
    promised: Ballot,
    log: (Ballot, LogIndex),
}

impl Claim {
    pub(crate) fn of(view: ViewId, message: &BroadcastMessage) -> Option<Self> {
        let (promised, log) = match *message {
            BroadcastMessage::Prepare { ballot, .. } => (ballot, Default::default()),
            BroadcastMessage::Promise { ballot, accepted_round, len, .. } => (ballot, (accepted_round, len)),
            BroadcastMessage::Accepted { ballot, len, .. } => (ballot, (ballot, len)),
            _ => return None,
        };
        Some(Self { view, promised, log })
    }

    const fn of_vote(view: ViewId, vote: Vote) -> Self {
        Self { view, promised: vote.promised, log: (vote.accepted_round, vote.len) }
    }

    fn covers(self, other: Self) -> bool {
        self.view > other.view
            || self.view == other.view && self.promised >= other.promised && self.log >= other.log
    }

    fn merge(self, other: Self) -> Self {
        if self.view == other.view {
            Self { promised: self.promised.max(other.promised), log: self.log.max(other.log), ..self }
        } else {
            std::cmp::max_by_key(self, other, |claim| claim.view)
        }
    }
}

/// The state recovered by replaying the synced bytes.
#[derive(Debug, Default)]
struct Medium {
    boot: Boot,
    /// Each replica's persisted vote, and the last slot of its key range.
    replicas: BTreeMap<GroupId, (Claim, Option<Slot>)>,
    tombstones: BTreeMap<GroupId, ViewId>,
}

impl Medium {
    fn has_left(&self, group: GroupId, view: ViewId) -> bool {
        self.tombstones.get(&group).is_some_and(|voted| *voted >= view)
    }

    fn backs(&self, group: GroupId, claim: Claim) -> bool {
        self.has_left(group, claim.view)
            || self.replicas.get(&group).is_some_and(|(own, _)| own.covers(claim))
    }
}

/// The votes and leases that a durable node must honour across restarts.
#[derive(Debug)]
pub(crate) struct Ledger {
    pub(crate) node: NodeId,
    /// Set once the node's files were corrupted or rolled back. Its votes are then checked only against its state at
    /// restart.
    pub(crate) is_damaged: bool,
    /// Whether the synced bytes may have changed since the last replay.
    pub(crate) is_stale: bool,
    medium: Medium,
    /// The highest vote that the node has sent in each group.
    sent_votes: BTreeMap<GroupId, Claim>,
    /// For each running replica: its vote at the time when its current accepted round began, and whether that round is
    /// on disk yet.
    rounds: BTreeMap<GroupId, (Claim, bool)>,
    /// Replicas created by a split but not yet on disk, with their parents and first slots.
    children: BTreeMap<GroupId, (GroupId, Slot)>,
    /// Leases granted before a restart: the promise, and the time until which it must be kept.
    leases: BTreeMap<GroupId, (Claim, Instant)>,
}

impl Ledger {
    pub(crate) fn new(node: NodeId) -> Self {
        Self {
            node,
            is_damaged: false,
            is_stale: true,
            medium: Medium::default(),
            sent_votes: BTreeMap::new(),
            rounds: BTreeMap::new(),
            children: BTreeMap::new(),
            leases: BTreeMap::new(),
        }
    }

    /// Replays the synced bytes if they have changed, and checks the result against all recorded votes.
    pub(crate) fn refresh(&mut self, disk: &Disk, config: &Config) -> Check {
        if !std::mem::take(&mut self.is_stale) || self.is_damaged {
            return Ok(());
        }
        let who = &config.name;
        let lost = |error| {
            Violation::new(Property::Durable, format!("a power cut now would leave {who} with: {error}"))
        };
        let contents = storage::inspect(&mut Files(&mut disk.synced()), DATA, config).map_err(lost)?;
        if let Some(error) = contents.damage.or(contents.lost.into_iter().next().map(|(_, error)| error)) {
            return Err(lost(error));
        }
        let replicas = contents.replicas.iter().map(|image| {
            let last = image.machine.store().map(|store| store.slots().last);
            (image.view.group, (Claim::of_vote(image.view.view, image.log.vote()), last))
        });
        let retired = contents.metadata.retired.values();
        self.medium = Medium {
            boot: contents.manifest.boots.last().map(|mark| mark.boot).unwrap_or_default(),
            replicas: replicas.collect(),
            tombstones: retired.filter_map(|retired| Some((retired.group, retired.voted?.view))).collect(),
        };
        self.check_medium(who)
    }

    fn check_medium(&mut self, who: &str) -> Check {
        let medium = &self.medium;
        for (group, claim) in &self.sent_votes {
            ensure!(
                medium.backs(*group, *claim),
                Durable,
                "{who} voted {claim:?} in group {group}, but its disk has {:?}",
                medium.replicas.get(group)
            );
        }
        for (group, (entered, is_stored)) in &mut self.rounds {
            let Some((own, _)) = medium.replicas.get(group) else { continue };
            if (own.view, own.log.0) == (entered.view, entered.log.0) {
                ensure!(
                    own.log >= entered.log || own.log.0 == Ballot::default(),
                    Durable,
                    "{who} entered a round of group {group} as {entered:?}, but its disk has only {own:?}"
                );
                *is_stored = true;
            }
        }
        self.children.retain(|child, _| !medium.replicas.contains_key(child));
        for (child, (parent, first)) in &self.children {
            let has_split = medium.replicas.get(parent).is_some_and(|(_, last)| *last < Some(*first));
            ensure!(
                !has_split,
                Durable,
                "the disk of {who} has the split of group {parent} without group {child}"
            );
        }
        Ok(())
    }

    /// Whether the checker must replay the disk after every log write, because a split or a new round is still being
    /// persisted.
    pub(crate) fn is_watching(&self) -> bool {
        !self.children.is_empty() || self.rounds.values().any(|(_, is_stored)| !is_stored)
    }

    /// Records a sent vote. Returns whether its view or ballot is not yet known to be on disk.
    pub(crate) fn record_vote(&mut self, group: GroupId, claim: Claim, votes: bool) -> bool {
        if votes {
            self.sent_votes.entry(group).and_modify(|known| *known = known.merge(claim)).or_insert(claim);
        }
        !self.medium.backs(group, Claim { log: (claim.log.0, LogIndex::ZERO), ..claim })
    }

    pub(crate) fn backs(&self, group: GroupId, claim: Claim) -> bool {
        self.is_damaged || self.medium.backs(group, claim)
    }

    /// Whether the disk has this view's entries below `len`, or a later view.
    pub(crate) fn holds(&self, group: GroupId, view: ViewId, len: LogIndex) -> bool {
        let holds = |(own, _): &(Claim, _)| own.view > view || own.log.1 >= len;
        self.is_damaged
            || self.medium.has_left(group, view)
            || self.medium.replicas.get(&group).is_some_and(holds)
    }

    /// Checks that a restarted node remembers all its votes, except in views that it has left according to `gave_up`.
    pub(crate) fn handle_start(
        &mut self,
        who: &str,
        node: &Node,
        boot: Boot,
        gave_up: impl Fn(GroupId, ViewId) -> bool,
    ) -> Check {
        ensure!(
            self.is_damaged || self.medium.boot == boot,
            Durable,
            "{who} runs with a boot number that is not on disk"
        );
        for (id, claim) in &self.sent_votes {
            let own = node.groups().find(|group| group.id() == *id).map(claim_of);
            ensure!(
                own.is_some_and(|own| own.covers(*claim)) || gave_up(*id, claim.view),
                Durable,
                "{who} voted {claim:?} in group {id}, and restarts with {own:?}"
            );
        }
        Ok(())
    }

    pub(crate) fn handle_exit(&mut self, now: Instant, node: &Node) {
        (self.rounds, self.children) = Default::default();
        self.leases.retain(|_, (_, until)| *until > now);
        for group in node.groups() {
            if let Some(until) = group.broadcast().granted_until().filter(|until| *until > now) {
                self.leases.insert(group.id(), (claim_of(group), until));
            }
        }
    }

    /// Checks the running replicas after their changes were passed to the write-ahead log.
    pub(crate) fn check(
        &mut self,
        who: &str,
        now: Instant,
        node: &Node,
        references: &ReferenceLogs,
    ) -> Check {
        let mut count = 0;
        for group in node.groups() {
            count += 1;
            let id = group.id();
            let own = claim_of(group);
            if let Some((grant, until)) = self.leases.get(&id) {
                ensure!(
                    now >= *until
                        || own.view != grant.view
                        || own.promised <= grant.promised
                        || own.promised.node == grant.promised.node,
                    Durable,
                    "{who} promises {:?} in group {id} while a lease from before its restart runs",
                    own.promised
                );
            }
            match self.rounds.get(&id) {
                Some((known, _))
                    if (known.view, known.log.0) == (own.view, own.log.0) && known.log <= own.log =>
                {
                    continue;
                }
                None if own.view == ViewId(0) && group.broadcast().can_lead() => {
                    self.children.extend(
                        references.get(id).and_then(|reference| reference.parent).map(|parent| (id, parent)),
                    );
                }
                _ => {}
            }
            self.rounds.insert(id, (own, false));
        }
        if count < self.rounds.len() {
            self.rounds.retain(|id, _| node.groups().any(|group| group.id() == *id));
            self.children.retain(|id, _| self.rounds.contains_key(id));
        }
        Ok(())
    }
}

fn claim_of(group: &Group) -> Claim {
    Claim::of_vote(group.view(), group.broadcast().vote())
}
