//! The bounds within which the unmodified broadcast is safe.
//!
//! Unless a feature adds more, there are three voters: A, B and C. `A:xy B:!` allows two ballots. In the first, A may
//! propose `x` and `y`, and in the second, B may propose a stop-sign. `>BC` begins a next view with the voters B and C.
//! Ballots start in any order, and a leader may step down at any time. With disks, every replica may restart at any time
//! and any number of times, and loses what it has not synced.

use haystack_instrument::mutation::Mutations;

use crate::bounds::Feature::{
    Batches, Disks, Emptying, FiveVoters, Heartbeats, Learner, ReadChecks, ReadHeartbeats, ReadVotes,
    Retransmissions, SlowDisks, Snapshots, Stalls,
};
use crate::bounds::{Bounds, Feature, name};
use crate::moves::Goal;
use crate::search::{LONG_STATES_MAX, Report, SHORT_STATES_MAX, Verdict, explore};

/// Exhausts the bounds, or fails with a shortest counterexample.
pub(crate) fn exhaust(bounds: &Bounds, states_max: usize) -> Report {
    let report = explore(bounds, Mutations::none(), Goal::Verdict, states_max);
    println!("{bounds}: {} states, {} replica states", report.states, report.replica_states);
    match &report.verdict {
        Verdict::Holds => report,
        Verdict::Violated(found) => {
            match explore(bounds, Mutations::none(), Goal::Shortest, LONG_STATES_MAX).verdict {
                Verdict::Violated(shortest) => panic!("{bounds}: shortest counterexample:\n{shortest}"),
                _ => panic!("{bounds}: counterexample, which may not be the shortest:\n{found}"),
            }
        }
        verdict => panic!("{bounds}: {verdict}"),
    }
}

/// Exhausts the bounds, and requires that the search is not vacuous. `events` names counters of the broadcast or events of
/// the model that it must reach.
fn check(ballots: &'static str, features: &'static [Feature], states_max: usize, events: &[&str]) {
    let bounds = Bounds::new(ballots, features);
    let report = exhaust(&bounds, states_max);
    for entry in bounds.campaigns().flat_map(|(_, campaign)| campaign.entries) {
        let is_decided = report.decided.iter().any(|log| log.contains(entry));
        assert!(is_decided, "{bounds}: {} is never decided", char::from(*entry));
    }
    for node in (0..bounds.nodes()).filter(|_| bounds.is_durable()) {
        for event in ["restart keeps entries", "restart loses entries"] {
            assert!(
                report.events.contains(&(event, node)),
                "{bounds}: {} never reaches {event:?}",
                name(node)
            );
        }
    }
    for event in events {
        assert!(
            report.events.iter().any(|(reached, _)| reached == event),
            "{bounds}: never reaches {event:?}"
        );
    }
}

fn short(ballots: &'static str, features: &'static [Feature], events: &[&str]) {
    check(ballots, features, SHORT_STATES_MAX, events);
}

fn long(ballots: &'static str, features: &'static [Feature], events: &[&str]) {
    check(ballots, features, LONG_STATES_MAX, events);
}

const TAKEOVER: &[&str] = &["adopted_entries", "synced_truncating"];
const SNAPSHOTS: &[&str] = &["adopted_snapshot", "synced_snapshot"];

#[test]
fn two_ballots_are_safe() {
    short("A:x B:y", &[], TAKEOVER);
}

#[test]
#[ignore = "tests/run full-size"]
fn three_ballots_are_safe() {
    short("A:x B:y C:", &[], TAKEOVER);
}

#[test]
fn reordered_entries_are_safe() {
    short("A:xy", &[], &["gap_filled", "overlapped", "drop_piece_gap"]);
}

#[test]
#[ignore = "tests/run full-size"]
fn restarts_are_safe() {
    short("A:x B:", &[SlowDisks], TAKEOVER);
}

#[test]
fn stop_signs_are_safe() {
    short("A:! B:x", &[], TAKEOVER);
    short("A:! >BC B:x", &[ReadVotes], &["views", "read by vote"]);
}

#[test]
fn snapshots_are_safe() {
    short("A:x B:", &[Snapshots, Emptying], &["adopted_snapshot", "synced_snapshot", "evicted"]);
    short("A:x", &[Snapshots, Disks], &["synced_snapshot"]);
}

#[test]
#[ignore = "tests/run full-size"]
fn reads_are_safe() {
    short("A:x B:y", &[ReadVotes], &["read by vote"]);
    short("A: B:x", &[ReadChecks], &["read by round"]);
}

#[test]
#[ignore = "tests/run full-size"]
fn timers_are_safe() {
    short("A:x B:", &[Stalls], &["promises_disregarded"]);
    short("A:x B:", &[Heartbeats], TAKEOVER);
    short("A:x", &[Retransmissions], &["probes", "prepares_again"]);
}

/// Up to renaming the replicas, these are all ways to give them three ballots.
#[test]
#[ignore = "tests/run models"]
fn three_ballots_with_an_entry_each_are_safe() {
    for ballots in ["A:x B:y C:z", "A:x B:y A:z", "A:x B:y B:z", "A:x A:y B:z"] {
        long(ballots, &[], TAKEOVER);
    }
    long("A:x A:y A:z", &[], &["synced"]);
}

#[test]
#[ignore = "tests/run models"]
fn three_ballots_with_restarts_are_safe() {
    long("A:x B:y C:z", &[Disks], TAKEOVER);
}

#[test]
#[ignore = "tests/run models"]
fn four_ballots_are_safe() {
    long("A:x B:y C: A:", &[], TAKEOVER);
}

#[test]
#[ignore = "tests/run models"]
fn longer_logs_are_safe() {
    long("A:xy B:z", &[], &["adopted_entries", "synced_truncating", "gap_filled"]);
    long("A:xy B:", &[Batches], TAKEOVER);
    long("A:x! B:y", &[], TAKEOVER);
    long("A:xy B:z C:", &[], TAKEOVER);
}

#[test]
#[ignore = "tests/run models"]
fn restarts_are_safe_in_larger_bounds() {
    long("A:x B:y", &[SlowDisks], TAKEOVER);
    long("A:! B:x", &[Disks], TAKEOVER);
    long("A:x B:y", &[Disks, Snapshots], SNAPSHOTS);
}

#[test]
#[ignore = "tests/run models"]
fn reads_are_safe_in_larger_bounds() {
    long("A:x B:y", &[ReadVotes, Disks], &["read by vote"]);
    long("A:x B:y", &[ReadChecks], &["read by round"]);
    long("A: B:x", &[ReadHeartbeats], &["read by round"]);
}

#[test]
#[ignore = "tests/run models"]
fn other_features_are_safe_in_larger_bounds() {
    long("A:x B:y", &[Snapshots, Emptying], &["adopted_snapshot", "synced_snapshot", "evicted"]);
    long("A:x B:y", &[Stalls], &["promises_disregarded"]);
    long("A:x B:", &[Retransmissions], &["probes", "prepares_again"]);
    long("A:x B:! >ABC A:y", &[], &["views_behind"]);
    long("A:x B:y", &[Learner], TAKEOVER);
    long("A:x", &[FiveVoters], &["synced"]);
}
