//! Memory limits across nodes.

use haystack_memory::{Budget, Measurement, Use};
use haystack_wire::ids::SessionId;
use haystack_wire::message::client::{Command, Request, RequestBody, Write};
use haystack_wire::message::memory::{MemoryUsage, Pressure};
use haystack_wire::message::plan::Order;
use haystack_wire::slot::slot_of;
use haystack_wire::sorted::SortedMap;

use super::*;

const MIB: u64 = 1 << 20;
const VALUE: usize = 1000;

/// A cluster, and a client that submits writes directly to the leaders.
struct Fixture {
    sim: NodeSim,
    /// The session of each partition, and its last sequence number.
    sessions: SortedMap<GroupId, (SessionId, u64)>,
    next_key: usize,
}

impl Fixture {
    fn new(limits: &[u64], partitions: u32) -> Self {
        Self::with_budgets(limits, partitions, &[])
    }

    /// The first nodes get these budgets.
    fn with_budgets(limits: &[u64], partitions: u32, budgets: &[Budget]) -> Self {
        let mut sim = NodeSim::new(0);
        for (at, limit) in limits.iter().enumerate() {
            let config = Config::new(&format!("n{at}"), addr(at), (0..limits.len()).map(addr).collect());
            let memory = budgets.get(at).cloned().unwrap_or_default();
            sim.add(Config { partitions, memory_limit: *limit, memory, ..config }, &[]);
        }
        sim.pass(Duration::from_secs(5));
        sim.until_whole(3);
        Self { sim, sessions: SortedMap::new(), next_key: 0 }
    }

    fn join(&mut self, name: &str, memory_limit: u64, predecessors: &[NodeId]) -> usize {
        let config = Config::new(name, addr(self.sim.nodes.len()), Vec::new());
        self.sim.add(Config { seeds: vec![addr(0)], memory_limit, ..config }, predecessors)
    }

    /// Submits a PUT of `value` bytes, or a DELETE if `value` is `None`. Returns whether the leader appended it to its
    /// log.
    fn write(&mut self, key: &str, value: Option<usize>) -> bool {
        let group = self.sim.node(0).map().unwrap().group_of(slot_of(key.as_bytes())).unwrap();
        let now = self.sim.now;
        let leads = |node: &&mut Node| node.worker.group(group).is_some_and(Group::leads);
        let Some(leader) = self.sim.nodes.iter_mut().flatten().find(leads) else { return false };
        let mut submit = |command| {
            let index = leader.worker.group(group).unwrap().broadcast().len();
            let body = RequestBody::Command(RequestBody::command(&command));
            let origin = Requester::Client(LinkId(u64::MAX)).reply_to(now, Caller::TRUSTED);
            leader.on_request(
                now,
                origin,
                Rights::ALL,
                &Request { id: 1, group, history: HistoryId(0), body },
            );
            (leader.worker.group(group).unwrap().broadcast().len() > index).then_some(index)
        };
        let open = || (SessionId { group, index: submit(Command::OpenSession).unwrap() }, 0);
        let (session, seq) = self.sessions.entry(group).or_insert_with(open);
        *seq += 1;
        let key = Bytes::from(key.to_owned());
        let write = match value {
            Some(len) => Write::Put { key, value: vec![0; len].into() },
            None => Write::Delete { key },
        };
        submit(Command::Write { session: *session, seq: *seq, ack_below: *seq, write }).is_some()
    }

    /// Submits 400 kB of new keys and values in every loop iteration for 2.5 seconds, and returns the keys that were
    /// accepted.
    fn flood(&mut self, prefix: &str) -> Vec<String> {
        let mut accepted = Vec::new();
        for _ in 0..250 {
            let keys = (self.next_key..).take(400).map(|number| format!("{prefix}{number}"));
            self.next_key += 400;
            accepted.extend(keys.filter(|key| self.write(key, Some(VALUE))));
            self.sim.pass(TURN);
        }
        self.sim.pass(Duration::from_secs(1));
        accepted
    }

    fn usage(&self, at: usize) -> MemoryUsage {
        self.sim.node(at).metrics(self.sim.now).memory
    }

    #[track_caller]
    fn assert_filled(&self, at: usize) {
        let usage = self.usage(at);
        assert!(usage.used.abs_diff(usage.limit) <= usage.limit / 25, "node {at}: {usage:?}");
        assert_eq!(usage.pressure(), Pressure::Full);
    }
}

#[test]
fn records_count_at_their_packed_size() {
    const KEYS: u64 = 1000;
    let mut sim = NodeSim::founders(3, 3, 1);
    sim.pass(Duration::from_secs(5));
    sim.until_whole(3);
    let mut cluster = Fixture { sim, sessions: SortedMap::new(), next_key: 0 };
    assert!((0..KEYS).all(|key| cluster.write(&format!("key:{key:016}"), Some(10))));
    cluster.sim.pass(Duration::from_secs(1));
    for at in 0..3 {
        let usage = cluster.usage(at);
        assert!((18..30).contains(&(usage.used / KEYS)), "{usage:?}");
    }
}

#[test]
#[ignore = "tests/run full-size"]
fn one_partition_may_use_the_whole_limit_and_deletes_free_it_for_others() {
    let mut cluster = Fixture::new(&[MIB; 3], 16);
    let keys = cluster.flood("{tag}");
    (0..3).for_each(|at| cluster.assert_filled(at));
    assert!(cluster.flood("other").is_empty());
    assert!(cluster.write(&keys[0], Some(VALUE)) && cluster.write(&keys[1], Some(1)));
    assert!(keys.iter().all(|key| cluster.write(key, None)));
    cluster.sim.pass(Duration::from_secs(1));
    assert_eq!(cluster.usage(0).pressure(), Pressure::Normal);
    cluster.flood("other");
    (0..3).for_each(|at| cluster.assert_filled(at));
}

#[test]
#[ignore = "tests/run full-size"]
fn leaders_of_many_partitions_together_stay_within_one_followers_memory_limit() {
    let mut limits = [u64::MAX; 7];
    limits[6] = MIB;
    let mut cluster = Fixture::new(&limits, 21);
    // Flood between two checks of the balance, because the next check moves the replicas off the small node.
    cluster.sim.pass(Duration::from_secs(2));
    cluster.flood("k");
    cluster.assert_filled(6);
    assert!(cluster.usage(0).used > 2 * MIB, "partitions without a replica there keep growing");
}

#[test]
fn forbidden_write_takes_no_room_among_the_delayed_writes() {
    let mut sim = Fixture::new(&[MIB; 3], 1).sim;
    let group = GroupId(1);
    let leads = |node: &&mut Node| node.worker.group(group).is_some_and(Group::leads);
    let leader = sim.nodes.iter_mut().flatten().find(leads).unwrap();
    let body = RequestBody::Command(RequestBody::command(&Command::OpenSession));
    let request = Request { id: 1, group, history: HistoryId(0), body };
    leader.worker.hold_writes(group);
    for write in [false, true] {
        leader.on_request(
            sim.now,
            Requester::Client(LinkId(u64::MAX)).reply_to(sim.now, Caller::TRUSTED),
            Rights { write, ..Rights::ALL },
            &request,
        );
        assert_eq!(leader.worker.hold_writes(group), usize::from(write));
    }
}

#[test]
fn tails_use_free_memory_and_give_it_back_to_a_command_that_waits() {
    let mut sim = NodeSim::new(0);
    let budgets = [(); 3].map(|()| Budget::new(64 * MIB));
    for (at, budget) in budgets.iter().enumerate() {
        let config = Config::new(&format!("n{at}"), addr(at), (0..3).map(addr).collect());
        sim.add(Config { partitions: 1, memory: budget.clone(), ..config }, &[]);
    }
    sim.pass(Duration::from_secs(5));
    sim.until_whole(3);
    let leads = |at: usize| sim.node(at).worker.group(GroupId(1)).is_some_and(Group::leads);
    let leader = (0..3).find(|at| leads(*at)).unwrap();
    let budget = &budgets[leader];
    sim.nodes[(leader + 1) % 3] = None;
    let mut cluster = Fixture { sim, sessions: SortedMap::new(), next_key: 0 };
    for _ in 0..200 {
        (0..5).for_each(|_| _ = cluster.write("same", Some(20_000)));
        cluster.sim.pass(TURN);
    }
    assert!(budget.held(Use::Replication) > budget.guaranteed(Use::Replication) * 5 / 4);
    assert_eq!(budget.deficit(), 0);

    let mut command = budget.share(Use::Commands);
    assert!(!command.try_set(budget.attainable()));
    cluster.sim.pass(Duration::from_secs(1));
    assert!(command.try_set(budget.attainable()));
}

#[test]
fn short_write_overtakes_the_longer_ones_that_wait_for_memory() {
    let mut sim = NodeSim::new(0);
    for at in 0..3 {
        let config = Config::new(&format!("n{at}"), addr(at), (0..3).map(addr).collect());
        sim.add(Config { partitions: 1, memory: Budget::new(24 * MIB), ..config }, &[]);
    }
    sim.pass(Duration::from_secs(5));
    sim.until_whole(3);
    let mut cluster = Fixture { sim, sessions: SortedMap::new(), next_key: 0 };
    assert!(cluster.write("first", Some(1)));
    cluster.sim.pass(Duration::from_secs(1));
    let leads = |node: &&mut Node| node.worker.group(GroupId(1)).is_some_and(Group::leads);
    cluster.sim.nodes.iter_mut().flatten().find(leads).unwrap().worker.hold_writes(GroupId(1));
    // Without followers, no entry is decided.
    cluster.sim.network.connect(3, |_, _| false);
    (0..14).for_each(|_| assert!(!cluster.write("long", Some(15_000))));
    cluster.sim.pass(TURN);
    let mut appends = |value| {
        let len =
            |sim: &NodeSim| sim.live().map(|it| it.worker.group(GroupId(1)).unwrap().broadcast().len()).max();
        let before = len(&cluster.sim);
        cluster.write("next", Some(value));
        cluster.sim.pass(TURN);
        len(&cluster.sim) > before
    };
    assert!(!appends(15_000));
    assert!(appends(10));
}

#[test]
fn burst_of_overwrites_is_throttled_but_not_refused_as_full() {
    let mut cluster = Fixture::new(&[MIB; 3], 1);
    let accepted = (0..2000).filter(|_| cluster.write("same", Some(VALUE))).count();
    assert!((1..1000).contains(&accepted), "{accepted}");
    assert!(cluster.sim.live().all(|node| node.stats().writes_refused_full == 0));
}

#[test]
#[ignore = "tests/run full-size"]
fn cluster_at_its_memory_limit_can_still_split_and_repair_partitions() {
    let mut cluster = Fixture::new(&[MIB; 3], 4);
    cluster.flood("k");
    cluster.sim.order(Order::Split { group: GroupId(1) });
    cluster.sim.pass(Duration::from_secs(3));
    assert_eq!(cluster.sim.node(0).map().unwrap().partitions.len(), 5);
    let old = cluster.sim.nodes[2].take().unwrap().id();
    let restarted = cluster.join("n2", MIB, &[old]);
    cluster.sim.until_whole(3);
    cluster.flood("k");
    [0, 1, restarted].into_iter().for_each(|at| cluster.assert_filled(at));
}

#[test]
#[ignore = "tests/run full-size"]
fn repair_skips_a_node_whose_memory_limit_is_too_small_for_the_replica() {
    let mut cluster = Fixture::new(&[2 * MIB; 3], 1);
    cluster.flood("k");
    let old = cluster.sim.nodes[2].take().unwrap().id();
    let small = cluster.join("n2", MIB, &[old]);
    cluster.sim.pass(Duration::from_secs(20));
    assert_eq!(cluster.usage(small).used, 0);
    let large = cluster.join("n3", 2 * MIB, &[]);
    cluster.sim.until_whole(3);
    cluster.assert_filled(large);
}

#[test]
#[ignore = "tests/run full-size"]
fn a_leader_with_fuller_blocks_keeps_its_followers_within_their_limits() {
    let mut cluster = Fixture::new(&[MIB; 3], 1);
    let mut numbers = (0..).map(|number: u64| number * 7919 % 1_000_003);
    while cluster.usage(0).used < MIB / 10 * 9 {
        numbers.by_ref().take(500).for_each(|number| _ = cluster.write(&format!("{number:0100}"), Some(1)));
        cluster.sim.pass(TURN);
    }
    // A snapshot fills the new replica's blocks, while the others were divided as they filled.
    let old = cluster.sim.nodes[2].take().unwrap().id();
    let new = cluster.join("n2", MIB, &[old]);
    cluster.sim.pass(Duration::from_secs(20));
    cluster.sim.until_whole(3);
    let group = GroupId(1);
    let node = cluster.sim.node(new).id();
    cluster.sim.order(Order::Lead { group, node });
    cluster.sim.pass(Duration::from_secs(5));
    assert!(cluster.sim.node(new).worker.group(group).unwrap().leads());
    assert!(cluster.usage(new).used + MIB / 10 < cluster.usage(0).used, "{:?}", cluster.usage(new));
    cluster.flood("k");
    cluster.assert_filled(0);
}

#[test]
#[ignore = "tests/run full-size"]
fn a_full_node_that_is_down_blocks_no_writes() {
    let mut cluster = Fixture::new(&[4 * MIB, 4 * MIB, MIB], 2);
    cluster.flood("k");
    assert!(!cluster.write("more", Some(2 * VALUE)));
    cluster.sim.nodes[2] = None;
    let deadline = cluster.sim.now + Duration::from_secs(45);
    while !(0..2).all(|at| cluster.sim.states(at).contains(&NodeState::Down)) {
        assert!(cluster.sim.now < deadline, "the node is not marked as down");
        cluster.sim.pass(Duration::from_millis(10));
    }
    assert!(cluster.write("more", Some(2 * VALUE)));
}

#[test]
fn any_replica_near_its_ceiling_stops_growth_until_it_has_memory_again() {
    let budgets = [(); 3].map(|()| Budget::new(256 * MIB));
    let mut cluster = Fixture::with_budgets(&[112 * MIB; 3], 1, &budgets);
    for (at, budget) in budgets.iter().enumerate() {
        assert!(["a", "b"].iter().all(|key| cluster.write(key, Some(VALUE))));
        budget.observe(Measurement { resident: 250 * MIB, ..Measurement::default() });
        cluster.sim.pass(Duration::from_secs(1));
        assert!(!cluster.write("c", Some(VALUE)), "node {at}");
        assert!(cluster.write("a", Some(VALUE)) && cluster.write("b", None));
        assert!(cluster.sim.node(at).metrics(cluster.sim.now).footprint.unwrap().is_near_ceiling);
        let id = cluster.sim.node(at).id();
        assert!(cluster.sim.live().all(|node| node.worker.limiter.limit_of(id) == Some(112 * MIB)));
        budget.observe(Measurement { resident: 200 * MIB, ..Measurement::default() });
        cluster.sim.pass(Duration::from_secs(1));
        assert!(!cluster.sim.node(at).metrics(cluster.sim.now).footprint.unwrap().is_near_ceiling);
    }
    assert!(cluster.write("c", Some(VALUE)));
}

#[test]
#[ignore = "tests/run full-size"]
fn a_followers_limit_that_exceeds_its_ceiling_is_lowered() {
    let budget = Budget::new(35 * MIB);
    let mut cluster = Fixture::with_budgets(&[1024 * MIB; 3], 3, std::slice::from_ref(&budget));
    budget.observe(Measurement { resident: 30 * MIB, ..Measurement::default() });
    cluster.flood("k");
    let usage = cluster.usage(0);
    assert!(usage.used.abs_diff(budget.safe_limit()) <= budget.safe_limit() / 25, "{usage:?}");
    assert_eq!(usage.limit, 1024 * MIB);
    assert!(cluster.sim.node(0).metrics(cluster.sim.now).footprint.unwrap().is_near_ceiling);
}
