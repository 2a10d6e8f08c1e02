//! Placement by hosts, bytes and load, on a model cluster whose groups carry out the coordinator's plans.

use std::collections::BTreeSet;

use haystack_kit::scaled;
use haystack_wire::ids::ClusterId;
use haystack_wire::message::directory::BootstrapProposal;
use haystack_wire::message::plan::{Order, Plan};
use haystack_wire::rng::Rng;
use haystack_wire::sorted::SortedMap;

use super::*;
use crate::admin::{Action, action_for};
use crate::hosts::Hosts;
use crate::loads::{NodeLoad, PartitionLoad};
use crate::placement::bootstrap_map;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

struct Model {
    now: Instant,
    coordinator: Coordinator,
    directory: DirectoryMachine,
    members: SortedMap<NodeId, MemberStatus>,
    rng: Rng,
    /// Memory limits other than 4 GiB.
    limits: SortedMap<NodeId, u64>,
    /// The size and traffic of the partitions, in the map's order. Missing entries are zero.
    bytes: Vec<u64>,
    operations: Vec<u64>,
    /// The largest error of a reported size, in percent. Reported traffic varies five times as much.
    noise: u64,
    sends_reports: bool,
    has_backup: bool,
    completes_plans: bool,
    /// Whether every plan is checked for a majority on one host.
    checks_hosts: bool,
    /// The number of replicas copied so far.
    copies: usize,
    leaders: SortedMap<GroupId, NodeId>,
}

fn id(number: u8) -> NodeId {
    info(number).node
}

/// Node `number` on the host with the one-letter name `host`. Hosts with capital letters form a second zone.
fn on_host(number: u8, host: char) -> NodeInfo {
    NodeInfo { host: host.to_string(), zone: host.is_uppercase().to_string(), ..info(number) }
}

/// The highest value divided by the lowest.
fn ratio(values: &[u64]) -> f64 {
    *values.iter().max().unwrap() as f64 / *values.iter().min().unwrap() as f64
}

impl Model {
    /// A cluster with one node for each letter of `hosts`.
    fn new(hosts: &str, partitions: u32, degree: u32) -> Self {
        let founders: Vec<NodeInfo> =
            hosts.chars().zip(1..).map(|(host, number)| on_host(number, host)).collect();
        let members = founders.iter().map(|info| (info.node, member(info.clone(), Health::Alive))).collect();
        let list =
            BootstrapProposal { proposer: id(1), cluster: ClusterId([9; 16]), partitions, degree, founders };
        let mut model = Self {
            now: Instant::ZERO,
            coordinator: Coordinator::new(HOLD_DOWN),
            directory: DirectoryMachine::default(),
            members,
            rng: Rng::from_u64(0),
            limits: SortedMap::new(),
            bytes: Vec::new(),
            operations: Vec::new(),
            noise: 0,
            sends_reports: true,
            has_backup: false,
            completes_plans: true,
            checks_hosts: true,
            copies: 0,
            leaders: SortedMap::new(),
        };
        model.apply(&DirectoryCommand::Found(bootstrap_map(&list)));
        let mode = ClusterMode { level: Level::LATEST, ..model.directory.mode() };
        model.apply(&DirectoryCommand::SetMode { epoch: model.map().epoch, mode });
        model
    }

    fn apply(&mut self, command: &DirectoryCommand) {
        self.directory.apply(&command.to_bytes());
    }

    fn map(&self) -> &PartitionMap {
        self.directory.map().unwrap()
    }

    fn join(&mut self, hosts: &str) {
        for host in hosts.chars() {
            let info = on_host(self.members.len() as u8 + 1, host);
            self.members.insert(info.node, member(info, Health::Alive));
        }
    }

    fn set_health(&mut self, host: char, health: Health) {
        let on_host = self.members.values_mut().filter(|member| member.info.host.starts_with(host));
        on_host.for_each(|member| member.health = health);
    }

    fn health(&self) -> SortedMap<NodeId, Health> {
        self.members.iter().map(|(node, member)| (*node, member.health)).collect()
    }

    fn order(&mut self, order: &Order) -> Result<(), String> {
        if let Action::Decide { command, .. } =
            action_for(order, &self.directory, &self.health(), self.coordinator.eligibility())?
        {
            self.apply(&command);
        }
        Ok(())
    }

    fn limit(&self, node: NodeId) -> u64 {
        self.limits.get(&node).copied().unwrap_or(4 * GIB)
    }

    fn report(&mut self) {
        for node in self.members.keys() {
            let load = NodeLoad {
                memory_limit: Some(self.limit(*node)),
                has_backup: self.has_backup,
                ..NodeLoad::default()
            };
            self.coordinator.loads.set_node(self.now, *node, load);
        }
        for (at, partition) in self.directory.map().unwrap().partitions.iter().enumerate() {
            let mut blur = |values: &[u64], noise: u64| {
                values.get(at).unwrap_or(&0) * (100 - noise + self.rng.below(2 * noise + 1)) / 100
            };
            let bytes = blur(&self.bytes, self.noise);
            let operations = blur(&self.operations, 5 * self.noise);
            let load =
                PartitionLoad { leader: partition.replicas[0], slots: partition.slots(), bytes, operations };
            self.coordinator.loads.set_partition(self.now, partition.group, load);
        }
    }

    /// Runs the cluster, and returns the number of completed plans.
    fn pass(&mut self, seconds: u64) -> usize {
        let mut completed = 0;
        for second in 0..seconds {
            self.now += Duration::from_secs(1);
            if self.sends_reports && second % 5 == 4 {
                self.report();
            }
            for command in self.coordinator.judge(self.now, &self.directory, &self.members) {
                self.apply(&command);
            }
            end_views(&self.coordinator, &mut self.directory);
            self.leaders.extend(self.coordinator.poll_leaders(self.now, &self.directory, &self.members));
            for plan in self.directory.plans().clone().into_values() {
                assert!(!self.checks_hosts || self.is_separated(&plan.replicas), "{plan:?}");
                if self.completes_plans && self.rng.chance(0.7) {
                    self.complete(plan);
                    completed += 1;
                }
            }
        }
        completed
    }

    fn complete(&mut self, Plan { group, view, replicas, split, .. }: Plan) {
        let partition = self.map().partition(group).cloned();
        self.copies +=
            replicas.iter().filter(|node| partition.iter().any(|it| !it.replicas.contains(node))).count();
        let view = ViewId(view.0 + 1);
        let slots = partition.map(|partition| partition.slots());
        let mut old = GroupReport { group, history: HistoryId(0), view, replicas, slots, progress: None };
        let Some(child) = split else { return self.apply(&DirectoryCommand::Record(old)) };
        old.slots.as_mut().unwrap().last = Slot(child.first.0 - 1);
        let new =
            GroupReport { group: child.group, view: child.view, slots: Some(child.slots()), ..old.clone() };
        self.apply(&DirectoryCommand::Divide { old, new: vec![new] });
    }

    fn is_separated(&self, replicas: &[NodeId]) -> bool {
        let hosts = || replicas.iter().map(|node| &self.members[node].info.host);
        replicas.len() == 1
            || hosts().all(|host| 2 * hosts().filter(|it| *it == host).count() <= replicas.len())
    }

    /// Each node's total weight of the partitions that list it among their first `replicas` replicas.
    fn totals(&self, replicas: usize, weight: impl Fn(usize) -> u64) -> Vec<u64> {
        let total = |node: &NodeId| {
            let partitions = self.map().partitions.iter().enumerate();
            let own = partitions.filter(|(_, part)| part.replicas.iter().take(replicas).any(|it| it == node));
            own.map(|(at, _)| weight(at)).sum()
        };
        self.members.keys().map(total).collect()
    }

    fn counts(&self) -> Vec<u64> {
        self.totals(usize::MAX, |_| 1)
    }

    /// Each node's bytes, in millionths of its limit.
    fn fills(&self) -> Vec<u64> {
        let used = self.totals(usize::MAX, |at| self.bytes[at]);
        used.iter()
            .zip(self.members.keys())
            .map(|(used, node)| used * 1_000_000 / self.limit(*node))
            .collect()
    }

    fn replica_sets(&self) -> usize {
        BTreeSet::from_iter(self.map().partitions.iter().map(|part| BTreeSet::from_iter(&part.replicas)))
            .len()
    }

    fn held_up(&self) -> String {
        self.coordinator.plans(self.now, &self.directory).held_up
    }
}

#[test]
fn repair_waits_for_a_third_host_and_explains_why() {
    for (hosts, degree) in [("abcabc", 3), ("abcabcabc", 3), ("abcabcabc", 5), ("aaaabc", 3)] {
        let mut model = Model::new(hosts, 8, degree);
        model.pass(10);
        model.set_health('c', Health::Silent);
        model.pass(200);
        let why = model.held_up();
        assert!(why.contains("one host a majority") && why.contains("haystackctl remove"), "{hosts}: {why}");
        model.join("dd");
        model.pass(200);
        assert_eq!(model.held_up(), "", "{hosts}");
        assert!(named(model.map()).all(|node| model.members[&node].info.host != "c"), "{hosts}");
    }
}

#[test]
fn repair_does_not_hand_one_hosts_majority_to_another() {
    let mut model = Model::new("aab", 1, 3);
    model.join("bc");
    model.completes_plans = false;
    model.checks_hosts = false;
    model.pass(3);
    model.set_health('c', Health::Doubtful);
    model.members.get_mut(&id(2)).unwrap().health = Health::Ended;
    model.pass(30);
    assert!(model.held_up().contains("one host a majority"), "{:?}", model.directory.plans());
    model.set_health('c', Health::Alive);
    model.completes_plans = true;
    model.checks_hosts = true;
    model.pass(30);
    assert_eq!(model.counts(), [1, 0, 1, 0, 1]);
}

#[test]
fn removing_a_lost_hosts_nodes_lets_the_repair_use_two_hosts() {
    let mut model = Model::new("abcabc", 8, 3);
    model.set_health('c', Health::Silent);
    model.pass(100);
    for number in [3, 6] {
        model.order(&Order::Remove { node: id(number), accept_data_loss: false }).unwrap();
    }
    model.checks_hosts = false;
    model.pass(200);
    assert_eq!((model.counts(), model.held_up()), (vec![6, 6, 0, 6, 6, 0], String::new()));
}

#[test]
fn node_shares_the_host_at_its_address_unless_it_has_another_label() {
    for (label, is_blocked) in [("", true), ("d", false)] {
        let mut model = Model::new("abc", 8, 3);
        let mut added = NodeInfo { host: label.to_owned(), addr: info(1).addr, ..on_host(4, 'a') };
        added.addr.set_port(7401);
        model.members.insert(added.node, member(added, Health::Alive));
        model.pass(100);
        assert_eq!(model.counts(), if is_blocked { [4, 8, 8, 4] } else { [6; 4] });
        model.set_health('c', Health::Silent);
        model.pass(100);
        assert_eq!(model.held_up().contains("one host a majority"), is_blocked);
    }
}

#[test]
fn cluster_on_one_host_still_repairs() {
    let mut model = Model::new("aaaa", 8, 3);
    model.checks_hosts = false;
    model.members.get_mut(&id(4)).unwrap().health = Health::Silent;
    model.pass(30);
    assert_eq!(model.counts(), [8, 8, 8, 0]);
}

#[test]
fn requests_that_end_host_separation_complete() {
    for (order, on_last_node, total) in [
        (Order::Drain { node: id(5) }, 0, 24),
        (Order::Replace { old: id(5), new: id(1) }, 0, 24),
        (Order::Degree { degree: 5 }, 8, 40),
    ] {
        let mut model = Model::new("aaabc", 8, 3);
        model.pass(4);
        model.checks_hosts = false;
        model.order(&order).unwrap();
        model.pass(30);
        let counts = model.counts();
        assert_eq!((counts[3], counts[4], counts.iter().sum::<u64>()), (8, on_last_node, total), "{order:?}");
        assert_eq!(named(model.map()).any(|node| node == id(5)), on_last_node > 0, "{order:?}");
        assert_eq!(model.held_up(), "", "{order:?}");
    }
}

#[test]
fn nodes_of_the_third_host_drain_and_stop_one_after_the_other() {
    let mut model = Model::new("abcabc", 8, 3);
    for number in [3, 6] {
        model.checks_hosts = number == 3;
        model.order(&Order::Drain { node: id(number) }).unwrap();
        model.pass(20);
        assert!(named(model.map()).all(|node| node != id(number)), "{}", model.held_up());
        model.members.get_mut(&id(number)).unwrap().health = Health::Ended;
    }
}

#[test]
fn drain_keeps_host_separation_where_possible() {
    let mut model = Model::new("aaabc", 8, 3);
    model.pass(4);
    assert_eq!(model.map().directory.replicas.len(), 3, "five replicas would give host a a majority");
    model.order(&Order::Drain { node: id(1) }).unwrap();
    model.pass(30);
    assert_eq!(model.counts(), [0, 4, 4, 8, 8]);
}

#[test]
fn random_host_failures_and_requests_give_no_host_a_majority() {
    for seed in 0..scaled(60) {
        let mut rng = Rng::from_u64(seed);
        let hosts = ["abcabc", "abCabCabC", "aaaBBCC", "aabbCD", "aaabcde"][seed as usize % 5];
        let mut model = Model::new(hosts, 1 + rng.below(12) as u32, 3);
        model.bytes = (0..12).map(|_| rng.below(200) * MIB).collect();
        assert!(model.map().partitions.iter().all(|part| model.is_separated(&part.replicas)));
        for _ in 0..6 {
            let [old, new] = [(); 2].map(|()| id(1 + rng.below(hosts.len() as u64) as u8));
            let host = hosts.chars().nth(rng.below(hosts.len() as u64) as usize).unwrap();
            let degree = 3 + 2 * rng.below(2) as u32;
            let orders = [Order::Drain { node: old }, Order::Replace { old, new }, Order::Degree { degree }];
            model.set_health(host, Health::Silent);
            model.pass(rng.below(30));
            let order = &orders[rng.below(3) as usize];
            let nodes = model.members.values().map(|member| &member.info);
            let keeps_separation = match order {
                Order::Degree { degree } => Hosts::of(nodes).can_separate(*degree as usize),
                _ => Hosts::of(nodes.filter(|info| info.node != old && !info.host.starts_with(host)))
                    .can_separate(model.map().degree as usize),
            };
            if keeps_separation {
                // The request may be refused for another reason, such as too few nodes.
                model.order(order).ok();
            }
            model.pass(rng.below(100));
            model.set_health(host, Health::Alive);
            model.pass(60);
            model.order(&Order::Keep { node: old }).ok();
        }
        model.pass(200);
        assert_eq!((model.pass(100), model.held_up()), (0, String::new()), "seed {seed}");
    }
}

#[test]
fn repair_aborts_a_split_of_its_partition() {
    let mut model = Model::new("abcd", 4, 3);
    model.completes_plans = false;
    model.order(&Order::Split { group: GroupId(1) }).unwrap();
    let victim = model.map().partitions[0].replicas[1];
    model.members.get_mut(&victim).unwrap().health = Health::Silent;
    model.pass(15);
    assert_eq!(model.directory.plans()[&GroupId(1)].purpose, Purpose::Repair);
}

#[test]
fn repair_needs_no_reports_but_uses_them_to_avoid_a_small_node() {
    for sends_reports in [false, true] {
        let mut model = Model::new("abc", 4, 3);
        model.bytes = vec![100 * MIB; 4];
        model.sends_reports = sends_reports;
        model.limits.insert(id(4), 64 * MIB);
        model.join("de");
        model.pass(5);
        model.set_health('c', Health::Ended);
        model.completes_plans = false;
        model.pass(2);
        let repairs = || model.directory.plans().values().filter(|plan| plan.group != GroupId::DIRECTORY);
        assert_eq!(repairs().count(), 4);
        assert_eq!(repairs().any(|plan| plan.replicas.contains(&id(4))), !sends_reports);
    }
}

#[test]
fn backup_delays_rebalancing_but_not_repairs() {
    let mut model = Model::new("abc", 8, 3);
    model.has_backup = true;
    model.join("d");
    assert_eq!(model.pass(60), 0);
    model.set_health('c', Health::Ended);
    model.pass(20);
    model.join("e");
    model.pass(60);
    assert_eq!(model.counts(), [8, 8, 0, 8, 0]);
    model.has_backup = false;
    model.pass(60);
    assert_eq!(model.counts(), [6, 6, 0, 6, 6]);
}

#[test]
fn continuous_backups_and_rebalancing_take_turns() {
    let mut model = Model::new("abc", 8, 3);
    model.has_backup = true;
    for (host, wait) in [("d", 600), ("e", 1200)] {
        model.join(host);
        model.pass(wait - 100);
        assert_eq!(model.counts().last(), Some(&0));
        model.pass(160);
        assert!(model.counts().iter().all(|count| *count >= 4), "{:?}", model.counts());
    }
}

#[test]
fn unequal_nodes_fill_evenly_and_then_ignore_noise() {
    for seed in 0..scaled(40) {
        let mut rng = Rng::from_u64(seed);
        let mut model = Model::new("abc", 48, 1 + rng.below(3) as u32);
        let max_concurrent_repairs = [1, 8][rng.below(2) as usize];
        model.apply(&DirectoryCommand::Set(Settings { max_concurrent_repairs, ..model.map().settings }));
        model.join("defgh");
        model.limits = (1..=8).map(|number| (id(number), (4 + rng.below(8)) * GIB)).collect();
        model.bytes = (0..48).map(|_| (10 + rng.below(100)) * MIB).collect();
        model.noise = 2;
        model.pass(400);
        assert!(ratio(&model.fills()) < 1.2, "seed {seed}: {:?}", model.fills());
        assert_eq!(model.pass(600), 0, "seed {seed}");
    }
}

#[test]
fn rebalancing_ends_even_if_hosts_zones_or_sizes_rule_out_an_even_result() {
    let mut restless = Vec::new();
    for seed in 0..scaled(100) {
        let mut rng = Rng::from_u64(seed);
        let mut model = Model::new("abC", 1 + rng.below(24) as u32, 3);
        model.join(["a", "aab", "abCabC", "deF", "ddEEfg"][seed as usize % 5]);
        model.limits = (1..=9).map(|number| (id(number), (4 * GIB) << rng.below(3))).collect();
        model.bytes = (0..24).map(|_| (16 * MIB) << rng.below(5)).collect();
        model.operations = (0..24).map(|_| 1_000 << rng.below(4)).collect();
        model.noise = 1;
        model.pass(300);
        restless.extend(Some((seed, model.pass(600))).filter(|(_, plans)| *plans > 0));
    }
    assert_eq!(restless, []);
}

#[test]
fn growth_from_three_to_nine_nodes_evens_out_few_partitions_without_copying_a_replica_twice() {
    for seed in 0..scaled(60) {
        let mut rng = Rng::from_u64(seed);
        let partitions = 9 + seed as usize % 10;
        let mut model = Model::new("aaa", partitions as u32, 3);
        model.checks_hosts = false;
        model.bytes = (0..partitions).map(|_| (120 + rng.below(180)) * MIB).collect();
        model.join("aaaaaa");
        model.pass(60);
        assert!(ratio(&model.fills()) < 1.2, "seed {seed}: {:?}", model.fills());
        assert!(model.copies <= 3 * partitions, "seed {seed}: {} copies", model.copies);
    }
}

#[test]
fn nodes_swap_replicas_if_no_single_move_helps() {
    let mut model = Model::new("ab", 4, 1);
    let size = |node| if node == id(1) { 300 * MIB } else { 200 * MIB };
    model.bytes = model.map().partitions.iter().map(|part| size(part.replicas[0])).collect();
    model.pass(60);
    assert_eq!((ratio(&model.fills()), model.copies), (1.0, 2));
}

#[test]
fn fifteen_nodes_form_five_replica_sets_with_one_leader_per_node() {
    for (founders, bytes) in [(15, 0), (3, 0), (3, 100 * MIB)] {
        for hosts in ["abcabcabcabcabc", "abcdefghijklmno"] {
            let mut model = Model::new(&hosts[..founders], 15, 3);
            model.bytes = vec![bytes; 15];
            model.operations = vec![5_000; 15];
            model.pass(70);
            model.join(&hosts[founders..]);
            model.pass(60);
            let leaders = BTreeSet::from_iter(model.leaders.values()).len();
            let found = (model.counts(), leaders, model.replica_sets());
            assert_eq!(found, (vec![3; 15], 15, 5), "{founders} of {hosts}, {bytes} bytes");
        }
    }
}

#[test]
fn first_replicas_spread_after_splits() {
    let mut model = Model::new("abc", 1, 3);
    for _ in 0..5 {
        model.order(&Order::Split { group: GroupId(1) }).unwrap();
        model.pass(30);
    }
    assert_eq!((model.totals(1, |_| 1), model.copies), (vec![2, 2, 2], 0));
    assert!(model.map().partitions.iter().all(|part| model.leaders[&part.group] == part.replicas[0]));
}

#[test]
fn leaders_follow_sustained_load_and_keep_a_manual_choice() {
    let mut model = Model::new("abc", 9, 3);
    model.pass(10);
    let chosen = model.map().partitions[0].replicas[1];
    model.coordinator.pin_leader(model.now, GroupId(1), chosen);
    model.operations = [&[4_000][..], &[1_000; 8]].concat();
    assert_eq!(model.pass(40), 0, "a short burst moves nothing");
    model.pass(100);
    let led = model.leaders.iter().filter(|(_, node)| **node == chosen).map(|(group, _)| *group);
    assert_eq!(Vec::from_iter(led), [GroupId(1)]);
    model.operations.clear();
    assert_eq!(model.pass(600), 0, "a pause moves nothing");
}

#[test]
fn measure_does_not_flap_between_bytes_and_counts() {
    let mut model = Model::new("abcdef", 32, 3);
    model.limits.insert(id(1), 8 * GIB);
    model.bytes = vec![MIB / 2; 32];
    assert_eq!(model.pass(100), 0, "little data is balanced by count");
    model.bytes.fill(3 * MIB);
    model.pass(100);
    assert!(ratio(&model.fills()) < 1.2);
    model.bytes.fill(3 * MIB / 2);
    assert_eq!(model.pass(100), 0, "the data is slightly below the threshold");
    model.coordinator.resign();
    assert_eq!(model.pass(100), 0, "a new coordinator waits for reports");
    model.sends_reports = false;
    assert_eq!(model.pass(600), 0, "the last reports remain in use");
    model.coordinator.resign();
    model.pass(100);
    assert_eq!(model.counts(), [16; 6], "a coordinator that never gets reports balances counts");
}
