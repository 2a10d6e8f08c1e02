//! Automatic splits with the default thresholds, on a model cluster whose data is a number of bytes per slot.

use std::collections::BTreeSet;

use haystack_wire::ids::ClusterId;
use haystack_wire::level::Level;
use haystack_wire::message::directory::{BootstrapProposal, Partition};
use haystack_wire::message::maintenance::ClusterMode;
use haystack_wire::message::plan::Plan;
use haystack_wire::message::splitting::{Distribution, SAMPLE_LEN, SplitReason, SplitSettings};
use haystack_wire::rng::Rng;
use haystack_wire::slot::SLOTS;
use haystack_wire::sorted::SortedMap;

use super::*;
use crate::placement::bootstrap_map;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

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
    has_backup: bool,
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
            has_backup: false,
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
                memory_limit: 4 * GIB,
                processor_percent: held(self.busy_replica)
                    .map(|part| self.share(part, self.demand_percent) as u32)
                    .sum(),
                has_backup: self.has_backup,
                partitions: held(0).map(|part| self.partition_report(part)).collect(),
            };
            self.coordinator.on_load_report(self.now, self.directory.map().unwrap(), *node, report);
        }
    }

    /// Runs the cluster, in which every plan takes two seconds. Returns the number of completed plans.
    fn pass(&mut self, seconds: u64) -> usize {
        let mut completed = 0;
        for step in 0..seconds / 2 {
            self.now += Duration::from_secs(2);
            let open = self.directory.plans().clone();
            for command in self.coordinator.judge(self.now, &self.directory, &self.members) {
                self.apply(&command);
            }
            open.values().for_each(|plan| self.complete(plan.clone()));
            completed += open.len();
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
        let held = self.members.keys().map(|node| {
            let own = self.partitions().iter().filter(|part| part.replicas.contains(node));
            own.map(|part| self.share(part, self.bytes)).sum::<u64>()
        });
        100 * held.clone().max().unwrap() / held.min().unwrap().max(1)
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
        model.members.insert(info(2).node, member(info(2), health));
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
        model.span = |_, _| [0, SLOTS - 1];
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
    model.has_backup = true;
    model.pass(700);
    assert_eq!(model.reasons, [SplitReason::Size]);
}

#[test]
fn split_waits_for_a_backup_a_failed_replica_and_the_opt_in() {
    let obstacles: [fn(&mut Model, bool); 3] = [
        |model, blocks| model.has_backup = blocks,
        |model, blocks| {
            let health = if blocks { Health::Doubtful } else { Health::Alive };
            model.members.insert(info(3).node, member(info(3), health));
        },
        |model, blocks| {
            let epoch = model.directory.map().unwrap().epoch;
            let mut mode = model.directory.mode();
            mode.splitting.auto_split = !blocks;
            model.apply(&DirectoryCommand::SetMode { epoch, mode });
        },
    ];
    for set in obstacles {
        let mut model = Model::new(GIB + MIB, |_| 1);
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
    model.grow_to(6);
    for (member, zone) in model.members.values_mut().zip("abcccc".chars()) {
        member.info.zone = zone.to_string();
    }
    model.pass(1000);
    assert!(model.spread_percent() > 300 && model.partitions().len() <= 10, "{:?}", model.reasons);
}
