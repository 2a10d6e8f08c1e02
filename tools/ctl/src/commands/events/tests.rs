use std::collections::{BTreeMap, BTreeSet};

use haystack_client::Wait;
use haystack_wire::message::actions::Action;
use haystack_wire::message::admin::ClusterEvent;
use haystack_wire::message::directory::NodeInfo;

use super::*;
use crate::fixtures::{node, status_of};

const SILENCE: Error = Error::Timeout(Wait::Daemon);

/// Fake daemons with their event logs, and a manual clock.
#[derive(Default)]
struct Cluster {
    feeds: BTreeMap<u8, Vec<EventRecord>>,
    actions: Vec<ActionRecord>,
    silent: BTreeSet<u8>,
    now: Duration,
    /// The number of status requests.
    looks: usize,
}

impl Cluster {
    fn happens(&mut self, daemon: u8, age_ms: u64, event: ClusterEvent) {
        let feed = self.feeds.entry(daemon).or_default();
        let number = feed.last().map_or(1, |last| last.number + 1);
        feed.push(EventRecord { number, age_ms, event });
    }

    fn answering(&self) -> Option<u8> {
        self.feeds.keys().copied().find(|daemon| !self.silent.contains(daemon))
    }
}

impl Source for Cluster {
    fn status(&mut self) -> Result<Status, Error> {
        self.looks += 1;
        self.answering().map(status_of).ok_or(Error::Unreachable(Wait::Connection))
    }

    fn status_of(&mut self, node: NodeId) -> Result<Status, Error> {
        self.looks += 1;
        Ok(status_of(node.0[0]))
    }

    fn events(&mut self, node: NodeId, from: u64) -> Result<Vec<EventRecord>, Error> {
        let daemon = node.0[0];
        let feed = self.feeds.get(&daemon).filter(|_| !self.silent.contains(&daemon)).ok_or(SILENCE)?;
        Ok(feed.iter().filter(|record| record.number >= from).cloned().collect())
    }

    fn actions(&mut self, _: NodeId, from: u64) -> Vec<ActionRecord> {
        self.actions.iter().filter(|record| record.number >= from).cloned().collect()
    }

    fn elapsed(&self) -> Duration {
        self.now
    }
}

fn suspect(number: u8) -> ClusterEvent {
    ClusterEvent::Suspect { node: node(number) }
}

fn follows(name: &str, instead: bool) -> Update {
    Update::Follows { name: name.to_owned(), instead }
}

/// The daemon name and number of each reported event.
fn numbers(told: &[Update]) -> Vec<(&str, u64)> {
    let numbers = told.iter().filter_map(|told| match told {
        Update::Event { seen_by, record } => Some((&**seen_by, record.number)),
        _ => None,
    });
    numbers.collect()
}

#[test]
fn every_action_is_reported_once_after_the_event_that_it_followed() {
    let mut cluster = Cluster::default();
    for number in 1..=3 {
        cluster.happens(1, 0, suspect(2));
        let action = Action::new(String::new(), ([127, 0, 0, 1], 1).into(), "");
        cluster.actions.push(ActionRecord {
            number,
            after_event: number,
            age_ms: 0,
            via: String::new(),
            action,
        });
    }
    let mut follower = Follower::new(3);
    let told = Vec::from_iter(follower.poll(&mut cluster).unwrap().iter().skip(1).map(notice));
    assert_eq!(told, ["n1: action 2", "n1: event 3", "n1: action 3"]);
    assert_eq!(follower.poll(&mut cluster).unwrap(), []);
}

#[test]
fn every_event_is_reported_once_in_order() {
    let mut cluster = Cluster::default();
    (0..3).for_each(|_| cluster.happens(1, 9_000, suspect(2)));
    let mut follower = Follower::new(0);
    let told = follower.poll(&mut cluster).unwrap();
    assert_eq!(told[0], follows("n1", false));
    assert_eq!(numbers(&told), [("n1", 1), ("n1", 2), ("n1", 3)]);
    assert_eq!(follower.poll(&mut cluster), Ok(Vec::new()));
    cluster.happens(1, 10, suspect(3));
    assert_eq!(numbers(&follower.poll(&mut cluster).unwrap()), [("n1", 4)]);
    let mut later = Follower::new(3);
    assert_eq!(numbers(&later.poll(&mut cluster).unwrap()), [("n1", 3), ("n1", 4)]);
}

#[test]
fn events_dropped_from_the_log_are_counted() {
    let mut cluster = Cluster::default();
    (0..9).for_each(|_| cluster.happens(1, 9_000, suspect(2)));
    cluster.feeds.get_mut(&1).unwrap().drain(..4);
    let told = Follower::new(0).poll(&mut cluster).unwrap();
    assert!(!told.iter().any(|told| matches!(told, Update::Forgotten(_))), "no gap when starting at 0");
    let told = Follower::new(2).poll(&mut cluster).unwrap();
    assert_eq!(told[1], Update::Forgotten(3));
    assert_eq!(notice(&told[1]), "3 events were discarded before they could be read");
}

#[test]
fn following_fails_if_no_daemon_answers_at_the_start() {
    let mut follower = Follower::new(0);
    assert_eq!(follower.poll(&mut Cluster::default()), Err(Error::Unreachable(Wait::Connection)));
    assert!(!follower.is_lost());
}

#[test]
fn following_fails_over_to_another_daemon_without_repeating_events() {
    let mut cluster = Cluster::default();
    cluster.happens(1, 5_000, suspect(3));
    cluster.happens(2, 5_100, suspect(3));
    let mut follower = Follower::new(0);
    cluster.now = Duration::from_secs(60);
    follower.poll(&mut cluster).unwrap();
    cluster.now += Duration::from_secs(1);
    cluster.silent.insert(1);
    assert_eq!(follower.poll(&mut cluster), Ok(vec![Update::Lost("n1".to_owned())]));
    assert!(follower.is_lost());
    cluster.silent.insert(2);
    assert_eq!(follower.poll(&mut cluster), Err(Error::Unreachable(Wait::Connection)));
    assert!(follower.is_lost(), "still waiting for a daemon");
    cluster.silent.remove(&2);
    cluster.happens(2, 700, suspect(1));
    let told = follower.poll(&mut cluster).unwrap();
    assert_eq!(told[0], follows("n2", true));
    assert_eq!(numbers(&told), [("n2", 2)], "the first happened before the other daemon was lost");
    assert!(!follower.is_lost());
    cluster.happens(2, 0, suspect(1));
    assert_eq!(numbers(&follower.poll(&mut cluster).unwrap()), [("n2", 3)]);
}

#[test]
fn following_resumes_at_the_next_number_when_the_same_process_returns() {
    let mut cluster = Cluster::default();
    (0..2).for_each(|_| cluster.happens(1, 9_000, suspect(3)));
    cluster.happens(2, 9_000, suspect(3));
    let mut follower = Follower::new(0);
    follower.poll(&mut cluster).unwrap();
    cluster.silent.insert(1);
    follower.poll(&mut cluster).unwrap();
    cluster.silent.remove(&1);
    cluster.happens(1, 9_000, suspect(2));
    let told = follower.poll(&mut cluster).unwrap();
    assert_eq!(told[0], follows("n1", true));
    assert_eq!(numbers(&told), [("n1", 3)]);
}

#[test]
fn node_names_come_from_the_events_or_from_one_status_request() {
    let mut cluster = Cluster::default();
    cluster.happens(1, 0, suspect(2));
    let mut follower = Follower::new(0);
    follower.poll(&mut cluster).unwrap();
    assert_eq!(cluster.looks, 1, "one status request supplies the names");
    let info = NodeInfo::new(node(7), "n7", "127.0.0.7:7400".parse().unwrap());
    cluster.happens(1, 0, ClusterEvent::Alive { info });
    cluster.happens(1, 0, suspect(7));
    follower.poll(&mut cluster).unwrap();
    assert_eq!((follower.names()[&node(7)].as_str(), cluster.looks), ("n7", 1));
    (0..2).for_each(|_| {
        cluster.happens(1, 0, suspect(8));
        follower.poll(&mut cluster).unwrap();
    });
    assert_eq!(cluster.looks, 2, "an unknown name is looked up only once");
}
