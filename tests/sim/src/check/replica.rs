//! What may only go forward, watched per process and group.

use std::collections::BTreeMap;

use haystack_core::broadcast::Role;
use haystack_core::group::Group;
use haystack_core::node::Node;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::{Ballot, ClusterId, GroupId, LogIndex, ViewId};
use haystack_wire::message::directory::Standing;
use haystack_wire::message::view::StopSign;

use super::canons::Canons;
use super::{Check, Violation, ensure};

#[derive(Clone, Copy, Debug, Default)]
struct Seen {
    view: ViewId,
    promised: Ballot,
    accepted_round: Ballot,
    decided: LogIndex,
    applied: LogIndex,
    /// The ballot led last, and whether it is still led.
    led: Ballot,
    leads: bool,
    /// Whether it was told how the view began.
    told: bool,
    stop: Option<LogIndex>,
    /// The view in which it was seen to vote last.
    voted: Option<ViewId>,
    /// Whether its last turn has brought it into another view.
    entered: bool,
    /// How it was when it was looked at last.
    mark: Option<Mark>,
}

/// All that a replica's checks depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Mark {
    view: ViewId,
    votes: bool,
    ballots: (Ballot, Ballot),
    positions: (LogIndex, LogIndex, LogIndex),
    role: Role,
}

impl Mark {
    fn of(group: &Group) -> Self {
        let broadcast = group.broadcast();
        Self {
            view: group.view(),
            votes: group.votes(),
            ballots: (broadcast.promised(), broadcast.accepted_round()),
            positions: (broadcast.len(), broadcast.decided(), broadcast.applied()),
            role: broadcast.role(),
        }
    }
}

/// What a turn of a process has brought.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Glance {
    /// It has begun to lead a group.
    pub(crate) leads: bool,
    /// The end of a view is in its log that nobody had before.
    pub(crate) ends: Option<GroupId>,
    /// It takes part in a view that nobody was in before.
    pub(crate) begins: Option<GroupId>,
}

/// What was seen of one process.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    /// In the order in which the process tells of them.
    groups: Vec<(GroupId, Seen)>,
    /// The last view that it had a vote in, whatever became of the replica: it may not vote there again.
    voted: BTreeMap<GroupId, ViewId>,
}

impl Watch {
    /// Looks at a process after one of its turns.
    pub(crate) fn look<'a>(
        &mut self,
        who: &str,
        groups: impl Iterator<Item = &'a Group>,
        canons: &mut Canons,
    ) -> Result<Glance, Violation> {
        let mut glance = Glance::default();
        let mut count = 0;
        for (at, group) in groups.enumerate() {
            count += 1;
            let mark = Some(Mark::of(group));
            if self.groups.get(at).is_some_and(|(id, seen)| *id == group.id() && seen.mark == mark) {
                // Most groups do nothing in most turns.
                continue;
            }
            self.seat(at, group);
            let seen = &mut self.groups[at].1;
            seen.mark = mark;
            if group.votes() && seen.voted != Some(group.view()) {
                seen.voted = Some(group.view());
                let before = self.voted.insert(group.id(), group.view());
                ensure!(
                    before.is_none_or(|before| before < group.view()),
                    Ballot,
                    "{who} votes in view {} of group {} again, without its promises",
                    group.view(),
                    group.id()
                );
            }
            glance.leads |= seen.advance(who, group)?;
            seen.tell(who, group, canons, &mut glance)?;
        }
        self.groups.truncate(count);
        Ok(glance)
    }

    /// Makes the record of a group the one at `at`: replicas come and go, and one that comes again begins anew.
    fn seat(&mut self, at: usize, group: &Group) {
        let id = group.id();
        if self.groups.get(at).is_none_or(|(seen, _)| *seen != id) {
            match self.groups.iter().skip(at).position(|(seen, _)| *seen == id) {
                Some(gone) => drop(self.groups.drain(at..at + gone)),
                None => self.groups.insert(at, (id, Seen::default())),
            }
        }
        let seen = &mut self.groups[at].1;
        // It went and came within one turn: as a learner, or in a later view.
        let comes = !group.votes() || group.view() > seen.view;
        let (broadcast, same) = (group.broadcast(), group.view() == seen.view);
        if comes && (broadcast.decided() < seen.decided || (same && broadcast.promised() < seen.promised)) {
            *seen = Seen::default();
        }
    }
}

impl Seen {
    /// What may only go forward has done so; true if the replica has begun to lead.
    fn advance(&mut self, who: &str, group: &Group) -> Result<bool, Violation> {
        let (id, view, broadcast) = (group.id(), group.view(), group.broadcast());
        self.entered = self.view != view;
        if self.entered {
            ensure!(
                view > self.view,
                Configuration,
                "{who} of group {id} went back from view {} to {view}",
                self.view
            );
            // Ballots are of one view; positions run on.
            let Self { decided, applied, voted, mark, .. } = *self;
            *self = Self { view, decided, applied, voted, mark, entered: true, ..Self::default() };
        }
        let (promised, accepted) = (broadcast.promised(), broadcast.accepted_round());
        ensure!(
            promised >= self.promised && accepted >= self.accepted_round,
            Ballot,
            "{who} of group {id} went back from {:?}/{:?} to {promised:?}/{accepted:?}",
            self.promised,
            self.accepted_round
        );
        ensure!(
            broadcast.decided() >= self.decided,
            Log,
            "{who} of group {id} decided {} and now only {}",
            self.decided,
            broadcast.decided()
        );
        let leading = match broadcast.role() {
            Role::Leader { ballot, .. } => Some(ballot),
            Role::Follower { .. } => None,
        };
        let mut begun = false;
        if let Some(ballot) = leading {
            let again = ballot < self.led || (ballot == self.led && !self.leads);
            ensure!(!again, Ballot, "{who} of group {id} leads with {ballot:?} after {:?}", self.led);
            begun = ballot != self.led;
            self.led = ballot;
        }
        self.leads = leading.is_some();
        (self.promised, self.accepted_round, self.decided) = (promised, accepted, broadcast.decided());
        Ok(begun)
    }

    /// Holds what the replica says of views and of its state against what others said.
    fn tell(&mut self, who: &str, group: &Group, canons: &mut Canons, glance: &mut Glance) -> Check {
        let (id, view, broadcast) = (group.id(), group.view(), group.broadcast());
        let applied = broadcast.applied();
        if !self.told && group.votes() && applied >= broadcast.view_start() {
            self.told = true;
            let new = canons.views(id).is_none_or(|tally| tally.view(view).is_none());
            canons.began(who, &group.began())?;
            glance.begins = glance.begins.or(new.then_some(id));
        }
        if let Some(stop) = broadcast.stop_index().filter(|stop| self.stop != Some(*stop))
            && let Some(entry) = broadcast.entry(stop)
            && let Ok(sign) = decode_whole::<StopSign>(&entry.copied().body, "stop-sign")
        {
            self.stop = Some(stop);
            let new = canons.views_mut(id).ends(crate::run::time(), view, stop, sign);
            glance.ends = glance.ends.or(new.then_some(id));
        }
        if let Some(tally) = canons.views(id) {
            tally.look(who, group)?;
        }
        if applied != self.applied || self.entered {
            ensure!(
                applied >= self.applied,
                Apply,
                "{who} of group {id} applied {} and now only {applied}",
                self.applied
            );
            self.applied = applied;
            if let Some(canon) = canons.get(id) {
                canon.has_state(who, view, applied, group.machine().digest())?;
            }
        }
        Ok(())
    }
}

/// The one cluster that may exist.
#[derive(Debug, Default)]
pub(crate) struct Clusters {
    founded: Option<ClusterId>,
}

impl Clusters {
    /// Looks at where a process stands.
    pub(crate) fn look(&mut self, who: &str, node: &Node) -> Check {
        let cluster = match node.map() {
            Some(map) => Some(map.cluster),
            None if node.standing() != Standing::Founding => node.cluster(),
            None => None,
        };
        cluster.map_or(Ok(()), |cluster| self.note(who, cluster))
    }

    /// A process belongs to a cluster, or has written to disk that it does. One that ends before that is done has founded
    /// nothing: nobody was told.
    pub(crate) fn note(&mut self, who: &str, cluster: ClusterId) -> Check {
        let first = *self.founded.get_or_insert(cluster);
        ensure!(first == cluster, Founding, "{who} belongs to {cluster}, where {first} was founded before");
        Ok(())
    }
}
