//! Automatic splits with the default thresholds, on a model cluster whose data is a number of bytes per slot.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use haystack_wire::ids::ClusterId;
use haystack_wire::message::directory::{BootstrapProposal, Partition};
use haystack_wire::message::plan::Plan;
use haystack_wire::message::splitting::{Distribution, SAMPLE_LEN, SplitReason, SplitSettings};
use haystack_wire::rng::Rng;
use haystack_wire::slot::SLOTS;
use haystack_wire::sorted::SortedMap;

use super::*;
use crate::placement::bootstrap_map;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
/// Requests with keys in all slots, as merged pipelines have.
const WIDE: fn(usize, u16) -> [u16; 2] = |_, _| [0, SLOTS - 1];
const EXPLICIT_SIZE: SplitSettings = SplitSettings { auto_split: true, partition_size: Some(GIB) };

struct Model {
    now: Instant,
    coordinator: Coordinator,
    directory: DirectoryMachine,
    members: SortedMap<NodeId, MemberStatus>,
    /// For each slot, the total weight of the slots below it. Bytes and requests are distributed by these weights.
    weight_below: Vec<u64>,
    bytes: u64,
    /// The processor use of a node that leads all slots.
    demand_percent: u64,
    /// The index of the replica that has done the leader's work in the last period.
    busy_replica: usize,
    /// The slots of a request, given its place in the sample and the slot of one of its keys.
    span: fn(usize, u16) -> [u16; 2],
    /// Whether the last period had no requests to sample.
    is_paused: bool,
    has_backup: bool,
    /// The memory limits of the nodes that do not have 4 GiB.
    limits: SortedMap<NodeId, u64>,
    reasons: Vec<SplitReason>,
}

impl Model {
    /// Three nodes with one partition.
    fn new(bytes: u64, mut weight: impl FnMut(u64) -> u64) -> Self {
        let founders = (1..=3).map(info).collect();
        let list = BootstrapProposal {
            proposer: info(1).node,
            cluster: ClusterId([9; 16]),
            partitions: 1,
            degree: 3,
            founders,
        };
        let splitting = SplitSettings { auto_split: true, partition_size: None };
        let mut model = Self {
            now: Instant::ZERO,
            coordinator: Coordinator::new(HOLD_DOWN),
            directory: DirectoryMachine::default(),
            members: SortedMap::new(),
            weight_below: vec![0],
            bytes,
            demand_percent: 0,
            busy_replica: 0,
            span: |_, slot| [slot, slot],
            is_paused: false,
            has_backup: false,
            limits: SortedMap::new(),
            reasons: Vec::new(),
        };
        for slot in 0..SLOTS {
            model.weight_below.push(model.weight_below[usize::from(slot)] + weight(slot.into()));
        }
        model.apply(&DirectoryCommand::found(
            bootstrap_map(&list),
            ClusterMode { level: Level::LATEST, splitting, ..ClusterMode::default() },
        ));
        model.grow_to(3);
        model
    }

    fn apply(&mut self, command: &DirectoryCommand) {
        self.reasons.extend(self.directory.execute(&command.to_bytes()).split_reasons.values());
    }

    fn grow_to(&mut self, nodes: u8) {
        self.members = (1..=nodes).map(info).map(|info| (info.node, member(info, Health::Alive))).collect();
    }

    fn set_limits(&mut self, nodes: RangeInclusive<u8>, limit: u64) {
        self.limits.extend(nodes.map(|number| (info(number).node, limit)));
    }

    fn set_zones(&mut self, zones: &str) {
        for (member, zone) in self.members.values_mut().zip(zones.chars()) {
            member.info.zone = zone.to_string();
        }
    }

    fn set_health(&mut self, number: u8, health: Health) {
        self.members.insert(info(number).node, member(info(number), health));
    }

    fn set_splitting(&mut self, splitting: SplitSettings) {
        let epoch = self.directory.map().unwrap().epoch;
        let mode = ClusterMode { splitting, ..self.directory.mode() };
        self.apply(&DirectoryCommand::SetMode { epoch, mode });
    }

    fn drain(&mut self, number: u8) {
        self.apply(&DirectoryCommand::Drain { node: info(number).node, heir: None });
        let state = self.directory.map().unwrap().record(info(number).node).unwrap().state;
        assert_eq!(state, NodeState::Draining);
    }

    fn limit(&self, node: NodeId) -> u64 {
        self.limits.get(&node).copied().unwrap_or(4 * GIB)
    }

    fn held(&self, node: NodeId) -> u64 {
        let own = self.partitions().iter().filter(|part| part.replicas.contains(&node));
        own.map(|part| self.share(part, self.bytes)).sum()
    }

    /// Whether a plan's new replicas fit on their nodes. A leader starts no other copy.
    fn has_room(&self, plan: &Plan) -> bool {
        self.directory.map().unwrap().partition(plan.group).is_none_or(|part| {
            let mut added = plan.replicas.iter().filter(|node| !part.replicas.contains(node));
            added.all(|node| self.held(*node) + self.share(part, self.bytes) <= self.limit(*node))
        })
    }

    fn partitions(&self) -> &[Partition] {
        &self.directory.map().unwrap().partitions
    }

    fn weight_range(&self, part: &Partition) -> [u64; 2] {
        [part.first.0, part.last.0 + 1].map(|slot| self.weight_below[usize::from(slot)])
    }

    /// A partition's share of `total`.
    fn share(&self, part: &Partition, total: u64) -> u64 {
        let [low, high] = self.weight_range(part);
        total * (high - low) / self.weight_below[usize::from(SLOTS)]
    }

    fn partition_report(&self, part: &Partition) -> PartitionReport {
        let [low, high] = self.weight_range(part);
        let len = SAMPLE_LEN as u64;
        let slot_at = |weight| Slot(self.weight_below.partition_point(|below| *below <= weight) as u16 - 1);
        let records: Vec<Slot> = (0..len)
            .filter(|_| low < high)
            .map(|at| slot_at(low + (high - low) * (2 * at + 1) / (2 * len)))
            .collect();
        let request = |(at, slot): (usize, &Slot)| {
            let [first, last] = (self.span)(at, slot.0).map(|slot| Slot(slot).clamp(part.first, part.last));
            SlotRange { first, last }
        };
        let mut requests: Vec<_> = records.iter().enumerate().map(request).collect();
        requests.retain(|_| !self.is_paused);
        requests.sort_by_key(|span| span.first);
        let bytes = self.share(part, self.bytes);
        let operations = self.share(part, 1000 * self.demand_percent);
        let distribution = Some(Distribution { record_bytes: bytes, records, requests, watches: Vec::new() });
        PartitionReport { group: part.group, slots: part.slots(), bytes, operations, distribution }
    }

    fn report(&mut self) {
        for node in self.members.keys() {
            let held = |at: usize| self.partitions().iter().filter(move |part| part.replicas[at] == *node);
            let report = LoadReport {
                memory_limit: self.limit(*node),
                processor_percent: held(self.busy_replica)
                    .map(|part| self.share(part, self.demand_percent) as u32)
                    .sum(),
                has_backup: self.has_backup,
                partitions: held(0).map(|part| self.partition_report(part)).collect(),
            };
            self.coordinator.on_load_report(self.now, self.directory.map().unwrap(), *node, report);
        }
    }

    /// Runs the cluster, in which every plan that has room takes two seconds. Returns the number of completed plans.
    fn pass(&mut self, seconds: u64) -> usize {
        let mut completed = 0;
        for step in 0..seconds / 2 {
            self.now += Duration::from_secs(2);
            let open = self.directory.plans().clone();
            for command in self.coordinator.judge(self.now, &self.directory, &self.members) {
                self.apply(&command);
            }
            end_views(&self.coordinator, &mut self.directory);
            for plan in open.values() {
                if self.directory.plans().get(&plan.group) == Some(plan) && self.has_room(plan) {
                    self.complete(plan.clone());
                    completed += 1;
                }
            }
            if step % 10 == 0 || !open.is_empty() {
                self.report();
            }
        }
        completed
    }

    fn complete(&mut self, Plan { group, view, replicas, split, .. }: Plan) {
        let slots = self.directory.map().unwrap().partition(group).map(Partition::slots);
        let mut old = GroupReport {
            group,
            history: HistoryId(0),
            view: ViewId(view.0 + 1),
            replicas,
            slots,
            progress: None,
        };
        let Some(child) = split else { return self.apply(&DirectoryCommand::Record(old)) };
        old.slots.as_mut().unwrap().last = Slot(child.first.0 - 1);
        let new =
            GroupReport { group: child.group, view: child.view, slots: Some(child.slots()), ..old.clone() };
        self.apply(&DirectoryCommand::Divide { old, new: vec![new] });
    }

    /// The bytes of the fullest node, in percent of those of the emptiest.
    fn spread_percent(&self) -> u64 {
        let held = self.members.keys().map(|node| self.held(*node));
        100 * held.clone().max().unwrap() / held.min().unwrap().max(1)
    }

    /// The highest share of a node's memory limit that is in use.
    fn fill_percent(&self) -> u64 {
        self.members.keys().map(|node| 100 * self.held(*node) / self.limit(*node)).max().unwrap()
    }
}

#[test]
#[ignore = "tests/run full-size"]
fn growth_from_three_nodes_to_nine_ends_balanced_and_quiet() {
    let shapes: [fn(u64, &mut Rng) -> u64; 6] = [
        |_, _| 1,
        |slot, _| slot,
        |slot, _| u64::from(slot < 2000),
        // One hash tag has a fifth of the data.
        |slot, _| if slot == 7000 { 4096 } else { 1 },
        // About 60 hash tags of different sizes have all the data.
        |_, rng| u64::from(rng.below(256) == 0) * rng.below(1000),
        |_, rng| 100_000 / (1 + rng.below(5000)),
    ];
    // The data grows in 30 steps. Each pair gives the step of the first join, and the steps between two joins.
    for (first, gap) in [(0, 0), (5, 0), (12, 0), (29, 0), (0, 5), (10, 1), (14, 3)] {
        for (number, shape) in shapes.into_iter().enumerate() {
            let rng = &mut Rng::from_u64(first + gap);
            let mut model = Model::new(0, |slot| shape(slot, rng));
            model.demand_percent = 70;
            for step in 0..30 {
                model.grow_to(3 + (0..6).filter(|joiner| first + joiner * gap <= step).count() as u8);
                model.bytes = 3 * GIB * step.pow(2) / 29_u64.pow(2);
                model.pass(30);
            }
            model.pass(240);
            let case = format!("shape {number}, joins from step {first} every {gap}: {:?}", model.reasons);
            assert!(model.spread_percent() < 120, "{} %, {case}", model.spread_percent());
            assert!((3..=20).contains(&model.partitions().len()), "{case}");
            assert_eq!(model.pass(600), 0, "{case}");
        }
    }
}

#[test]
fn busy_cluster_with_independent_keys_spreads_over_new_nodes_after_a_minute() {
    for nodes in [4, 6, 9, 15] {
        let mut model = Model::new(500 * MIB, |_| 1);
        model.demand_percent = 100;
        model.grow_to(nodes);
        model.pass(58);
        assert_eq!(model.reasons, []);
        model.pass(150);
        let leaders: BTreeSet<_> = model.partitions().iter().map(|part| part.replicas[0]).collect();
        assert_eq!((model.spread_percent(), leaders.len()), (100, nodes.into()));
        assert_eq!(model.pass(600), 0);
        assert_eq!(model.reasons, vec![SplitReason::Load; usize::from(nodes) - 1]);
    }
}

#[test]
fn overloaded_partition_splits_although_its_leader_is_new_and_a_replica_often_suspected() {
    let mut model = Model::new(MIB, |_| 1);
    model.demand_percent = 100;
    model.busy_replica = 1;
    model.grow_to(6);
    for health in [Health::Doubtful, Health::Alive].repeat(40) {
        model.set_health(2, health);
        model.pass(2);
    }
    assert_eq!(model.reasons, [SplitReason::Load; 5]);
}

#[test]
#[ignore = "tests/run full-size"]
fn new_nodes_change_nothing_unless_a_split_would_relieve_the_leader() {
    let loads: [fn(&mut Model); 6] = [
        |model| model.demand_percent = 40,
        // One hot key, alone and with a few others.
        |model| model.span = |_, _| [7000, 7000],
        |model| model.span = |at, slot| if at % 10 == 0 { [slot, slot] } else { [7000, 7000] },
        // Transactions on a queue and a job, alone and among independent requests.
        |model| model.span = |_, slot| [slot.min(7000), slot.max(7000)],
        |model| {
            model.span = |at, slot| if at % 2 == 0 { [slot.min(7000), slot.max(9000)] } else { [slot, slot] }
        },
        // Merged pipelines.
        |model| model.span = |_, slot| [slot / 50, SLOTS - 1],
    ];
    for (number, set_load) in loads.into_iter().enumerate() {
        let mut model = Model::new(500 * MIB, |_| 1);
        model.demand_percent = 100;
        set_load(&mut model);
        let before = model.partitions().to_vec();
        for nodes in [3, 4, 6, 9] {
            model.grow_to(nodes);
            model.pass(700);
            model.coordinator.hurry();
            model.pass(60);
            assert_eq!(model.partitions(), before, "load {number} on {nodes} nodes");
        }
    }
}

#[test]
fn pauses_between_wide_requests_cause_no_split() {
    let mut model = Model::new(MIB, |_| 1);
    model.demand_percent = 100;
    model.grow_to(6);
    for _ in 0..20 {
        model.span = WIDE;
        model.pass(20);
        model.span = |_, slot| [slot, slot];
        model.pass(40);
    }
    assert_eq!(model.reasons, []);
}

#[test]
fn dominant_slot_gets_its_own_partition_and_nodes() {
    for (dominant, others) in [(0, 0), (77, 0), (8000, 1), (8000, 20), (SLOTS - 1, 1)] {
        let mut model = Model::new(4 * GIB, |slot| if slot == dominant.into() { 1 << 20 } else { others });
        model.pass(100);
        model.grow_to(6);
        model.pass(60);
        let slots = SlotRange { first: Slot(dominant), last: Slot(dominant) };
        let (own, rest): (Vec<_>, Vec<_>) = model.partitions().iter().partition(|part| part.slots() == slots);
        assert!(rest.iter().flat_map(|part| &part.replicas).all(|node| !own[0].replicas.contains(node)));
        assert_eq!(model.pass(600), 0);
    }
}

#[test]
fn dominant_slot_stays_with_the_other_keys_of_its_transactions_until_memory_gets_short() {
    let mut model = Model::new(0, |slot| u64::from(slot == 77));
    model.span = |_, slot| [slot, 9000];
    model.grow_to(6);
    for (bytes, partitions) in [(3 * GIB / 2, 1), (5 * GIB / 2, 3)] {
        model.bytes = bytes;
        model.pass(300);
        assert_eq!(model.partitions().len(), partitions);
    }
}

#[test]
fn continuous_backups_postpone_a_split_only_for_a_while() {
    let mut model = Model::new(GIB + MIB, |_| 1);
    model.set_splitting(EXPLICIT_SIZE);
    model.has_backup = true;
    model.pass(700);
    assert_eq!(model.reasons, [SplitReason::Size]);
}

#[test]
fn split_waits_for_a_backup_a_failed_replica_and_the_opt_in() {
    let obstacles: [fn(&mut Model, bool); 3] = [
        |model, blocks| model.has_backup = blocks,
        |model, blocks| model.set_health(3, if blocks { Health::Doubtful } else { Health::Alive }),
        |model, blocks| model.set_splitting(SplitSettings { auto_split: !blocks, ..EXPLICIT_SIZE }),
    ];
    for set in obstacles {
        let mut model = Model::new(GIB + MIB, |_| 1);
        model.set_splitting(EXPLICIT_SIZE);
        set(&mut model, true);
        model.pass(100);
        assert_eq!(model.reasons, []);
        set(&mut model, false);
        model.pass(100);
        assert_eq!(model.reasons, [SplitReason::Size]);
    }
}

#[test]
fn only_lasting_saturation_splits_a_partition_that_is_on_every_node() {
    let mut model = Model::new(MIB, |_| 1);
    for percent in [100, 70, 100] {
        model.demand_percent = percent;
        model.pass(280);
    }
    assert_eq!(model.reasons, []);
    model.pass(2000);
    assert_eq!(model.reasons, [SplitReason::Load; 2]);
}

#[test]
fn partition_of_one_hash_tag_is_reported_instead_of_split_if_the_rest_has_nowhere_to_go() {
    let mut model = Model::new(2 * GIB, |slot| if slot == 77 { 1 << 20 } else { 1 });
    model.demand_percent = 100;
    model.grow_to(5);
    model.pass(1000);
    assert_eq!(model.reasons, []);
    assert_eq!(model.coordinator.oversized(), [Oversized { group: GroupId(1), slot: Slot(77) }]);
}

#[test]
fn imbalance_that_zones_enforce_does_not_keep_causing_splits() {
    let mut model = Model::new(3 * GIB / 2, |_| 1);
    model.set_limits(1..=2, 5 * GIB);
    model.grow_to(6);
    model.set_zones("abcccc");
    model.pass(1000);
    assert!(model.spread_percent() > 300, "{:?}", model.reasons);
    assert!((2..=10).contains(&model.partitions().len()), "{:?}", model.reasons);
}

#[test]
fn full_partition_that_is_on_every_node_is_neither_split_nor_reported() {
    let shapes: [fn(u64) -> u64; 2] = [|_| 1, |slot| u64::from(slot == 77)];
    for shape in shapes {
        let mut model = Model::new(4 * GIB, shape);
        model.pass(300);
        assert_eq!(model.reasons, []);
        assert_eq!(model.coordinator.oversized(), []);
    }
}

#[test]
fn explicit_size_applies_although_nothing_can_move_and_requests_span_the_cuts() {
    let mut model = Model::new(3 * GIB, |_| 1);
    model.set_limits(1..=3, 16 * GIB);
    model.span = WIDE;
    model.set_splitting(EXPLICIT_SIZE);
    model.pass(100);
    assert_eq!(model.reasons, [SplitReason::Size; 3]);
}

#[test]
fn default_size_applies_once_a_node_holds_too_much_to_copy_at_once() {
    let mut model = Model::new(0, |_| 1);
    let mut tagged = Model::new(0, |slot| u64::from(slot == 77));
    for (bytes, partitions, warnings) in [(8 * GIB, 1, 0), (9 * GIB, 16, 1)] {
        for model in [&mut model, &mut tagged] {
            model.set_limits(1..=3, 32 * GIB);
            model.span = WIDE;
            model.bytes = bytes;
            model.pass(200);
        }
        assert_eq!(model.partitions().len(), partitions);
        assert_eq!(tagged.coordinator.oversized().len(), warnings);
    }
}

#[test]
fn full_cluster_spreads_over_new_nodes_of_any_size_and_settles() {
    // The number of nodes, the new nodes' memory limit in GiB, and the highest fill at the end.
    for (nodes, limit, fill_max) in [(4, 4, 80), (5, 4, 67), (9, 4, 50), (4, 2, 90), (5, 1, 90), (5, 16, 50)]
    {
        let mut model = Model::new(4 * GIB * 95 / 100, |_| 1);
        model.span = WIDE;
        model.pass(100);
        model.set_limits(4..=nodes, limit * GIB);
        model.grow_to(nodes);
        model.pass(600);
        let case = format!("{nodes} nodes, the new ones with {limit} GiB: {:?}", model.reasons);
        assert!(model.fill_percent() <= fill_max, "{} %, {case}", model.fill_percent());
        assert!(model.partitions().len() <= 12, "{case}");
        assert_eq!(model.pass(600), 0, "{case}");
    }
}

#[test]
fn spare_nodes_cause_a_split_that_slows_requests_only_once_memory_gets_short() {
    let mut model = Model::new(3 * GIB / 2, |_| 1);
    model.span = WIDE;
    model.grow_to(5);
    for is_paused in [false, true] {
        model.is_paused = is_paused;
        model.pass(200);
        assert_eq!(model.reasons, []);
    }
    model.bytes = 5 * GIB / 2;
    model.pass(200);
    assert!(model.fill_percent() <= 50, "{:?}", model.reasons);

    let mut independent = Model::new(3 * GIB / 2, |_| 1);
    independent.grow_to(5);
    independent.pass(30);
    assert_eq!(independent.reasons, [SplitReason::Size]);
}

#[test]
fn new_nodes_cause_no_split_while_failure_domains_keep_all_data_on_an_equally_small_node() {
    let layouts: [fn(&mut Model, &str); 2] = [Model::set_zones, |model, hosts| {
        for (member, host) in model.members.values_mut().zip(hosts.chars()) {
            member.info.host = host.to_string();
        }
    }];
    for set_domains in layouts {
        let mut model = Model::new(3 * GIB, |_| 1);
        // Equal hosts rarely have exactly the same amount of memory.
        model.set_limits(3..=3, 4 * GIB + MIB);
        for (nodes, is_split) in [(3, false), (4, false), (5, false), (6, true)] {
            model.grow_to(nodes);
            set_domains(&mut model, "abcabc");
            model.pass(200);
            assert_eq!(model.partitions().len() > 1, is_split, "{nodes} nodes");
        }
        assert_eq!(model.spread_percent(), 100);
    }
}

#[test]
fn replacing_a_running_or_a_failed_node_causes_no_split() {
    let mut model = Model::new(3 * GIB, |_| 1);
    model.pass(100);
    model.set_limits(4..=4, 7 * GIB / 2);
    model.grow_to(4);
    model.pass(40);
    model.drain(3);
    model.pass(200);
    model.grow_to(5);
    model.set_health(1, Health::Silent);
    model.pass(400);
    assert_eq!(model.reasons, []);
    assert_eq!([1, 2, 3, 4, 5].map(|number| model.held(info(number).node) / GIB), [0, 3, 0, 3, 3]);
}

#[test]
fn fourth_node_causes_splits_only_once_it_stays_and_none_by_failing_again() {
    let mut model = Model::new(3 * GIB, |_| 1);
    let flap = |model: &mut Model| {
        for health in [Health::Alive, Health::Silent].repeat(5) {
            model.set_health(4, health);
            model.pass(40);
        }
        model.set_health(4, Health::Alive);
    };
    flap(&mut model);
    assert_eq!(model.reasons, []);
    model.pass(200);
    assert_eq!(model.reasons, [SplitReason::Size; 3]);
    flap(&mut model);
    model.pass(200);
    assert_eq!((model.partitions().len(), model.spread_percent()), (4, 100));
}

#[test]
fn partition_that_no_other_node_could_take_whole_is_split_even_during_a_drain() {
    for drains in [false, true] {
        let mut model = Model::new(7 * GIB / 4, |_| 1);
        model.span = WIDE;
        model.set_limits(4..=5, GIB);
        model.grow_to(5);
        model.set_splitting(SplitSettings { auto_split: false, partition_size: None });
        model.pass(20);
        if drains {
            model.drain(3);
            model.pass(20);
        }
        model.set_splitting(SplitSettings { auto_split: true, partition_size: None });
        model.pass(600);
        assert_eq!(model.reasons.first(), Some(&SplitReason::Size));
        assert!(!drains || model.held(info(3).node) == 0, "{:?}", model.partitions());
        assert_eq!(model.pass(600), 0);
    }
}
