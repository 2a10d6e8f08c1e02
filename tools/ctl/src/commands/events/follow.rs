//! Follows one daemon's event log, and switches to another daemon if that one stops answering.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use haystack_client::{Error, NodeId, Status};
use haystack_status::splits::Reasons;
use haystack_wire::message::actions::ActionRecord;
use haystack_wire::message::admin::{ClusterEvent, EventRecord};
use haystack_wire::unlisted_variant;

/// The source of events: a real cluster, or a test double.
pub(super) trait Source {
    /// The status from any reachable daemon.
    fn status(&mut self) -> Result<Status, Error>;
    /// The status from `node`.
    fn status_of(&mut self, node: NodeId) -> Result<Status, Error>;
    /// The events of `node`, starting at number `from`.
    fn events(&mut self, node: NodeId, from: u64) -> Result<Vec<EventRecord>, Error>;
    /// The actions that `node` remembers, starting at number `from`. There are none if it cannot or may not tell.
    fn actions(&mut self, node: NodeId, from: u64) -> Vec<ActionRecord>;
    /// The time since the start.
    fn elapsed(&self) -> Duration;
}

/// An update to show to the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Update {
    Event {
        /// The name of the daemon that recorded the event.
        seen_by: String,
        record: EventRecord,
    },
    Action {
        /// The name of the daemon that remembers the action.
        seen_by: String,
        record: ActionRecord,
    },
    /// This many events left the daemon's log before they were fetched.
    Forgotten(u64),
    /// The daemon of this name does not answer any more.
    Lost(String),
    /// Further events come from this daemon.
    Follows {
        name: String,
        /// Whether it replaces a daemon that stopped answering.
        instead: bool,
    },
}

/// The daemon that is followed.
#[derive(Clone, Debug)]
struct Daemon {
    node: NodeId,
    name: String,
}

/// Polls one daemon's event log, and switches to another daemon if that one stops answering.
#[derive(Debug, Default)]
pub(super) struct Follower {
    daemon: Option<Daemon>,
    /// The previously followed daemon, from when it stops answering until a poll succeeds again.
    lost: Option<Daemon>,
    /// The number of the next event.
    next: u64,
    /// The number of the next action.
    next_action: u64,
    /// The time of the latest successful poll.
    heard: Duration,
    names: BTreeMap<NodeId, String>,
    /// Nodes whose names were looked up without success, so that the lookup is not repeated.
    nameless: BTreeSet<NodeId>,
    reasons: Reasons,
}

impl Follower {
    /// Starts at event number `from`.
    pub(super) fn new(from: u64) -> Self {
        Self { next: from, ..Self::default() }
    }

    /// Whether the followed daemon has stopped answering and no poll has succeeded since.
    pub(super) const fn is_lost(&self) -> bool {
        self.lost.is_some()
    }

    /// The known node names.
    pub(super) const fn names(&self) -> &BTreeMap<NodeId, String> {
        &self.names
    }

    /// The known reasons for splits.
    pub(super) const fn reasons(&self) -> &Reasons {
        &self.reasons
    }

    /// Fetches the updates since the previous poll.
    ///
    /// # Errors
    /// If there is no daemon to follow.
    pub(super) fn poll(&mut self, source: &mut impl Source) -> Result<Vec<Update>, Error> {
        let mut told = Vec::new();
        let daemon = self.daemon(source, &mut told)?;
        let asked = source.elapsed();
        // After switching to another daemon, start from event 0, because each process numbers its events independently.
        let is_other = self.lost.as_ref().is_some_and(|lost| lost.node != daemon.node);
        let next = if is_other { 0 } else { self.next };
        let mut records = match source.events(daemon.node, next) {
            Ok(records) => records,
            Err(error) if self.heard == Duration::ZERO && self.lost.is_none() => return Err(error),
            Err(_) => {
                self.daemon = None;
                if self.lost.is_none() {
                    told.push(Update::Lost(daemon.name.clone()));
                    self.lost = Some(daemon);
                }
                return Ok(told);
            }
        };
        let was_lost = self.lost.take().is_some();
        // A durable daemon restarts under the same ID, with new numbers.
        let next_action = if was_lost { 0 } else { self.next_action };
        let mut actions = source.actions(daemon.node, next_action);
        self.next_action = actions.last().map_or(next_action, |it| it.number + 1);
        if was_lost {
            let since = source.elapsed().saturating_sub(self.heard);
            actions.retain(|record| Duration::from_millis(record.age_ms) <= since);
            told.push(Update::Follows { name: daemon.name.clone(), instead: true });
        } else if self.heard == Duration::ZERO {
            actions.retain(|record| record.after_event + 1 >= next);
        }
        let first = records.first().map_or(next, |record| record.number);
        if next > 0 && first > next {
            told.push(Update::Forgotten(first - next));
        }
        self.next = records.last().map_or(next, |record| record.number + 1);
        if is_other {
            // Keep only the events since the last successful poll, as the previous daemon reported the older ones. An
            // event's age is measured from this reply.
            let since = source.elapsed().saturating_sub(self.heard);
            records.retain(|record| Duration::from_millis(record.age_ms) <= since);
        }
        // Zero is reserved for "never polled".
        self.heard = asked.max(Duration::from_nanos(1));
        self.learn_from(&records, daemon.node, source);
        let seen_by = daemon.name;
        let mut actions = actions.into_iter().peekable();
        let action = |record| Update::Action { seen_by: seen_by.clone(), record };
        for record in records {
            told.extend(
                std::iter::from_fn(|| actions.next_if(|it| it.after_event < record.number)).map(action),
            );
            told.push(Update::Event { seen_by: seen_by.clone(), record });
        }
        told.extend(actions.map(action));
        Ok(told)
    }

    /// The daemon to follow: the current one, or else the next that answers.
    fn daemon(&mut self, source: &mut impl Source, told: &mut Vec<Update>) -> Result<Daemon, Error> {
        if let Some(daemon) = &self.daemon {
            return Ok(daemon.clone());
        }
        let status = source.status()?;
        self.learn(&status);
        let daemon = Daemon { node: status.node, name: status.name };
        if self.lost.is_none() {
            told.push(Update::Follows { name: daemon.name.clone(), instead: false });
        }
        self.daemon = Some(daemon.clone());
        Ok(daemon)
    }

    fn learn(&mut self, status: &Status) {
        self.reasons.learn(status);
        let rows = status.nodes.iter().filter_map(|row| Some((row.node?, row.name.clone())));
        self.names
            .extend(rows.chain([(status.node, status.name.clone())]).filter(|(_, name)| !name.is_empty()));
    }

    /// Learns the names of the nodes in `records`, from the events themselves or else from the daemon's status.
    /// The status also has the reasons for splits.
    fn learn_from(&mut self, records: &[EventRecord], daemon: NodeId, source: &mut impl Source) {
        for record in records {
            if let ClusterEvent::Alive { info } = &record.event {
                self.names.insert(info.node, info.name.clone());
            }
        }
        let named = records.iter().filter_map(|record| subject(&record.event));
        let strange: BTreeSet<NodeId> =
            named.filter(|node| !self.names.contains_key(node) && !self.nameless.contains(node)).collect();
        if strange.is_empty() && !records.iter().any(|record| self.reasons.lacks(&record.event)) {
            return;
        }
        if let Ok(status) = source.status_of(daemon) {
            self.learn(&status);
        }
        self.nameless.extend(strange.into_iter().filter(|node| !self.names.contains_key(node)));
    }
}

/// The node that an event is about.
const fn subject(event: &ClusterEvent) -> Option<NodeId> {
    match event {
        ClusterEvent::Alive { info } => Some(info.node),
        ClusterEvent::Suspect { node }
        | ClusterEvent::Restore { node }
        | ClusterEvent::Dead { node }
        | ClusterEvent::Left { node }
        | ClusterEvent::Decided { node, .. } => Some(*node),
        ClusterEvent::Leader { leader: Some(leader), .. } | ClusterEvent::Coordinator { leader } => {
            Some(leader.node)
        }
        ClusterEvent::Leader { leader: None, .. }
        | ClusterEvent::View { .. }
        | ClusterEvent::Map { .. }
        | ClusterEvent::Conflict(_)
        | ClusterEvent::Planned { .. }
        | ClusterEvent::Done { .. }
        | ClusterEvent::Aborted { .. } => None,
        _ => unlisted_variant(),
    }
}
