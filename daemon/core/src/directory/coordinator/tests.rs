use std::net::SocketAddr;

use haystack_wire::ids::{HistoryId, Slot, ViewId};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::plan::{Purpose, Settings};
use haystack_wire::message::view::Progress;

use super::super::fixture::{founded, info};
use super::super::machine::Proposal;
use super::*;

const HOLD_DOWN: Duration = Duration::from_secs(10);
const TICK: Duration = Duration::from_millis(200);

/// A coordinator in office whose commands are applied at once.
struct Office {
    now: Instant,
    coordinator: Coordinator,
    directory: DirectoryMachine,
    members: BTreeMap<NodeId, MemberStatus>,
    proposed: Vec<DirectoryCommand>,
    /// Whether what is proposed is decided.
    decides: bool,
}

const fn member(info: NodeInfo, health: Health) -> MemberStatus {
    MemberStatus { info, health, silence: Duration::ZERO }
}

impl Office {
    fn new() -> Self {
        let mut office = Self {
            now: Instant::ZERO,
            coordinator: Coordinator::new(HOLD_DOWN),
            directory: founded(),
            members: BTreeMap::new(),
            proposed: Vec::new(),
            decides: true,
        };
        (1..=3).for_each(|number| office.see(number, Health::Alive));
        office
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
        }
    }

    fn state(&self, number: u8) -> Option<NodeState> {
        self.directory.map().unwrap().record(NodeId([number; 16])).map(|record| record.state)
    }
}

#[test]
fn with_nothing_new_nothing_is_proposed() {
    let mut office = Office::new();
    office.pass(60 * HOLD_DOWN);
    assert_eq!(office.proposed, []);
}

#[test]
fn silence_makes_suspect_then_after_the_hold_down_down_and_a_return_up() {
    let mut office = Office::new();
    office.see(2, Health::Silent);
    office.pass(STEADY);
    assert_eq!(office.state(2), Some(NodeState::Up));
    office.pass(TICK);
    assert_eq!(office.state(2), Some(NodeState::Suspect));
    office.pass(HOLD_DOWN - STEADY - TICK);
    assert_eq!(office.state(2), Some(NodeState::Suspect));
    office.pass(2 * TICK);
    assert_eq!(office.state(2), Some(NodeState::Down));
    office.see(2, Health::Alive);
    office.pass(STEADY - TICK);
    assert_eq!(office.state(2), Some(NodeState::Down));
    office.pass(3 * TICK);
    assert_eq!(office.state(2), Some(NodeState::Up));
}

#[test]
fn the_hold_down_counts_from_when_the_coordinator_heard_a_node_last() {
    let mut office = Office::new();
    office.see(2, Health::Silent);
    // The members took so long to agree.
    let late = HOLD_DOWN - STEADY - TICK;
    office.members.get_mut(&NodeId([2; 16])).unwrap().silence = late;
    office.pass(STEADY + TICK);
    assert_eq!(office.state(2), Some(NodeState::Suspect), "steady first, however long the silence");
    office.members.get_mut(&NodeId([2; 16])).unwrap().silence = HOLD_DOWN;
    office.pass(TICK);
    assert_eq!(office.state(2), Some(NodeState::Down));
}

#[test]
fn doubt_alone_decides_nothing() {
    let mut office = Office::new();
    office.see(2, Health::Doubtful);
    office.pass(3 * HOLD_DOWN);
    assert_eq!(office.proposed, []);
}

#[test]
fn a_proven_end_needs_no_hold_down() {
    let mut office = Office::new();
    office.see(2, Health::Ended);
    office.pass(TICK);
    assert_eq!(office.state(2), Some(NodeState::Gone));
    office.see(2, Health::Alive);
    office.pass(HOLD_DOWN);
    assert_eq!(office.state(2), Some(NodeState::Gone));
}

#[test]
fn a_removal_is_announced_again_unless_the_directory_was_overruled() {
    let mut office = Office::new();
    office.see(4, Health::Alive);
    office.pass(TICK);
    office.see(4, Health::Ended);
    office.pass(TICK);
    office.see(4, Health::Alive);
    office.see(5, Health::Alive);
    let history = office.directory.map().unwrap().history;
    let removed = |latest| removed_members(&office.directory, &office.members, latest);
    assert_eq!(removed(history), [NodeId([4; 16])]);
    assert_eq!(removed(HistoryId(history.0 + 1)), []);
}

#[test]
fn a_newcomer_is_admitted_and_then_up_unless_its_name_is_taken() {
    let mut office = Office::new();
    office.see(4, Health::Alive);
    let namesake = NodeInfo { name: "n1".to_owned(), ..info(5) };
    office.members.insert(namesake.node, member(namesake, Health::Alive));
    office.pass(TICK);
    assert_eq!(office.state(4), Some(NodeState::Joining));
    office.pass(TICK);
    assert_eq!(office.state(4), Some(NodeState::Up));
    assert_eq!(office.state(5), None);
}

#[test]
fn who_is_drained_and_silent_keeps_no_name_from_its_replacement() {
    let mut office = Office::new();
    office.see(4, Health::Alive);
    office.pass(TICK);
    let drain = DirectoryCommand::Drain { node: NodeId([1; 16]), heir: None };
    assert!(office.directory.apply(&drain.to_bytes()));
    let namesake = NodeInfo { name: "n1".to_owned(), ..info(5) };
    office.members.insert(namesake.node, member(namesake, Health::Alive));
    office.pass(2 * HOLD_DOWN);
    assert_eq!(office.state(5), None);
    // Without a fourth node nobody else can take what it has, and it is never gone.
    office.see(1, Health::Silent);
    office.see(4, Health::Silent);
    office.pass(HOLD_DOWN / 2);
    assert_eq!(office.state(5), None);
    office.pass(HOLD_DOWN);
    assert!(office.state(5).is_some());
    assert_eq!(office.state(1), Some(NodeState::Draining));
}

#[test]
fn a_down_node_is_removed_once_it_has_a_successor_and_no_replicas() {
    let mut office = Office::new();
    office.see(4, Health::Alive);
    office.pass(2 * TICK);
    [1, 4].into_iter().for_each(|number| office.see(number, Health::Silent));
    office.pass(2 * HOLD_DOWN);
    assert_eq!(office.state(4), Some(NodeState::Down));
    for (old, new) in [(1, 5), (4, 6)] {
        let successor = NodeInfo { node: info(new).node, ..info(old) };
        office.members.insert(successor.node, member(successor, Health::Alive));
    }
    office.pass(HOLD_DOWN);
    assert_eq!((office.state(1), office.state(4)), (Some(NodeState::Down), None));
}

#[test]
fn what_is_not_decided_is_proposed_again_but_not_at_every_turn() {
    let mut office = Office::new();
    office.decides = false;
    office.see(4, Health::Alive);
    office.pass(3 * PROPOSED_AGAIN);
    assert!((3..=4).contains(&office.proposed.len()), "{:?}", office.proposed);
}

#[test]
fn a_new_address_is_described() {
    let mut office = Office::new();
    let moved = NodeInfo { addr: SocketAddr::from(([10, 9, 9, 9], 7400)), ..info(2) };
    office.members.insert(moved.node, member(moved.clone(), Health::Alive));
    office.pass(TICK);
    assert_eq!(office.directory.map().unwrap().record(moved.node).unwrap().info, moved);
}

#[test]
fn who_has_to_wait_for_its_name_is_found_at_its_address_meanwhile() {
    let mut office = Office::new();
    let moved = NodeInfo { addr: SocketAddr::from(([10, 9, 9, 9], 7400)), name: "n1".to_owned(), ..info(2) };
    office.members.insert(moved.node, member(moved.clone(), Health::Alive));
    office.pass(TICK);
    let record = office.directory.map().unwrap().record(moved.node).unwrap();
    assert_eq!((&*record.info.name, record.info.addr), ("n2", moved.addr));
}

#[test]
fn a_successor_in_office_holds_down_anew() {
    let mut office = Office::new();
    office.see(2, Health::Silent);
    office.pass(HOLD_DOWN - 2 * TICK);
    office.coordinator.resign();
    office.pass(STEADY + 2 * TICK);
    assert_eq!(office.state(2), Some(NodeState::Suspect));
}

#[test]
fn what_would_be_void_is_not_proposed() {
    let mut office = Office::new();
    let namesake = NodeInfo { name: "n1".to_owned(), ..info(5) };
    let renamed = NodeInfo { name: "n1".to_owned(), ..info(2) };
    for info in [namesake, renamed] {
        office.members.insert(info.node, member(info, Health::Alive));
    }
    office.pass(60 * PROPOSED_AGAIN);
    assert_eq!(office.proposed, []);
}

#[test]
fn two_wishes_about_one_node_do_not_hide_each_other() {
    let mut office = Office::new();
    office.decides = false;
    office.see(2, Health::Silent);
    office.pass(2 * HOLD_DOWN);
    office
        .directory
        .apply(&DirectoryCommand::Decide { node: NodeId([2; 16]), state: NodeState::Suspect }.to_bytes());
    office.proposed.clear();
    let moved = NodeInfo { addr: SocketAddr::from(([10, 9, 9, 9], 7400)), ..info(2) };
    office.members.insert(moved.node, member(moved, Health::Alive));
    office.pass(STEADY + 3 * PROPOSED_AGAIN);
    assert!(office.proposed.len() <= 10, "{}", office.proposed.len());
}

/// Five founders, four partitions of three replicas each.
fn spare() -> Office {
    let mut office = Office::new();
    for number in [4, 5] {
        office.see(number, Health::Alive);
    }
    office.pass(Duration::from_secs(2));
    office.proposed.clear();
    office
}

fn opened(office: &Office) -> Vec<&Proposal> {
    let proposed = office.proposed.iter();
    proposed
        .filter_map(|command| match command {
            DirectoryCommand::Open(proposal) => Some(proposal),
            _ => None,
        })
        .collect()
}

/// What the leader of a group with an open plan says when it is done, or has copied so much of 100 bytes.
fn answer(office: &mut Office, done: bool, copied: u64) {
    tell(office, done, (copied, 100));
}

fn tell(office: &mut Office, done: bool, (copied, total): (u64, u64)) {
    let asked = office.coordinator.messages(&office.directory);
    for (to, message) in asked {
        let ViewMessage::Change { change, .. } = message else { panic!("{message:?}") };
        let map = office.directory.map().unwrap();
        assert_eq!(to, map.replicas_of(change.group).unwrap());
        let slots = map.partition(change.group).map(|part| SlotRange { first: part.first, last: part.last });
        let progress = Some(Progress { plan: change.plan, copied, total });
        let (view, replicas) =
            if done { (ViewId(change.view.0 + 1), change.replicas) } else { (change.view, to) };
        let report =
            GroupReport { group: change.group, history: HistoryId(0), view, replicas, slots, progress };
        office.coordinator.on_report(office.now, report);
    }
}

#[test]
fn nodes_that_join_get_their_part_after_a_while_of_calm() {
    let mut office = spare();
    office.pass(Duration::from_secs(2));
    let directory = |office: &Office| opened(office).iter().all(|open| open.group == GroupId::DIRECTORY);
    assert!(directory(&office), "{:?}", office.proposed);
    for _ in 0..200 {
        answer(&mut office, true, 100);
        office.pass(TICK);
    }
    let map = office.directory.map().unwrap();
    for record in &map.nodes {
        let held = map.partitions.iter().filter(|part| part.replicas.contains(&record.info.node)).count();
        assert!((2..=3).contains(&held), "{held} of 12 on {}", record.info.name);
    }
    assert_eq!(map.directory.replicas.len(), 5);
    assert!(office.directory.plans().is_empty());
}

#[test]
fn a_plan_that_gets_nowhere_is_tried_with_another_node_and_one_that_gets_on_is_left_alone() {
    let mut office = spare();
    office.see(1, Health::Ended);
    office.pass(2 * TICK);
    let first: Vec<Proposal> = opened(&office).into_iter().cloned().collect();
    assert!(first.len() >= 5, "four partitions and the directory: {first:?}");
    for copied in 1..100 {
        answer(&mut office, false, copied);
        office.pass(Duration::from_secs(1));
    }
    assert_eq!(opened(&office).len(), first.len());
    let plans = office.coordinator.plans(office.now, &office.directory).plans;
    assert!(plans.iter().all(|status| status.copied == 99 && status.total == 100 && status.age_ms > 90_000));
    office.pass(Duration::from_secs(31));
    for proposal in first.iter().filter(|first| first.group != GroupId::DIRECTORY) {
        let again: Vec<_> = opened(&office).into_iter().filter(|open| open.group == proposal.group).collect();
        assert_eq!(again.len(), 2, "{again:?}");
        assert_ne!(again[1].replicas, proposal.replicas);
    }
}

/// How many plans were opened for partitions in a minute of such words, after a node ended.
fn tried(progress: impl Fn(u64) -> (u64, u64)) -> usize {
    let mut office = spare();
    office.see(1, Health::Ended);
    office.pass(2 * TICK);
    for second in 1..=60 {
        tell(&mut office, false, progress(second));
        office.pass(Duration::from_secs(1));
    }
    opened(&office).iter().filter(|open| open.group != GroupId::DIRECTORY).count()
}

#[test]
fn what_clients_write_does_not_make_a_copy_get_on() {
    let once = tried(|second| (second, 100));
    assert!(tried(|second| (0, 100 + second)) > once);
}

#[test]
fn whoever_has_all_may_take_its_time_to_follow_the_log() {
    assert_eq!(tried(|_| (100, 100)), tried(|second| (second, 100)));
    assert!(tried(|_| (0, 0)) > tried(|_| (100, 100)), "nothing is known");
}

#[test]
fn copies_that_begin_again_and_again_are_told_with_what_to_do() {
    let mut office = spare();
    office.see(1, Health::Ended);
    office.pass(2 * TICK);
    let held_up = |office: &Office| office.coordinator.plans(office.now, &office.directory).held_up;
    for copied in [40, 80, 20] {
        answer(&mut office, false, copied);
        office.pass(TICK);
    }
    assert_eq!(held_up(&office), "", "a new leader may have had to begin anew");
    for copied in [90, 10, 70, 0] {
        answer(&mut office, false, copied);
        office.pass(TICK);
    }
    let told = held_up(&office);
    assert!(told.contains("partition 1, ") && told.contains("snapshot_rate"), "{told}");
}

#[test]
fn a_split_waits_for_its_group_and_keeps_no_repair_waiting() {
    let mut office = spare();
    let map = office.directory.map().unwrap();
    let (partition, settings) = (map.partitions[0].clone(), map.settings);
    let (group, view, replicas) = (partition.group, partition.view, partition.replicas);
    let split = Some(Slot(partition.first.0 + 1));
    let proposal = Proposal { group, view, replicas, purpose: Purpose::Split, split };
    assert!(office.directory.execute(&DirectoryCommand::Open(proposal).to_bytes()).verdict.is_ok());
    office
        .directory
        .apply(&DirectoryCommand::Set(Settings { max_concurrent_repairs: 1, ..settings }).to_bytes());
    office.pass(Duration::from_secs(120));
    assert!(office.directory.plans().contains_key(&group), "nobody would order it again");
    office.see(1, Health::Ended);
    office.pass(2 * TICK);
    assert!(
        opened(&office)
            .iter()
            .any(|open| open.purpose == Purpose::Repair && open.group != GroupId::DIRECTORY)
    );
}

#[test]
fn when_half_of_the_nodes_fall_silent_nothing_is_moved_and_the_plans_say_why() {
    let mut office = spare();
    office.pass(HOLD_DOWN);
    for _ in 0..100 {
        answer(&mut office, true, 100);
        office.pass(TICK);
    }
    office.proposed.clear();
    for number in [1, 2, 3] {
        office.see(number, Health::Silent);
    }
    office.pass(3 * HOLD_DOWN);
    assert_eq!(office.state(2), Some(NodeState::Down));
    assert_eq!(opened(&office).len(), 0);
    let told = office.coordinator.plans(office.now, &office.directory).held_up;
    assert!(told.contains("3 of 5") && told.contains("n1, n2, n3") && told.contains("remove"), "{told}");
}

#[test]
fn a_drained_node_that_stops_is_let_go_of() {
    let mut office = spare();
    let node = NodeId([4; 16]);
    office.directory.apply(&DirectoryCommand::Drain { node, heir: None }.to_bytes());
    for _ in 0..100 {
        answer(&mut office, true, 100);
        office.pass(TICK);
    }
    assert_eq!(office.state(4), Some(NodeState::Draining));
    office.see(4, Health::Silent);
    office.pass(HOLD_DOWN + 2 * TICK);
    assert_eq!(office.state(4), None);
    assert!(office.directory.is_gone(node));
}
