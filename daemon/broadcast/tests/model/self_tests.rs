//! Tests of the search itself.

use std::collections::BTreeSet;

use haystack_instrument::mutation::{Mutation, Mutations};

use crate::bounds::{Bounds, Feature};
use crate::graph::{Graph, LocalId};
use crate::moves::Goal;
use crate::packet::PacketId;
use crate::search::{SHORT_STATES_MAX, Verdict, explore};
use crate::step::Input;

/// Searches breadth first, step by step and without reductions. Returns the number of replica states, or the length of the
/// first execution in which a step fails.
fn plain_search(bounds: &Bounds, mutations: Mutations) -> Result<usize, usize> {
    let mut graph = Graph::new(bounds, mutations);
    let start: (Vec<LocalId>, Vec<PacketId>) = ((0..bounds.nodes().into()).collect(), Vec::new());
    let mut seen = BTreeSet::from([start.clone()]);
    let mut level = vec![start];
    let mut steps = 0_usize;
    while !level.is_empty() {
        steps += 1;
        for (locals, network) in std::mem::take(&mut level) {
            for (node, &local) in locals.iter().enumerate() {
                let inbox = network.iter().filter(|id| usize::from(graph.packets[**id].to) == node);
                let mut inputs: Vec<Input> = inbox.copied().map(Input::Deliver).collect();
                inputs.extend(graph.local(local).inputs.iter());
                for input in inputs {
                    let (next, sent) = graph.step(local, input).map_err(|_| steps)?;
                    let mut state = (locals.clone(), [&network[..], &sent].concat());
                    state.0[node] = next;
                    state.1.sort_unstable();
                    state.1.dedup();
                    if seen.insert(state.clone()) {
                        level.push(state);
                    }
                }
            }
        }
    }
    Ok(graph.locals.len())
}

fn assert_same_replica_states(bounds: &Bounds) {
    let expected = plain_search(bounds, Mutations::none());
    for goal in [Goal::Verdict, Goal::Shortest] {
        let report = explore(bounds, Mutations::none(), goal, SHORT_STATES_MAX);
        assert_eq!(Ok(report.replica_states), expected, "{bounds}");
    }
}

fn assert_shortest(bounds: &Bounds, mutation: Mutation) {
    let mutations = Mutations::only(mutation);
    let verdict = explore(bounds, mutations, Goal::Shortest, SHORT_STATES_MAX).verdict;
    let Verdict::Violated(found) = verdict else { panic!("{mutation:?} in {bounds}: {verdict}") };
    assert_eq!(Err(found.steps.len()), plain_search(bounds, mutations), "{mutation:?} in {bounds}");
}

#[test]
fn reductions_lose_no_replica_state_or_shorter_counterexample() {
    assert_same_replica_states(&Bounds::new("A:x", &[]));
    assert_same_replica_states(&Bounds::new("A: B:", &[]));
    assert_shortest(&Bounds::new("A:xy", &[]), Mutation::AcceptedRoundEarly);
}

#[test]
#[ignore = "tests/run models"]
fn reductions_lose_nothing_in_larger_bounds() {
    assert_same_replica_states(&Bounds::new("A:x B:", &[]));
    assert_same_replica_states(&Bounds::new("A:x", &[Feature::SlowDisks, Feature::Snapshots]));
    assert_shortest(&Bounds::new("A:x B:y", &[]), Mutation::SyncStartWithoutMin);
}

#[test]
fn search_that_reaches_its_limit_proves_nothing() {
    let report = explore(&Bounds::new("A:x", &[]), Mutations::none(), Goal::Verdict, 10);
    assert!(matches!(report.verdict, Verdict::Unfinished), "{}", report.verdict);
}

#[test]
fn dropping_stale_packets_is_refused_if_they_have_an_effect() {
    let mutations = Mutations::only(Mutation::AckWithoutBallot);
    let report = explore(&Bounds::new("A: A:", &[]), mutations, Goal::Verdict, SHORT_STATES_MAX);
    assert!(matches!(report.verdict, Verdict::StalePacketMatters), "{}", report.verdict);
}

#[test]
fn counterexample_is_printed_as_numbered_steps() {
    let mutations = Mutations::only(Mutation::LateSyncTruncates);
    let report = explore(&Bounds::new("A:x", &[]), mutations, Goal::Shortest, SHORT_STATES_MAX);
    let expected = "\
counterexample:
 1. A campaigns in ballot 1
      sends Prepare(b1) to B, C
 2. B receives Prepare(b1) from A
      sends Promise(b1, round 0, len 0, decided 0) to A
 3. A receives Promise(b1, round 0, len 0, decided 0) from B
      sends Sync(b1, 0..0, [] at 0, decided 0) to B
 4. A proposes x
      sends Accept(b1, [x] at 0, decided 0) to B
 5. B receives Sync(b1, 0..0, [] at 0, decided 0) from A
      sends Accepted(b1, len 0) to A
 6. B receives Accept(b1, [x] at 0, decided 0) from A
      sends Accepted(b1, len 1) to A
 7. B receives Sync(b1, 0..0, [] at 0, decided 0) from A
violation: rules 4 and 5: a log has lost entries within one ballot";
    assert_eq!(report.verdict.to_string(), expected);
}
