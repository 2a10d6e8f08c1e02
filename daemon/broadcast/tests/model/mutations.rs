//! Pairs each mutation with the smallest bounds that are known to catch it.

use std::fs;
use std::path::Path;

use haystack_instrument::mutation::{Mutation, Mutations};

use crate::bounds::Feature::{
    Disks, FiveVoters, Learner, OutcomesOnly, ReadChecks, ReadVotes, Snapshots, StalePackets, Stalls,
};
use crate::bounds::{Bounds, Feature};
use crate::exhaustive::exhaust;
use crate::moves::Goal;
use crate::search::{LONG_STATES_MAX, SHORT_STATES_MAX, Verdict, explore};

/// A mutation, the ballots and features of the bounds, and a part of the violation's text.
type Pairing = (Mutation, &'static str, &'static [Feature], &'static str);

/// The broadcast's own assertion that an adopted log has the entries that are decided locally.
const LOST: &str = "a later ballot's log";

const SHORT: &[Pairing] = &[
    (Mutation::OverlapTruncates, "A:xy", &[], "lost entries within one ballot"),
    (Mutation::AckAcrossGap, "A:xy", &[], "acknowledges a log that it has not stored"),
    (Mutation::DecideUnsynced, "A:x B:yz", &[], "agreement"),
    (Mutation::SyncStartWithoutMin, "A:x B:y", &[], LOST),
    (Mutation::AdoptByLength, "A:x B:y A:", &[], LOST),
    (Mutation::AcceptedRoundEarly, "A:xy", &[], "a part of a Sync"),
    (Mutation::LateSyncTruncates, "A:x", &[], "lost entries within one ballot"),
    (Mutation::AdoptUnstaged, "A:xy B:", &[], "a promised log has changed"),
    (Mutation::SnapshotOutsideSync, "A:x", &[Snapshots], "a promised log has changed"),
    (Mutation::LeaderSkipsPromise, "A:", &[], "a leader keeps its own promise"),
    (Mutation::BallotReused, "A: B:", &[], "the promise has fallen"),
    (Mutation::AckWithoutBallot, "A:x A:", &[StalePackets], "a ballot below the promise"),
    (Mutation::StalledPromiseCounts, "A:x B:y", &[Stalls], LOST),
    (Mutation::AppendPastStop, "A:!x", &[], "nothing follows a stop-sign"),
    (Mutation::PrepareUnsynced, "A:", &[Disks], "before its promise is stored"),
    (Mutation::PromiseUnsynced, "A:", &[Disks], "before its promise is stored"),
    (Mutation::AcceptUnsynced, "A:", &[Disks], "acknowledges a log that it has not stored"),
    (Mutation::LearnerUnsynced, "A:", &[Disks, Learner], "acknowledges a log that it has not stored"),
    (Mutation::OwnVoteUnsynced, "A:x B:", &[Disks], LOST),
    (Mutation::OwnCopyUnsynced, "A:", &[Disks], "counts a log that it has not stored"),
    (Mutation::StaleCompletion, "A:", &[Disks], "a log that it has not stored"),
    (Mutation::ViewDropsTail, "A:! >ABC", &[], "entering the view has dropped decided entries"),
    (Mutation::ViewKeepsTail, "A:x B:! >ABC A:y", &[], LOST),
    (Mutation::LeadWithoutState, "A:! >C C:x", &[], "without a stop-sign before it"),
    (Mutation::LearnerCounts, "A:x B:y", &[Learner], "agreement"),
    // The daemon has these in `haystack-core`. Here they break the model's copy of the rule.
    (Mutation::ClosedUndecided, "A:! B:x >A A:y", &[], "agreement"),
    (Mutation::ReadUnconfirmed, "A: B:x", &[ReadVotes], "stale read"),
    (Mutation::ReadBeforeFloor, "A:x B:", &[ReadChecks], "stale read"),
    (Mutation::ReadAfterStop, "A:! >B B:x", &[ReadVotes], "stale read"),
    (Mutation::CheckIgnoresBallot, "A: B:x", &[ReadChecks], "stale read"),
    (Mutation::VoteIgnoresBallot, "A: B:x", &[ReadVotes], "stale read"),
    (Mutation::VoteBeforeFloor, "A:x B:", &[ReadVotes], "stale read"),
    (Mutation::LearnerVotes, "A: B:x", &[ReadVotes, Learner], "stale read"),
];

const LONG: &[Pairing] = &[(Mutation::VoteOfMinority, "A: B:x", &[ReadVotes, FiveVoters], "stale read")];

/// Larger bounds in which a mutation that breaks a rule for single steps also does damage.
const DAMAGE: &[Pairing] = &[
    (Mutation::OverlapTruncates, "A:xy B:z", &[OutcomesOnly], LOST),
    (Mutation::AckAcrossGap, "A:xy B:z", &[OutcomesOnly], "agreement"),
    (Mutation::AcceptedRoundEarly, "A:xy A: B:", &[OutcomesOnly], LOST),
    (Mutation::LateSyncTruncates, "A:x B:y", &[OutcomesOnly], LOST),
    (Mutation::AdoptUnstaged, "A:x C:yz B: A:", &[OutcomesOnly], LOST),
    (Mutation::SnapshotOutsideSync, "A:xy B:", &[Snapshots, OutcomesOnly], "never takes the state back"),
    (Mutation::AckWithoutBallot, "A:x A:y B:", &[Disks, StalePackets, OutcomesOnly], "agreement"),
    (Mutation::PrepareUnsynced, "A:x", &[Disks, OutcomesOnly], "accepts only what its leader has"),
    (Mutation::PromiseUnsynced, "A:x B:y", &[Disks, OutcomesOnly], LOST),
    (Mutation::AcceptUnsynced, "A:x B:", &[Disks, OutcomesOnly], LOST),
    (Mutation::StaleCompletion, "A:x B:y A:", &[Disks, OutcomesOnly], "agreement"),
];

/// The mutations in this crate that no bounds catch, with what they would need. The simulator catches them.
const OUT_OF_REACH: &[(Mutation, &str)] = &[
    (Mutation::PromiseWhileLent, "leases, two ballots and an entry"),
    (Mutation::LeaseGivenBackKept, "leases, a leader transfer, two ballots and an entry"),
    (Mutation::LeaseFromAnswer, "leases, advancing clocks, two ballots and an entry"),
    (Mutation::LeaseLengthened, "leases of two lengths, advancing clocks, two ballots and an entry"),
    (Mutation::LeaseWithoutDrift, "leases, clocks of different rates, two ballots and an entry"),
    (Mutation::SlowDisksDepose, "advancing clocks, and a check of liveness"),
];

fn catch(pairings: &[Pairing], states_max: usize) {
    for &(mutation, ballots, features, expected) in pairings {
        let bounds = Bounds::new(ballots, features);
        let report = explore(&bounds, Mutations::only(mutation), Goal::Shortest, states_max);
        println!("{mutation:?} in {bounds}: {} states, {}\n", report.states, report.verdict);
        let is_caught =
            matches!(&report.verdict, Verdict::Violated(found) if found.violation.contains(expected));
        assert!(is_caught, "{mutation:?} in {bounds} must violate {expected:?}, but: {}", report.verdict);
    }
}

#[test]
#[ignore = "tests/run full-size"]
fn mutations_are_caught() {
    catch(SHORT, SHORT_STATES_MAX);
}

#[test]
#[ignore = "tests/run models"]
fn mutations_are_caught_in_larger_bounds() {
    catch(LONG, LONG_STATES_MAX);
    catch(DAMAGE, LONG_STATES_MAX);
}

/// Otherwise the model, and not the mutation, could be the cause of a violation.
#[test]
#[ignore = "tests/run models"]
fn the_same_bounds_are_safe_without_mutations() {
    let mut checked = Vec::new();
    for &(_, ballots, features, _) in SHORT {
        if !checked.contains(&(ballots, features)) {
            checked.push((ballots, features));
            exhaust(&Bounds::new(ballots, features), LONG_STATES_MAX);
        }
    }
}

/// The source code below a directory, without tests.
fn product_code(dir: &Path) -> String {
    let paths = fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("an entry").path());
    let read = |path: &Path| match path.is_dir() {
        true => product_code(path),
        false => fs::read_to_string(path).expect("a source file"),
    };
    paths.filter(|path| !path.ends_with("tests")).map(|path| read(&path)).collect()
}

#[test]
fn every_mutation_of_the_crate_is_paired_or_listed() {
    let code = product_code(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    let uses = ["mutated!(", "mutate!("].into_iter().flat_map(|hook| code.split(hook).skip(1));
    let names: Vec<&str> = uses.filter_map(|rest| rest.split([' ', ')']).nth(1)).collect();
    let is_in_crate = |mutation: &Mutation| names.contains(&format!("{mutation:?}").as_str());
    assert!(Mutation::BROADCAST.iter().all(is_in_crate), "the scan of the source has missed a mutation");
    for mutation in Mutation::all().filter(is_in_crate) {
        let is_paired = SHORT.iter().chain(LONG).any(|(paired, ..)| *paired == mutation);
        let is_listed = OUT_OF_REACH.iter().any(|(listed, _)| *listed == mutation);
        assert!(is_paired != is_listed, "either pair {mutation:?} with bounds, or list what it needs");
    }
}
