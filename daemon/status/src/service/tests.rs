use haystack_wire::level::Level;
use haystack_wire::message::admin::{ReplicaStatus, Status};
use haystack_wire::message::memory::MemoryUsage;
use haystack_wire::message::plan::Plans;

use super::*;
use crate::fixtures::{about, node, status_of, view_of, without};
use crate::health::{Health, before_restart, judge};
use crate::hosts::tolerated_failures;
use crate::restart_risks;
use crate::tests::{change, text_of};

const DISKS: [DiskState; 4] = [DiskState::Healthy, DiskState::Low, DiskState::Full, DiskState::Stalled];

fn with(mut status: Status, disks: [DiskState; 3], min_replicas: u64) -> View {
    status.counters.push((Settings::MIN_REPLICAS_COUNTER.to_owned(), min_replicas));
    let mut view = view_of([status]);
    for (disk, number) in disks.into_iter().zip(1..) {
        about(&mut view, number).condition = Some(Condition { disk, ..Condition::healthy(Level::OLDEST) });
    }
    view
}

fn each_node(count: u8) -> Vec<Vec<NodeId>> {
    (1..=count).map(|number| vec![node(number)]).collect()
}

fn verdict(view: &View) -> String {
    text_of(view).lines().next().unwrap().to_owned()
}

#[test]
fn the_verdict_says_which_writes_are_refused() {
    let [healthy, low, full, _] = DISKS;
    assert!(
        verdict(&with(status_of(1), [healthy, healthy, full], 1)).starts_with("degraded: all data is served")
    );
    assert!(
        verdict(&with(status_of(1), [healthy, low, full], 1)).contains("writes that add data are refused")
    );
    assert!(verdict(&with(status_of(1), [healthy, full, full], 1)).ends_with("but writes are refused"));
    let too_few = text_of(&with(without(status_of(1), 3), [healthy; 3], 3));
    assert!(
        too_few.contains("but writes are refused\n") && too_few.contains("`min_replicas_for_writes`"),
        "{too_few}"
    );

    let mut view = view_of([status_of(1)]);
    about(&mut view, 3).memory = Some(MemoryUsage { used: 100 << 20, limit: 100 << 20 });
    assert!(verdict(&view).starts_with("degraded: reads and deletes are served, but writes that add"));
    view.groups[1].replicas[2].node = node(4);
    assert!(verdict(&view).contains("are refused in partition 2,"));
}

/// The model takes writes while enough nodes answer, and two of them have a suitable disk.
#[test]
fn tolerance_and_rolling_check_promise_only_what_holds_after_any_failure() {
    for number in 0..4 * 4 * 4 * 3 {
        let disks = [1, 4, 16].map(|divisor| DISKS[number / divisor % 4]);
        let min_replicas = 1 + number / 64;
        let takes = |stopped: Option<usize>, suitable: &[DiskState]| {
            let running = || (0..3).filter(|at| Some(*at) != stopped);
            running().count() >= min_replicas
                && running().filter(|at| suitable.contains(&disks[*at])).count() >= 2
        };
        let writes = |stopped| [takes(stopped, &DISKS[..2]), takes(stopped, &DISKS[..1])];
        let survives = writes(None)[0] && (0..3).all(|stopped| writes(Some(stopped)) == writes(None));

        let view = with(status_of(1), disks, min_replicas as u64);
        assert_eq!(tolerated_failures(&view), Some(survives.into()), "{disks:?}, {min_replicas}");
        let is_silent = before_restart(&view, &Plans::default()).is_empty()
            && restart_risks(&view, &each_node(3)).is_empty();
        assert_eq!(is_silent, survives, "{disks:?}, {min_replicas}");
        assert!(writes(None) == [true; 2] || judge(&view).health == Health::Degraded);
        assert_eq!(text_of(&view).lines().next().unwrap().contains("refused"), writes(None) != [true; 2]);
    }
}

#[test]
fn a_restart_that_leaves_too_few_replicas_for_writes_is_announced_with_its_cause() {
    let mut status = status_of(1);
    status.degree = 5;
    for group in &mut status.groups {
        let report = group.replicas[0].report;
        group.replicas.extend([4, 5].map(|number| ReplicaStatus { node: node(number), report }));
        change(group, |report| report.live = 5);
    }
    let risks = |min_replicas, restarts: &[Vec<NodeId>]| {
        restart_risks(&with(status.clone(), [DiskState::Healthy; 3], min_replicas), restarts).concat()
    };
    let host_of_two = [vec![node(1), node(2)]];
    for said in [risks(5, &each_node(5)), risks(4, &host_of_two)] {
        assert!(said.starts_with("partitions 1, 2: writes will be refused"), "{said}");
        assert!(said.contains("`min_replicas_for_writes`") && !said.contains("disk"), "{said}");
    }
    assert_eq!([risks(4, &each_node(5)), risks(3, &host_of_two), risks(5, &[vec![node(6)]])], ["", "", ""]);
}
