//! Events for the driver, and the recent history that `haystackctl events` shows.

use std::collections::VecDeque;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{Ballot, GroupId};
use haystack_wire::message::actions::{ACTIONS_LIMIT, Action, ActionRecord};
use haystack_wire::message::admin::{ClusterEvent, EVENTS_LIMIT, EventRecord};
use haystack_wire::message::plan::PlanId;
use haystack_wire::message::splitting::SplitReason;

use crate::node::types::Event;

/// How many splits keep their reason. Each reason takes one of the counters of a status.
const SPLIT_REASONS_MAX: usize = 64;

/// The most actions of one actor and command that are remembered, or logged in one [`FLOOD_WINDOW`]. So a client in a loop
/// neither floods the log nor displaces all other actions.
const ALIKE_MAX: usize = ACTIONS_LIMIT / 4;
const FLOOD_WINDOW: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(in crate::node) struct EventLog {
    for_driver: VecDeque<Event>,
    /// The newest cluster events, as many as fit into one reply.
    history: VecDeque<(Instant, ClusterEvent)>,
    /// The sequence number of the newest cluster event.
    count: u64,
    split_reasons: VecDeque<(PlanId, SplitReason)>,
    /// The newest actions. They are kept apart, so that the events of one failover cannot displace them.
    actions: VecDeque<(Instant, ActionRecord)>,
}

impl EventLog {
    /// Queues an event for the driver only.
    pub(in crate::node) fn emit(&mut self, event: Event) {
        self.for_driver.push_back(event);
    }

    /// Queues an event for the driver and records it for administrators.
    pub(in crate::node) fn publish(&mut self, now: Instant, event: ClusterEvent) {
        self.record(now, event.clone());
        self.emit(Event::Cluster(event));
    }

    pub(in crate::node) fn leader_changed(&mut self, now: Instant, group: GroupId, leader: Option<Ballot>) {
        self.record(now, ClusterEvent::Leader { group, leader });
        self.emit(Event::Leader { group, leader });
    }

    pub(in crate::node) fn note_split(&mut self, plan: PlanId, reason: SplitReason) {
        if self.split_reasons.len() == SPLIT_REASONS_MAX {
            self.split_reasons.pop_front();
        }
        self.split_reasons.push_back((plan, reason));
    }

    pub(super) fn split_reasons(&self) -> impl Iterator<Item = (PlanId, SplitReason)> {
        self.split_reasons.iter().copied()
    }

    pub(in crate::node) fn poll(&mut self) -> Option<Event> {
        self.for_driver.pop_front()
    }

    /// The retained events numbered `from` and higher, oldest first.
    pub(in crate::node) fn since(&self, now: Instant, from: u64) -> Vec<EventRecord> {
        let first = self.count - self.history.len() as u64 + 1;
        let record = |(number, (at, event)): (u64, &(Instant, ClusterEvent))| {
            let age_ms = now.saturating_since(*at).as_millis() as u64;
            EventRecord { number, age_ms, event: event.clone() }
        };
        (first..).zip(&self.history).filter(|(number, _)| *number >= from).map(record).collect()
    }

    /// The action as it is to be logged, unless too many like it have just been.
    pub(super) fn admit_action(&self, now: Instant, mut action: Action) -> Option<Action> {
        let recent = self.actions.iter().rev().take_while(|(at, _)| now < *at + FLOOD_WINDOW);
        let count = recent.filter(|(_, it)| is_alike(&it.action, &action)).count();
        if count == ALIKE_MAX - 1 {
            action.description += " (more like it may go unrecorded)";
        }
        (count < ALIKE_MAX).then_some(action)
    }

    /// Remembers what a client of the node named `via` has done.
    pub(super) fn remember_action(&mut self, now: Instant, via: String, action: Action) {
        let number = self.actions.back().map_or(1, |(_, newest)| newest.number + 1);
        let mut alike = self.actions.iter().enumerate().filter(|(_, (_, it))| is_alike(&it.action, &action));
        let oldest_alike = alike.next().filter(|_| alike.count() + 1 == ALIKE_MAX).map(|(at, _)| at);
        if let Some(at) = oldest_alike.or((self.actions.len() == ACTIONS_LIMIT).then_some(0)) {
            self.actions.remove(at);
        }
        self.actions
            .push_back((now, ActionRecord { number, after_event: self.count, age_ms: 0, via, action }));
    }

    /// The retained actions numbered `from` and higher, oldest first.
    pub(in crate::node) fn actions_since(&self, now: Instant, from: u64) -> Vec<ActionRecord> {
        let aged = |(at, record): &(Instant, ActionRecord)| ActionRecord {
            age_ms: now.saturating_since(*at).as_millis() as u64,
            ..record.clone()
        };
        self.actions.iter().filter(|(_, record)| record.number >= from).map(aged).collect()
    }

    fn record(&mut self, now: Instant, event: ClusterEvent) {
        if self.history.len() == EVENTS_LIMIT {
            self.history.pop_front();
        }
        self.history.push_back((now, event));
        self.count += 1;
    }
}

/// Whether one actor has used one command twice, with any arguments.
fn is_alike(one: &Action, other: &Action) -> bool {
    one.actor == other.actor && one.description.split(' ').next() == other.description.split(' ').next()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use haystack_wire::ids::Epoch;

    use super::*;

    fn numbers(log: &EventLog, from: u64) -> Vec<u64> {
        log.since(Instant::ZERO, from).iter().map(|record| record.number).collect()
    }

    #[test]
    fn events_are_numbered_from_1_and_read_from_any_number() {
        let mut log = EventLog::default();
        assert_eq!(numbers(&log, 0), []);
        for epoch in 1..=3 {
            log.publish(Instant::ZERO, ClusterEvent::Map { epoch: Epoch(epoch) });
        }
        assert_eq!(numbers(&log, 0), [1, 2, 3]);
        assert_eq!(numbers(&log, 3), [3]);
        assert_eq!(numbers(&log, 4), []);
        let later = Instant::ZERO + Duration::from_millis(1500);
        assert_eq!(log.since(later, 3)[0].age_ms, 1500);
    }

    fn action(description: &str) -> Action {
        Action::new("user app".to_owned(), ([127, 0, 0, 1], 1).into(), description)
    }

    #[test]
    fn a_client_in_a_loop_neither_floods_the_log_nor_displaces_other_actions() {
        let mut log = EventLog::default();
        log.remember_action(Instant::ZERO, "n1".to_owned(), action("FLUSHALL"));
        for second in 0..5 {
            let now = Instant::ZERO + second * FLOOD_WINDOW;
            let logged = (0..2 * ALIKE_MAX).filter_map(|id| {
                let admitted = log.admit_action(now, action(&format!("CLIENT KILL ID {id}")))?;
                log.remember_action(now, "n1".to_owned(), admitted.clone());
                Some(admitted.description)
            });
            let logged = Vec::from_iter(logged);
            assert!(logged.len() == ALIKE_MAX && logged[ALIKE_MAX - 1].contains("unrecorded"));
            assert!(log.admit_action(now, action("FLUSHALL")).is_some());
        }
        let kept = log.actions_since(Instant::ZERO, 0);
        assert_eq!((&*kept[0].action.description, kept.len()), ("FLUSHALL", 1 + ALIKE_MAX));
    }

    #[test]
    fn only_newer_actions_displace_an_action() {
        let mut log = EventLog::default();
        for epoch in 0..=ACTIONS_LIMIT as u64 {
            log.remember_action(Instant::ZERO, "n1".to_owned(), action(&epoch.to_string()));
            log.publish(Instant::ZERO, ClusterEvent::Map { epoch: Epoch(epoch) });
            log.publish(Instant::ZERO, ClusterEvent::Map { epoch: Epoch(epoch) });
        }
        let kept = log.actions_since(Instant::ZERO, 0);
        assert_eq!((kept[0].number, kept[0].after_event, kept.len()), (2, 2, ACTIONS_LIMIT));
    }

    #[test]
    fn full_history_drops_the_oldest_events() {
        let mut log = EventLog::default();
        for epoch in 0..EVENTS_LIMIT as u64 + 5 {
            log.publish(Instant::ZERO, ClusterEvent::Map { epoch: Epoch(epoch) });
        }
        let numbers = numbers(&log, 0);
        assert_eq!((numbers[0], numbers.len()), (6, EVENTS_LIMIT));
    }
}
