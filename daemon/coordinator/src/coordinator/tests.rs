mod orders;
mod placement;
mod splits;

use std::net::SocketAddr;

use haystack_wire::ids::{HistoryId, Slot, ViewId};
use haystack_wire::level::Level;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::health::Fitness;
use haystack_wire::message::maintenance::ClusterMode;
use haystack_wire::message::plan::{Purpose, Settings};
use haystack_wire::message::view::Progress;
use haystack_wire::sorted::SortedMap;

use super::*;
use crate::fixture::{founded, info};
use crate::machine::Proposal;

const HOLD_DOWN: Duration = Duration::from_secs(10);
const TICK: Duration = Duration::from_millis(200);

/// A coordinator whose commands are applied at once.
struct Fixture {
    now: Instant,
    coordinator: Coordinator,
    directory: DirectoryMachine,
    members: SortedMap<NodeId, MemberStatus>,
    proposed: Vec<DirectoryCommand>,
    /// Whether proposed commands are applied.
    decides: bool,
    /// Whether the groups end the views of withdrawn plans.
    ends_views: bool,
}

/// Ends the views of the withdrawn plans, which takes their groups no time.
fn end_views(coordinator: &Coordinator, directory: &mut DirectoryMachine) {
    for (voters, message) in coordinator.messages(directory) {
        let ViewMessage::Change { change, .. } = message else { panic!("{message:?}") };
        if change.replicas == voters && change.division.is_none() {
            let slots = directory.map().unwrap().partition(change.group).map(|partition| partition.slots());
            let view = ViewId(change.view.0 + 1);
            let report = GroupReport {
                group: change.group,
                history: HistoryId(0),
                view,
                replicas: voters,
                slots,
                progress: None,
            };
            assert!(directory.apply(&DirectoryCommand::Record(report).to_bytes()));
        }
    }
}

const fn member(info: NodeInfo, health: Health) -> MemberStatus {
    MemberStatus {
        info,
        health,
        fitness: Fitness::Fit,
        silence: Duration::ZERO,
        is_namesake: false,
        predecessors: None,
    }
}

impl Fixture {
    fn new() -> Self {
        let mut fixture = Self {
            now: Instant::ZERO,
            coordinator: Coordinator::new(HOLD_DOWN),
            directory: founded(),
            members: SortedMap::new(),
            proposed: Vec::new(),
            decides: true,
            ends_views: true,
        };
        let epoch = fixture.directory.map().unwrap().epoch;
        let mode = ClusterMode { level: Level::LATEST, ..ClusterMode::default() };
        assert!(fixture.directory.apply(&DirectoryCommand::SetMode { epoch, mode }.to_bytes()));
        (1..=3).for_each(|number| fixture.see(number, Health::Alive));
        fixture
    }

    fn see(&mut self, number: u8, health: Health) {
        self.members.insert(NodeId([number; 16]), member(info(number), health));
    }

    fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now += TICK;
            let commands = self.coordinator.judge(self.now, &self.directory, &self.members);
            for command in commands {
                if self.decides {
                    self.directory.apply(&command.to_bytes());
                }
                self.proposed.push(command);
            }
            if self.ends_views {
                end_views(&self.coordinator, &mut self.directory);
            }
        }
    }

    fn state(&self, number: u8) -> Option<NodeState> {
        self.directory.map().unwrap().record(NodeId([number; 16])).map(|record| record.state)
    }
}

#[test]
fn stable_cluster_causes_no_proposals() {
    let mut fixture = Fixture::new();
    fixture.pass(60 * HOLD_DOWN);
    assert_eq!(fixture.proposed, []);
}

#[test]
fn silent_node_becomes_suspect_then_down_and_is_marked_up_when_it_responds_again() {
    let mut fixture = Fixture::new();
    fixture.see(2, Health::Silent);
    fixture.pass(STEADY);
    assert_eq!(fixture.state(2), Some(NodeState::Up));
    fixture.pass(TICK);
    assert_eq!(fixture.state(2), Some(NodeState::Suspect));
    fixture.pass(HOLD_DOWN - STEADY - TICK);
    assert_eq!(fixture.state(2), Some(NodeState::Suspect));
    fixture.pass(2 * TICK);
    assert_eq!(fixture.state(2), Some(NodeState::Down));
    fixture.see(2, Health::Alive);
    fixture.pass(STEADY - TICK);
    assert_eq!(fixture.state(2), Some(NodeState::Down));
    fixture.pass(3 * TICK);
    assert_eq!(fixture.state(2), Some(NodeState::Up));
}

#[test]
fn hold_down_counts_from_the_nodes_last_message() {
    let mut fixture = Fixture::new();
    fixture.see(2, Health::Silent);
    // The time that gossip took to declare the node dead.
    let late = HOLD_DOWN - STEADY - TICK;
    fixture.members.get_mut(&NodeId([2; 16])).unwrap().silence = late;
    fixture.pass(STEADY + TICK);
    assert_eq!(fixture.state(2), Some(NodeState::Suspect), "a node becomes suspect before it is down");
    fixture.members.get_mut(&NodeId([2; 16])).unwrap().silence = HOLD_DOWN;
    fixture.pass(TICK);
    assert_eq!(fixture.state(2), Some(NodeState::Down));
}

#[test]
fn unconfirmed_suspicion_changes_no_node_state() {
    let mut fixture = Fixture::new();
    fixture.see(2, Health::Doubtful);
    fixture.pass(3 * HOLD_DOWN);
    assert_eq!(fixture.proposed, []);
}

#[test]
fn node_proven_dead_is_removed_without_hold_down() {
    let mut fixture = Fixture::new();
    fixture.see(2, Health::Ended);
    fixture.pass(TICK);
    assert_eq!(fixture.state(2), Some(NodeState::Gone));
    fixture.see(2, Health::Alive);
    fixture.pass(HOLD_DOWN);
    assert_eq!(fixture.state(2), Some(NodeState::Gone));
}

#[test]
fn removed_node_seen_alive_is_listed_for_notification_unless_directory_is_outdated() {
    let mut fixture = Fixture::new();
    fixture.see(4, Health::Alive);
    fixture.pass(TICK);
    fixture.see(4, Health::Ended);
    fixture.pass(TICK);
    fixture.see(4, Health::Alive);
    fixture.see(5, Health::Alive);
    let history = fixture.directory.map().unwrap().history;
    let removed = |latest| removed_members(&fixture.directory, &fixture.members, latest);
    assert_eq!(removed(history), [NodeId([4; 16])]);
    assert_eq!(removed(HistoryId(history.0 + 1)), []);
}

#[test]
fn joining_node_is_admitted_unless_its_name_is_taken() {
    let mut fixture = Fixture::new();
    fixture.see(4, Health::Alive);
    let namesake = NodeInfo { name: "n1".to_owned(), ..info(5) };
    fixture.members.insert(namesake.node, member(namesake, Health::Alive));
    fixture.pass(TICK);
    assert_eq!(fixture.state(4), Some(NodeState::Joining));
    fixture.pass(TICK);
    assert_eq!(fixture.state(4), Some(NodeState::Up));
    assert_eq!(fixture.state(5), None);
}

#[test]
fn replacement_may_reuse_the_name_of_a_silent_draining_node() {
    let mut fixture = Fixture::new();
    fixture.see(4, Health::Alive);
    fixture.pass(TICK);
    let drain = DirectoryCommand::Drain { node: NodeId([1; 16]), heir: None };
    assert!(fixture.directory.apply(&drain.to_bytes()));
    let namesake = NodeInfo { name: "n1".to_owned(), ..info(5) };
    fixture.members.insert(namesake.node, member(namesake, Health::Alive));
    fixture.pass(2 * HOLD_DOWN);
    assert_eq!(fixture.state(5), None);
    // Without a spare node the drain cannot finish, so the node stays in the table.
    fixture.see(1, Health::Silent);
    fixture.see(4, Health::Silent);
    fixture.pass(HOLD_DOWN / 2);
    assert_eq!(fixture.state(5), None);
    fixture.pass(HOLD_DOWN);
    assert!(fixture.state(5).is_some());
    assert_eq!(fixture.state(1), Some(NodeState::Draining));
}

#[test]
fn a_down_node_is_removed_once_it_has_a_successor_and_no_replicas() {
    let mut fixture = Fixture::new();
    fixture.see(4, Health::Alive);
    fixture.pass(2 * TICK);
    [1, 4].into_iter().for_each(|number| fixture.see(number, Health::Silent));
    fixture.pass(2 * HOLD_DOWN);
    assert_eq!(fixture.state(4), Some(NodeState::Down));
    for (old, new) in [(1, 5), (4, 6)] {
        let successor = NodeInfo { node: info(new).node, ..info(old) };
        fixture.members.insert(successor.node, member(successor, Health::Alive));
    }
    fixture.pass(HOLD_DOWN);
    assert_eq!((fixture.state(1), fixture.state(4)), (Some(NodeState::Down), None));
}

#[test]
fn long_repair_after_does_not_delay_the_removal_of_a_superseded_node() {
    let mut fixture = Fixture::new();
    fixture.see(4, Health::Alive);
    fixture.pass(2 * TICK);
    fixture.see(4, Health::Silent);
    fixture.pass(2 * HOLD_DOWN);
    assert_eq!(fixture.state(4), Some(NodeState::Down));
    let settings = Settings { repair_after_ms: Some(3_600_000), pause_repairs: true, ..Settings::default() };
    assert!(fixture.directory.apply(&DirectoryCommand::Set(settings).to_bytes()));
    let successor = NodeInfo { node: info(5).node, ..info(4) };
    fixture.members.insert(successor.node, member(successor, Health::Alive));
    fixture.coordinator.resign();
    fixture.pass(DISPLACED_HOLD_DOWN + TICK);
    assert_eq!((fixture.state(4), fixture.state(5)), (None, Some(NodeState::Up)));
}

const DURABLE_HOLD_DOWN: Duration = Duration::from_secs(300);

/// Admits a durable spare node and silences it. Returns its ID, and that of a new daemon with its name at another address.
fn silent_node_and_newcomer(is_namesake: bool) -> (Fixture, [NodeId; 2]) {
    let mut fixture = Fixture::new();
    fixture.coordinator = Coordinator::new(HOLD_DOWN).with_durable_hold_down(DURABLE_HOLD_DOWN);
    let [old, new] = [4, 5].map(|number| NodeInfo {
        node: NodeId::new([number; 16], true),
        name: "twin".to_owned(),
        ..info(number)
    });
    let ids = [old.node, new.node];
    fixture.members.insert(old.node, member(old.clone(), Health::Alive));
    fixture.pass(2 * TICK);
    fixture.members.insert(old.node, member(old, Health::Silent));
    fixture.members.insert(new.node, MemberStatus { is_namesake, ..member(new, Health::Alive) });
    (fixture, ids)
}

fn states(fixture: &Fixture, ids: [NodeId; 2]) -> [Option<NodeState>; 2] {
    ids.map(|node| fixture.directory.map().unwrap().record(node).map(|record| record.state))
}

#[test]
fn replacement_at_a_new_address_is_admitted_promptly_but_its_predecessor_is_removed_late() {
    let (mut fixture, ids) = silent_node_and_newcomer(false);
    fixture.pass(DISPLACED_HOLD_DOWN - TICK);
    assert_eq!(states(&fixture, ids), [Some(NodeState::Suspect), None]);
    fixture.pass(5 * TICK);
    assert_eq!(states(&fixture, ids), [Some(NodeState::Down), Some(NodeState::Up)]);
    fixture.pass(DURABLE_HOLD_DOWN - 2 * DISPLACED_HOLD_DOWN);
    assert_eq!(states(&fixture, ids), [Some(NodeState::Down), Some(NodeState::Up)]);
    fixture.pass(DISPLACED_HOLD_DOWN);
    assert_eq!(states(&fixture, ids), [None, Some(NodeState::Up)]);
}

#[test]
fn node_that_was_only_cut_off_returns_beside_its_replacement_without_flapping() {
    let (mut fixture, ids) = silent_node_and_newcomer(false);
    fixture.pass(DURABLE_HOLD_DOWN / 2);
    fixture.members.get_mut(&ids[0]).unwrap().health = Health::Alive;
    fixture.pass(STEADY + 2 * TICK);
    assert_eq!(states(&fixture, ids), [Some(NodeState::Up); 2]);
    fixture.proposed.clear();
    fixture.pass(2 * DURABLE_HOLD_DOWN);
    assert!(!fixture.proposed.iter().any(|command| matches!(command, DirectoryCommand::Decide { .. })));
}

#[test]
fn daemon_that_ran_beside_a_node_with_its_name_neither_hastens_its_repair_nor_removes_it() {
    let (mut fixture, ids) = silent_node_and_newcomer(true);
    fixture.pass(DURABLE_HOLD_DOWN - TICK);
    assert_eq!(states(&fixture, ids), [Some(NodeState::Suspect), None]);
    fixture.pass(2 * DURABLE_HOLD_DOWN);
    assert_eq!(states(&fixture, ids), [Some(NodeState::Down), Some(NodeState::Up)]);
}

#[test]
fn undecided_command_is_proposed_again_after_a_delay() {
    let mut fixture = Fixture::new();
    fixture.decides = false;
    fixture.see(4, Health::Alive);
    fixture.pass(3 * PROPOSED_AGAIN);
    assert!((3..=4).contains(&fixture.proposed.len()), "{:?}", fixture.proposed);
}

#[test]
fn address_change_is_recorded() {
    let mut fixture = Fixture::new();
    let moved = NodeInfo { addr: SocketAddr::from(([10, 9, 9, 9], 7400)), ..info(2) };
    fixture.members.insert(moved.node, member(moved.clone(), Health::Alive));
    fixture.pass(TICK);
    assert_eq!(fixture.directory.map().unwrap().record(moved.node).unwrap().info, moved);
}

#[test]
fn node_that_moves_and_requests_a_taken_name_gets_new_address_but_keeps_old_name() {
    let mut fixture = Fixture::new();
    let moved = NodeInfo { addr: SocketAddr::from(([10, 9, 9, 9], 7400)), name: "n1".to_owned(), ..info(2) };
    fixture.members.insert(moved.node, member(moved.clone(), Health::Alive));
    fixture.pass(TICK);
    let record = fixture.directory.map().unwrap().record(moved.node).unwrap();
    assert_eq!((&*record.info.name, record.info.addr), ("n2", moved.addr));
}

#[test]
fn new_coordinator_restarts_the_hold_down() {
    let mut fixture = Fixture::new();
    fixture.see(2, Health::Silent);
    fixture.pass(HOLD_DOWN - 2 * TICK);
    fixture.coordinator.resign();
    fixture.pass(STEADY + 2 * TICK);
    assert_eq!(fixture.state(2), Some(NodeState::Suspect));
}

#[test]
fn command_that_would_be_rejected_is_not_proposed() {
    let mut fixture = Fixture::new();
    let namesake = NodeInfo { name: "n1".to_owned(), ..info(5) };
    let renamed = NodeInfo { name: "n1".to_owned(), ..info(2) };
    for info in [namesake, renamed] {
        fixture.members.insert(info.node, member(info, Health::Alive));
    }
    fixture.pass(60 * PROPOSED_AGAIN);
    assert_eq!(fixture.proposed, []);
}

#[test]
fn pending_state_and_address_changes_of_one_node_are_both_rate_limited() {
    let mut fixture = Fixture::new();
    fixture.decides = false;
    fixture.see(2, Health::Silent);
    fixture.pass(2 * HOLD_DOWN);
    fixture
        .directory
        .apply(&DirectoryCommand::Decide { node: NodeId([2; 16]), state: NodeState::Suspect }.to_bytes());
    fixture.proposed.clear();
    let moved = NodeInfo { addr: SocketAddr::from(([10, 9, 9, 9], 7400)), ..info(2) };
    fixture.members.insert(moved.node, member(moved, Health::Alive));
    fixture.pass(STEADY + 3 * PROPOSED_AGAIN);
    assert!((2..=10).contains(&fixture.proposed.len()), "{}", fixture.proposed.len());
}

/// A cluster of three initial members and two empty spare nodes, with four partitions of three replicas each.
fn spare() -> Fixture {
    let mut fixture = Fixture::new();
    for number in [4, 5] {
        fixture.see(number, Health::Alive);
    }
    fixture.pass(Duration::from_secs(2));
    fixture.proposed.clear();
    fixture
}

fn opened(fixture: &Fixture) -> Vec<&Proposal> {
    let proposed = fixture.proposed.iter();
    proposed
        .filter_map(|command| match command {
            DirectoryCommand::Open(proposal) => Some(proposal),
            _ => None,
        })
        .collect()
}

/// Reports each open plan as done, or as having copied `copied` of 100 bytes.
fn answer(fixture: &mut Fixture, done: bool, copied: u64) {
    tell(fixture, done, (copied, 100));
}

fn tell(fixture: &mut Fixture, done: bool, (copied, total): (u64, u64)) {
    let asked = fixture.coordinator.messages(&fixture.directory);
    for (to, message) in asked {
        let ViewMessage::Change { change, .. } = message else { panic!("{message:?}") };
        let map = fixture.directory.map().unwrap();
        assert_eq!(to, map.replicas_of(change.group).unwrap());
        let slots = map.partition(change.group).map(|part| SlotRange { first: part.first, last: part.last });
        let progress = Some(Progress { plan: change.plan, copied, total });
        let (view, replicas) =
            if done { (ViewId(change.view.0 + 1), change.replicas) } else { (change.view, to) };
        let report =
            GroupReport { group: change.group, history: HistoryId(0), view, replicas, slots, progress };
        fixture.coordinator.on_report(fixture.now, report);
    }
}

#[test]
fn joined_nodes_get_replicas_once_membership_is_stable() {
    let mut fixture = spare();
    fixture.pass(Duration::from_secs(2));
    let directory = |fixture: &Fixture| opened(fixture).iter().all(|open| open.group == GroupId::DIRECTORY);
    assert!(directory(&fixture), "{:?}", fixture.proposed);
    for _ in 0..200 {
        answer(&mut fixture, true, 100);
        fixture.pass(TICK);
    }
    let map = fixture.directory.map().unwrap();
    for record in &map.nodes {
        let held = map.partitions.iter().filter(|part| part.replicas.contains(&record.info.node)).count();
        assert!((2..=3).contains(&held), "{held} of 12 on {}", record.info.name);
    }
    assert_eq!(map.directory.replicas.len(), 5);
    assert!(fixture.directory.plans().is_empty());
}

#[test]
fn only_a_stuck_plan_is_retried_with_another_node() {
    let mut fixture = spare();
    fixture.see(1, Health::Ended);
    // The directory's repair follows the withdrawal of its plan to grow.
    fixture.pass(3 * TICK);
    let first: Vec<Proposal> = opened(&fixture).into_iter().cloned().collect();
    assert!(first.len() >= 5, "four partitions and the directory: {first:?}");
    for copied in 1..100 {
        answer(&mut fixture, false, copied);
        fixture.pass(Duration::from_secs(1));
    }
    assert_eq!(opened(&fixture).len(), first.len());
    let plans = fixture.coordinator.plans(fixture.now, &fixture.directory).plans;
    assert!(plans.iter().all(|status| status.copied == 99 && status.total == 100 && status.age_ms > 90_000));
    fixture.pass(Duration::from_secs(31));
    for proposal in first.iter().filter(|first| first.group != GroupId::DIRECTORY) {
        let again: Vec<_> =
            opened(&fixture).into_iter().filter(|open| open.group == proposal.group).collect();
        assert_eq!(again.len(), 2, "{again:?}");
        assert_ne!(again[1].replicas, proposal.replicas);
    }
}

/// The number of partition plans opened within a minute of a node failure, given these progress reports.
fn tried(progress: impl Fn(u64) -> (u64, u64)) -> usize {
    let mut fixture = spare();
    fixture.see(1, Health::Ended);
    fixture.pass(2 * TICK);
    for second in 1..=60 {
        tell(&mut fixture, false, progress(second));
        fixture.pass(Duration::from_secs(1));
    }
    opened(&fixture).iter().filter(|open| open.group != GroupId::DIRECTORY).count()
}

#[test]
fn plan_counts_as_stuck_if_total_size_grows_but_nothing_is_copied() {
    let once = tried(|second| (second, 100));
    assert!(tried(|second| (0, 100 + second)) > once);
}

#[test]
fn learner_with_a_complete_snapshot_is_not_stuck() {
    assert_eq!(tried(|_| (100, 100)), tried(|second| (second, 100)));
    assert!(tried(|_| (0, 0)) > tried(|_| (100, 100)), "a plan without progress is stuck");
}

#[test]
fn repeatedly_restarted_copy_is_reported_with_a_remedy() {
    let mut fixture = spare();
    fixture.see(1, Health::Ended);
    fixture.pass(2 * TICK);
    let held_up = |fixture: &Fixture| fixture.coordinator.plans(fixture.now, &fixture.directory).held_up;
    for copied in [40, 80, 20] {
        answer(&mut fixture, false, copied);
        fixture.pass(TICK);
    }
    assert_eq!(held_up(&fixture), "", "a leader change may restart a copy");
    for copied in [90, 10, 70, 0] {
        answer(&mut fixture, false, copied);
        fixture.pass(TICK);
    }
    let told = held_up(&fixture);
    assert!(told.contains("partition 1, ") && told.contains("snapshot_rate"), "{told}");
}

#[test]
fn pending_split_does_not_block_repairs() {
    let mut fixture = spare();
    let map = fixture.directory.map().unwrap();
    let partition = map.partitions[0].clone();
    let settings = map.settings;
    let group = partition.group;
    let view = partition.view;
    let replicas = partition.replicas;
    let split = Some(Slot(partition.first.0 + 1));
    let proposal = Proposal { group, view, replicas, purpose: Purpose::Split, split };
    assert!(fixture.directory.execute(&DirectoryCommand::Open(proposal).to_bytes()).verdict.is_ok());
    fixture
        .directory
        .apply(&DirectoryCommand::Set(Settings { max_concurrent_repairs: 1, ..settings }).to_bytes());
    fixture.pass(Duration::from_secs(120));
    assert!(fixture.directory.plans().contains_key(&group), "the split must stay open");
    fixture.see(1, Health::Ended);
    // The node is removed, the split is withdrawn, and the repair is planned.
    fixture.pass(3 * TICK);
    assert!(
        opened(&fixture)
            .iter()
            .any(|open| open.purpose == Purpose::Repair && open.group != GroupId::DIRECTORY)
    );
}

#[test]
fn coordinator_moves_no_replicas_and_explains_why_if_most_nodes_are_silent() {
    let mut fixture = spare();
    fixture.pass(HOLD_DOWN);
    for _ in 0..100 {
        answer(&mut fixture, true, 100);
        fixture.pass(TICK);
    }
    fixture.proposed.clear();
    for number in [1, 2, 3] {
        fixture.see(number, Health::Silent);
    }
    fixture.pass(3 * HOLD_DOWN);
    assert_eq!(fixture.state(2), Some(NodeState::Down));
    assert_eq!(opened(&fixture).len(), 0);
    let told = fixture.coordinator.plans(fixture.now, &fixture.directory).held_up;
    assert!(told.contains("3 of 5") && told.contains("n1, n2, n3") && told.contains("remove"), "{told}");
}

#[test]
fn drained_node_is_removed_after_it_stops() {
    let mut fixture = spare();
    let node = NodeId([4; 16]);
    fixture.directory.apply(&DirectoryCommand::Drain { node, heir: None }.to_bytes());
    for _ in 0..100 {
        answer(&mut fixture, true, 100);
        fixture.pass(TICK);
    }
    assert_eq!(fixture.state(4), Some(NodeState::Draining));
    fixture.see(4, Health::Silent);
    fixture.pass(HOLD_DOWN + 2 * TICK);
    assert_eq!(fixture.state(4), None);
    assert!(fixture.directory.is_gone(node));
}
