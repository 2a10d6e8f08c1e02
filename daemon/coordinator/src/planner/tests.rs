use std::collections::BTreeSet;

use std::net::SocketAddr;

use haystack_kit::scaled;
use haystack_wire::ids::{ClusterId, HistoryId};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::directory::{
    BootstrapProposal, NodeInfo, NodeState, PartitionMap, REPLICAS_LIMIT,
};
use haystack_wire::message::plan::Settings;
use haystack_wire::message::view::GroupReport;
use haystack_wire::rng::Rng;
use haystack_wire::sorted::{SortedMap, SortedSet};

use super::*;
use crate::machine::DirectoryCommand;
use crate::placement::bootstrap_map;

/// A cluster whose groups do what the directory plans.
struct Model {
    directory: DirectoryMachine,
    health: SortedMap<NodeId, Health>,
    stuck: SortedSet<PlanId>,
    avoided: SortedMap<GroupId, SortedSet<NodeId>>,
    calm: Calm,
    balancing: Balancing,
    made: u8,
    zones: u8,
    /// The number of plans so far that changed a set of voters.
    opened: usize,
}

fn id(number: u8) -> NodeId {
    // Scramble the IDs, so that no test depends on their order.
    NodeId([number.wrapping_mul(167); 16])
}

impl Model {
    fn new(nodes: u8, zones: u8, partitions: u32, degree: u32) -> Self {
        let mut model = Self {
            directory: DirectoryMachine::default(),
            health: SortedMap::new(),
            stuck: SortedSet::new(),
            avoided: SortedMap::new(),
            calm: Calm::Long,
            balancing: Balancing::default(),
            made: 0,
            zones,
            opened: 0,
        };
        let founders: Vec<NodeInfo> = (0..nodes).map(|_| model.make()).collect();
        let proposer = founders.iter().map(|info| info.node).min().unwrap();
        let list = BootstrapProposal { proposer, cluster: ClusterId([7; 16]), partitions, degree, founders };
        model.run(DirectoryCommand::Found(bootstrap_map(&list)));
        model
    }

    fn make(&mut self) -> NodeInfo {
        self.made += 1;
        let addr = SocketAddr::from(([10, 0, 0, self.made], 7400));
        let info = NodeInfo::new(id(self.made), &format!("n{}", self.made), addr);
        self.health.insert(info.node, Health::Alive);
        let zone = if self.zones == 0 { String::new() } else { format!("z{}", self.made % self.zones) };
        NodeInfo { zone, ..info }
    }

    fn run(&mut self, command: DirectoryCommand) -> bool {
        self.directory.execute(&command.to_bytes()).verdict.is_ok()
    }

    fn map(&self) -> &PartitionMap {
        self.directory.map().unwrap()
    }

    fn join(&mut self) -> NodeId {
        let info = self.make();
        self.admit(info)
    }

    fn admit(&mut self, info: NodeInfo) -> NodeId {
        let node = info.node;
        assert!(self.run(DirectoryCommand::Admit(info)));
        assert!(self.decide(node, NodeState::Up));
        node
    }

    fn decide(&mut self, node: NodeId, state: NodeState) -> bool {
        self.run(DirectoryCommand::Decide { node, state })
    }

    /// Kills a node. `proven` says whether the cluster has proof of its death.
    fn kill(&mut self, node: NodeId, proven: bool) {
        self.health.insert(node, if proven { Health::Ended } else { Health::Silent });
        self.decide(node, if proven { NodeState::Gone } else { NodeState::Down });
    }

    fn alive(&self, node: NodeId) -> bool {
        self.health.get(&node) == Some(&Health::Alive)
    }

    fn has_majority(&self, replicas: &[NodeId]) -> bool {
        2 * replicas.iter().filter(|node| self.alive(**node)).count() > replicas.len()
    }

    fn intent(&self) -> Intent {
        plan(&Situation {
            directory: &self.directory,
            health: &self.health,
            stuck: &self.stuck,
            avoided: &self.avoided,
            calm: self.calm,
            balancing: &self.balancing,
        })
    }

    fn groups(&self) -> Vec<(GroupId, Vec<NodeId>)> {
        let map = self.map();
        let partitions = map.partitions.iter().map(|part| (part.group, part.replicas.clone()));
        core::iter::once((GroupId::DIRECTORY, map.directory.replicas.clone())).chain(partitions).collect()
    }

    /// Runs the planner once and checks its plans. Returns whether it did anything.
    fn judge(&mut self) -> bool {
        let intent = self.intent();
        assert_eq!(intent, self.intent(), "planning is deterministic");
        for plan in &intent.abort {
            assert!(self.run(DirectoryCommand::Abort { plan: *plan }), "{plan} is open");
        }
        for proposal in &intent.open {
            self.check(proposal);
            let current = self.map().replicas_of(proposal.group).unwrap();
            self.opened +=
                usize::from(BTreeSet::from_iter(current) != BTreeSet::from_iter(&proposal.replicas));
            assert!(self.run(DirectoryCommand::Open(proposal.clone())), "rejected: {proposal:?}");
        }
        let busy = self.directory.plans().keys().filter(|group| **group != GroupId::DIRECTORY).count();
        assert!(busy <= self.map().settings.max_concurrent_repairs as usize);
        if let Some(goal) = intent.goal {
            self.balancing.goal = goal;
        }
        !intent.open.is_empty() || !intent.abort.is_empty()
    }

    /// Asserts the placement invariants for one plan.
    fn check(&self, proposal: &Proposal) {
        let map = self.map();
        let current = map.replicas_of(proposal.group).unwrap();
        let next = &proposal.replicas;
        let (known, new): (Vec<NodeId>, Vec<NodeId>) = next.iter().partition(|node| current.contains(node));
        for node in &new {
            assert!(self.alive(*node) && map.record(*node).unwrap().state == NodeState::Up, "{proposal:?}");
        }
        let known = known.iter().filter(|node| self.alive(**node)).count();
        assert!(2 * known > next.len() || current.len() == 1, "{current:?} -> {proposal:?}");
        let answer = |nodes: &[NodeId]| nodes.iter().filter(|node| self.alive(**node)).count();
        if proposal.group != GroupId::DIRECTORY {
            let least = answer(current).min(map.degree as usize);
            assert!(answer(next) >= least, "fewer than before: {current:?} -> {proposal:?}");
        }
        let lost = |node: &NodeId| map.record(*node).unwrap().state == NodeState::Gone;
        let missing = self.groups().iter().any(|(_, replicas)| replicas.iter().any(lost));
        assert!(proposal.purpose != Purpose::Balance || !missing, "repairs go first: {proposal:?}");
    }

    /// Completes a group's open plan, if possible.
    fn carry_out(&mut self, group: GroupId) {
        let plan = self.directory.plans()[&group].clone();
        let current = self.map().replicas_of(group).unwrap().to_vec();
        if !self.has_majority(&current) || !self.has_majority(&plan.replicas) {
            return;
        }
        let slots = self.map().partition(group).map(|part| SlotRange { first: part.first, last: part.last });
        let view = ViewId(plan.view.0 + 1);
        let history = HistoryId(0);
        let report = GroupReport { group, history, view, replicas: plan.replicas, slots, progress: None };
        assert!(self.run(DirectoryCommand::Record(report)));
    }

    fn carry_out_all(&mut self) {
        let groups: Vec<GroupId> = self.directory.plans().keys().copied().collect();
        groups.into_iter().for_each(|group| self.carry_out(group));
    }

    /// Completes each open plan with the given probability.
    fn carry_out_some(&mut self, rng: &mut Rng, chance: f64) {
        let groups: Vec<GroupId> = self.directory.plans().keys().copied().collect();
        groups.into_iter().filter(|_| rng.chance(chance)).for_each(|group| self.carry_out(group));
    }

    /// Plans and completes changes until none is left.
    fn settle(&mut self) -> usize {
        for round in 0..2000 {
            if !self.judge() && self.directory.plans().is_empty() {
                return round;
            }
            self.carry_out_all();
        }
        panic!("no convergence: {:?} for {:?}", self.directory.plans(), self.map());
    }

    fn loads(&self) -> Vec<(usize, usize)> {
        let map = self.map();
        let fit = map.nodes.iter().filter(|row| row.state == NodeState::Up && self.alive(row.info.node));
        let count = |node: NodeId| {
            let held = map.partitions.iter().filter(|part| part.replicas.contains(&node)).count();
            (held, map.partitions.iter().filter(|part| part.replicas.first() == Some(&node)).count())
        };
        fit.map(|row| count(row.info.node)).collect()
    }

    /// Asserts that the final placement is correct.
    fn check_settled(&self) {
        let map = self.map();
        let loads = self.loads();
        let degree = (map.degree as usize).min(loads.len());
        for (group, replicas) in self.groups() {
            let fit = |node: &NodeId| self.alive(*node) && map.record(*node).unwrap().state == NodeState::Up;
            assert!(replicas.iter().all(fit), "{group}: {replicas:?} of {:?}", map.nodes);
            let wanted = if group == GroupId::DIRECTORY { directory_degree(loads.len()) } else { degree };
            assert_eq!(replicas.len(), wanted, "{group}: {replicas:?} of {:?}", map.nodes);
        }
        if self.zones == 0 {
            let least = loads.iter().min().unwrap().0;
            let most = loads.iter().max().unwrap().0;
            assert!(most - least <= 1, "{loads:?}");
        }
        assert!(map.nodes.iter().all(|row| row.state != NodeState::Gone), "{:?}", map.nodes);
    }
}

#[test]
fn new_cluster_needs_no_plans() {
    for (nodes, zones, partitions, degree) in [
        (1, 0, 4, 1),
        (1, 0, 4, 3),
        (3, 0, 64, 3),
        (5, 2, 16, 3),
        (9, 3, 64, 3),
        (12, 5, 100, 5),
        (8, 0, 64, 2),
    ] {
        let mut model = Model::new(nodes, zones, partitions, degree);
        assert!(!model.judge(), "{nodes} nodes in {zones}: {:?}", model.directory.plans());
    }
}

#[test]
fn placement_converges_after_random_disturbances() {
    for seed in 0..scaled(300) {
        let mut rng = Rng::from_u64(seed);
        let nodes = 1 + rng.below(9) as u8;
        let zones = [0, 0, 2, 3][rng.below(4) as usize];
        let partitions = 1 + rng.below(24) as u32;
        let degree = 1 + rng.below(5) as u32;
        let mut model = Model::new(nodes, zones, partitions, degree);
        for _ in 0..60 {
            disturb(&mut model, &mut rng);
            model.calm = [Calm::None, Calm::Short, Calm::Long][rng.below(3) as usize];
            model.judge();
            model.carry_out_some(&mut rng, 0.4);
        }
        // Finally remove the nodes that never returned.
        let silent: Vec<NodeId> = model.health.keys().copied().filter(|node| !model.alive(*node)).collect();
        silent.into_iter().for_each(|node| model.kill(node, true));
        // A drain without a spare node waits until one joins or the drain is cancelled.
        let drained = |model: &Model| {
            let map = model.map();
            map.nodes.iter().find(|row| row.state == NodeState::Draining).map(|row| row.info.node)
        };
        while let Some(node) = drained(&model).filter(|_| model.loads().len() < model.map().degree as usize) {
            assert!(model.run(DirectoryCommand::Keep { node }));
        }
        model.calm = Calm::Long;
        let rounds = model.settle();
        let most = 10 * (partitions as usize + 2);
        assert!(rounds <= most, "seed {seed}: {rounds} rounds for {partitions} partitions");
        model.check_settled();
    }
}

/// Applies a random node event, provided that every current and planned view keeps a live majority.
fn disturb(model: &mut Model, rng: &mut Rng) {
    let nodes: Vec<NodeId> = model.map().nodes.iter().map(|row| row.info.node).collect();
    let node = nodes[rng.below(nodes.len() as u64) as usize];
    match rng.below(12) {
        0 if model.made < 60 => {
            model.join();
        }
        1 | 2 if model.alive(node) => {
            let planned = model.directory.plans().values().map(|plan| plan.replicas.clone());
            let views: Vec<Vec<NodeId>> =
                model.groups().into_iter().map(|(_, group)| group).chain(planned).collect();
            let before = model.health.insert(node, Health::Silent);
            let safe = views.iter().all(|view| model.has_majority(view));
            model.health.insert(node, before.unwrap());
            if safe {
                model.kill(node, rng.chance(0.7));
            }
        }
        3 => {
            model.run(DirectoryCommand::Drain { node, heir: None });
        }
        4 => {
            let heir = Some(nodes[rng.below(nodes.len() as u64) as usize]);
            model.run(DirectoryCommand::Drain { node, heir });
        }
        5 => {
            model.run(DirectoryCommand::Keep { node });
        }
        6 => {
            let degree = 1 + rng.below(REPLICAS_LIMIT as u64) as u32;
            model.run(DirectoryCommand::Degree { degree });
        }
        7 if model.health[&node] == Health::Silent => {
            model.health.insert(node, Health::Alive);
            model.decide(node, NodeState::Up);
        }
        _ => {}
    }
}

#[test]
fn join_moves_only_the_new_nodes_share_of_replicas() {
    let mut model = Model::new(3, 0, 64, 3);
    let node = model.join();
    model.settle();
    assert_eq!(model.opened, 48, "a quarter of 192 replicas");
    let held = model.map().partitions.iter().filter(|part| part.replicas.contains(&node)).count();
    assert_eq!(held, 48);
}

#[test]
fn restarted_node_takes_over_its_predecessors_replicas() {
    let mut model = Model::new(3, 0, 64, 3);
    model.calm = Calm::None;
    model.kill(id(2), true);
    assert!(!model.judge(), "the node may still restart");
    let node = model.join();
    model.settle();
    assert_eq!(model.opened, 65, "every partition and the directory, once");
    assert!(model.groups().iter().all(|(_, replicas)| replicas.contains(&node)));
    let leads: Vec<usize> = model.loads().iter().map(|(_, leads)| *leads).collect();
    assert!(leads.iter().all(|leads| (21..=22).contains(leads)), "{leads:?}");
}

#[test]
fn repairs_preempt_rebalancing_and_directory_is_exempt_from_concurrency_limit() {
    let mut model = Model::new(5, 0, 32, 3);
    model.join();
    model.join();
    assert!(model.judge());
    assert!(model.directory.plans().values().all(|plan| plan.purpose == Purpose::Balance));
    let planned = model.directory.plans().len();
    assert_eq!(planned, 8);
    model.kill(id(2), true);
    model.judge();
    let plans = model.directory.plans();
    assert!(plans.values().all(|plan| plan.purpose == Purpose::Repair), "{plans:?}");
    assert_eq!(plans.len(), 9, "the concurrency limit, plus the directory");
}

#[test]
fn planner_moves_nothing_and_explains_why_if_repairs_are_paused_or_most_nodes_are_silent() {
    let mut model = Model::new(4, 0, 8, 3);
    model.join();
    model.settle();
    model.opened = 0;
    let settings = model.map().settings;
    let pause = |pause_repairs| DirectoryCommand::Set(Settings { pause_repairs, ..settings });
    assert!(model.run(pause(true)));
    model.kill(id(1), false);
    assert!(!model.judge());
    assert!(
        model.intent().held_up.contains("paused, and these nodes do not answer: n1"),
        "{:?}",
        model.intent()
    );
    assert!(model.run(pause(false)));
    assert!(model.judge());
    model.opened = 0;
    for number in [2, 3] {
        model.kill(id(number), false);
    }
    assert!(!model.judge());
    let told = model.intent().held_up;
    assert!(told.contains("3 of 5 nodes do not answer") && told.contains("remove"), "{told}");
}

#[test]
fn pause_blocks_nothing_once_a_down_node_has_no_replicas() {
    let mut model = Model::new(4, 0, 8, 3);
    model.kill(id(1), false);
    model.settle();
    assert!(model.run(DirectoryCommand::Set(Settings { pause_repairs: true, ..model.map().settings })));
    assert_eq!(model.intent().held_up, "");
}

#[test]
fn blocked_repair_distinguishes_a_wiped_node_from_its_successor() {
    let mut model = Model::new(3, 0, 1, 3);
    assert!(model.run(DirectoryCommand::Set(Settings { pause_repairs: true, ..model.map().settings })));
    model.kill(id(1), false);
    let successor = NodeInfo { name: "n1".to_owned(), ..model.make() };
    assert!(model.run(DirectoryCommand::Admit(successor)));
    let reason = model.intent().held_up;
    assert!(reason.contains("do not answer: n1 (before its restart)."), "{reason}");
}

#[test]
fn repair_proceeds_because_spare_and_draining_nodes_count_as_reachable() {
    let mut model = Model::new(3, 0, 1, 3);
    for _ in 0..3 {
        model.join();
    }
    let silent = id(1);
    let drained = id(2);
    assert!(model.run(DirectoryCommand::Drain { node: drained, heir: None }));
    model.kill(silent, false);
    model.settle();
    let held = |node| model.groups().iter().any(|(_, replicas)| replicas.contains(&node));
    assert!(!held(silent) && !held(drained), "{}", model.intent().held_up);
}

#[test]
fn chosen_replacement_gets_the_drained_nodes_replicas() {
    let mut model = Model::new(6, 0, 24, 3);
    let heir = model.join();
    let held = |model: &Model, node: NodeId| -> Vec<GroupId> {
        let groups = model.groups().into_iter();
        groups.filter(|(_, replicas)| replicas.contains(&node)).map(|(group, _)| group).collect()
    };
    let old = held(&model, id(1));
    assert!(model.run(DirectoryCommand::Drain { node: id(1), heir: Some(heir) }));
    model.settle();
    assert_eq!(held(&model, heir), old);
    assert_eq!(held(&model, id(1)), []);
    assert!(model.directory.heirs().is_empty(), "the drain is complete");
}

#[test]
fn draining_node_loses_its_directory_replica_even_if_no_replacement_is_available() {
    let mut model = Model::new(5, 0, 1, 1);
    model.join();
    model.join();
    model.settle();
    let directory = model.map().directory.replicas.clone();
    assert_eq!(directory.len(), 5);
    let settings = model.map().settings;
    assert!(model.run(DirectoryCommand::Set(Settings { pause_repairs: true, ..settings })));
    for number in (1..=7).filter(|number| !directory.contains(&id(*number))) {
        model.kill(id(number), false);
    }
    // No node is available to replace this directory replica.
    assert!(model.run(DirectoryCommand::Drain { node: directory[0], heir: None }));
    model.settle();
    assert!(!model.map().directory.replicas.contains(&directory[0]), "{}", model.intent().held_up);
}

/// On full nodes, the small moves of a goal are possible while the large ones that justify them are not.
#[test]
fn rebalancing_ends_although_nodes_lack_room_for_some_moves() {
    for seed in 0..scaled(150) {
        let mut rng = Rng::from_u64(seed);
        let mut draw = |least: u64, most: u64| least + rng.below(most - least + 1);
        let nodes = draw(4, 7);
        let degree = [1, 2, 3, 3, 3][draw(0, 4) as usize];
        let mut model =
            Model::new(nodes as u8, [0, 0, 2, 3][draw(0, 3) as usize], draw(4, 12) as u32, degree);
        let map = model.map().clone();
        let weights = &mut model.balancing.weights;
        weights.bytes =
            map.partitions.iter().map(|part| (part.group, draw(100, 200) << draw(0, 7))).collect();
        let mean = weights.bytes.values().sum::<u64>() * u64::from(degree) / nodes;
        weights.limits = map.nodes.iter().map(|row| (row.info.node, draw(mean / 3, mean * 2))).collect();
        model.balancing.search = Search::Thorough;
        let has_ended = (0..60).any(|_| {
            model.carry_out_all();
            !model.judge()
        });
        assert!(has_ended, "seed {seed} still pursues {:?}", model.balancing.goal);
    }
}

/// Uneven failure domains force chains of moves, and a group of one or two replicas needs two plans for each move.
#[test]
fn rebalancing_ends_with_any_failure_domains_and_concurrency_limit() {
    for seed in 0..scaled(60) {
        let mut rng = Rng::from_u64(seed);
        let mut draw = |least: u64, most: u64| least + rng.below(most - least + 1);
        let degree = [1, 2, 2, 2, 3, 4, 5][draw(0, 6) as usize];
        let mut model = Model::new(draw(1, 4) as u8, draw(0, 3) as u8, draw(2, 40) as u32, degree);
        let max_concurrent_repairs = [1, 2, 8][draw(0, 2) as usize];
        model.run(DirectoryCommand::Set(Settings { max_concurrent_repairs, ..model.map().settings }));
        if draw(0, 3) == 0 {
            let groups: Vec<GroupId> = model.map().partitions.iter().map(|part| part.group).collect();
            let weights = &mut model.balancing.weights;
            weights.bytes = groups.iter().map(|group| (*group, draw(100, 200) << draw(0, 4))).collect();
            weights.operations = groups.iter().map(|group| (*group, draw(1, 1000))).collect();
            let total: u64 = weights.bytes.values().sum();
            weights.limits = (1..=10).map(|number| (id(number), draw(total / 3, total * 2))).collect();
        }
        let chance = [0.5, 1.0][draw(0, 1) as usize];
        for port in 7401..=7406 {
            let addr = SocketAddr::from(([10, 0, 0, 1 + rng.below(6) as u8], port));
            let info = NodeInfo { addr, ..model.make() };
            model.admit(info);
            let has_ended = (0..600).any(|_| {
                model.carry_out_some(&mut rng, chance);
                !model.judge() && model.directory.plans().is_empty()
            });
            assert!(has_ended, "seed {seed} still plans {:?}", model.directory.plans());
        }
    }
}

/// Settles single replicas on nodes with a limit of 102, and returns each node's bytes. A founder starts with four
/// partitions of its size, and a joiner with none.
fn rebalanced_bytes(sizes: &[u64], joiners: u8) -> Vec<u64> {
    let founders = sizes.len() as u8;
    let mut model = Model::new(founders, 0, 4 * u32::from(founders), 1);
    let size: SortedMap<NodeId, u64> = (1..=founders).map(id).zip(sizes.iter().copied()).collect();
    let bytes: SortedMap<GroupId, u64> =
        model.map().partitions.iter().map(|part| (part.group, size[&part.replicas[0]])).collect();
    let nodes: Vec<NodeId> = size.keys().copied().chain((0..joiners).map(|_| model.join())).collect();
    model.balancing.weights.bytes = bytes.clone();
    model.balancing.weights.limits = nodes.iter().map(|node| (*node, 102)).collect();
    model.balancing.search = Search::Thorough;
    model.settle();
    let held = |node| model.map().partitions.iter().filter(move |part| part.replicas == [node]);
    nodes.iter().map(|node| held(*node).map(|part| bytes[&part.group]).sum()).collect()
}

#[test]
fn nodes_with_room_for_only_one_swap_at_a_time_become_even() {
    for pairs in [1, 4, 16] {
        assert_eq!(rebalanced_bytes(&[22, 17].repeat(pairs), 0), [78, 78].repeat(pairs));
    }
}

#[test]
fn full_nodes_share_their_data_with_a_new_node() {
    assert_eq!(rebalanced_bytes(&[25, 25, 25], 1), [75; 4]);
}

#[test]
fn the_preferred_zone_gets_every_leader_and_with_two_zones_every_majority() {
    for (nodes, zones, degree) in
        [(4, 2, 1), (4, 2, 2), (4, 2, 3), (5, 2, 3), (6, 2, 4), (7, 2, 5), (6, 3, 3), (5, 5, 3)]
    {
        let mut model = Model::new(nodes, zones, 6, degree);
        for preferred in ["z0", "z1"] {
            model.balancing.eligibility.zones = vec!["absent".to_owned(), preferred.to_owned()];
            model.settle();
            let is_near = |node: &NodeId| model.map().record(*node).unwrap().info.zone == preferred;
            for (group, replicas) in model.groups() {
                let case = format!("{nodes} nodes, {zones} zones, {preferred}, group {group}: {replicas:?}");
                let near = replicas.iter().filter(|node| is_near(node)).count();
                assert_eq!(2 * near > replicas.len(), zones == 2 && replicas.len() != 2, "{case}");
                assert!(near > 0 && (near < replicas.len() || degree == 1), "{case}");
                assert!(group == GroupId::DIRECTORY || is_near(&replicas[0]), "{case}");
            }
        }
    }
}

#[test]
fn placement_with_a_preferred_zone_converges_after_random_disturbances() {
    for seed in 0..scaled(400) {
        let rng = &mut Rng::from_u64(seed);
        let mut model =
            Model::new(3 + rng.below(5) as u8, 2 + rng.below(3) as u8, 5, 1 + rng.below(3) as u32);
        for _ in 0..4 {
            model.balancing.eligibility.zones = vec![format!("z{}", rng.below(2))];
            disturb(&mut model, rng);
            model.settle();
            assert_eq!(model.intent().open, [], "seed {seed}");
        }
    }
}
