//! Random writes of every type, on each kind of source. `HAYSTACK_STORE_SEED` sets their seed.

mod faults;
mod source;

use super::super::round_trip::generator::Generator;
use super::super::round_trip::seed;
use super::*;

/// The number of writes between the follower's first pass and its cue.
const WRITES: usize = 3000;

fn follow_random_writes(variable: &str, detail: Detail) {
    let (cluster, mut ours) = with_redis_port(&[]);
    let mut redis = Redis::start_program(std::env::var_os(variable).expect(variable), &[]);
    [3, 4096].into_iter().for_each(|elements| redis.fill(elements));
    let mut connection = redis.connect();
    let mut generator = Generator::new(seed(), &mut connection);
    generator.has_deadlines = detail != Detail::Redis6;
    let mut write = || generator.change_small_key(&[0, 1, 15], "");
    (0..WRITES).for_each(|_| write());
    let follower = while_writing(&mut write, || Follower::start(&cluster, &redis.address));
    (0..WRITES).for_each(|_| write());
    redis.run("LPOP list4096; HDEL hash4096 f7; XTRIM stream4096 MAXLEN 3000");
    follower.finish(0);
    Contents::read(&mut redis.connection).assert_equal(&Contents::read(&mut ours), detail, variable);
}

#[test]
#[ignore = "tests/run e2e: needs Redis 6.2"]
fn redis_6_is_followed() {
    follow_random_writes("HAYSTACK_REDIS_6", Detail::Redis6);
}

#[test]
#[ignore = "tests/run e2e: needs Redis 8"]
fn redis_8_is_followed() {
    follow_random_writes("HAYSTACK_REDIS_8", Detail::Portable);
}

#[test]
#[ignore = "tests/run e2e: needs Valkey 9"]
fn valkey_9_is_followed() {
    follow_random_writes("HAYSTACK_VALKEY_9", Detail::Portable);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_redis_cluster_is_followed_through_a_moved_slot_and_a_failover() {
    let (cluster, mut ours) = with_redis_port(&[]);
    let buses = [(); 3].map(|()| ports::reserve().to_string());
    let flags = ["--cluster-enabled", "yes", "--repl-diskless-sync-delay", "0", "--cluster-port"];
    let [mut low, mut high, mut spare] =
        buses.each_ref().map(|bus| Redis::start(&[&flags[..], &[bus]].concat()));
    let [low_id, high_id]: [String; 2] =
        [&mut low, &mut high].map(|it| call(&mut it.connection, "CLUSTER MYID"));
    low.run("CLUSTER SET-CONFIG-EPOCH 1; CLUSTER ADDSLOTSRANGE 0 8191");
    high.run("CLUSTER SET-CONFIG-EPOCH 2; CLUSTER ADDSLOTSRANGE 8192 16383");
    let meet = format!("CLUSTER MEET {} {}", low.address.replace(':', " "), buses[0]);
    [&mut high, &mut spare].into_iter().for_each(|redis| redis.run(&meet));
    poll("the replica", || {
        redis::cmd("CLUSTER").arg(("REPLICATE", &high_id)).exec(&mut spare.connection).ok()
    });
    for redis in [&mut low, &mut high, &mut spare] {
        let is_up =
            |info: String| info.contains("cluster_state:ok") && info.contains("cluster_known_nodes:3");
        poll("the Redis cluster", || is_up(call(&mut redis.connection, "CLUSTER INFO")).then_some(()));
    }
    let write = |redis: &Redis, tag: &str, round: u64| {
        let mut connection = redis.connect();
        let mut generator = Generator::new(seed() + round, &mut connection);
        (0..WRITES / 3).for_each(|_| generator.change_small_key(&[0], tag));
    };
    // `bar` has slot 5061, `b` has 3300, and `foo` has 12182.
    low.run("SET b moved");
    write(&high, "{foo}", 0);
    let follower = Follower::start(&cluster, &high.address);
    write(&low, "{bar}", 1);

    high.run(&format!("CLUSTER SETSLOT 3300 IMPORTING {low_id}"));
    low.run(&format!("CLUSTER SETSLOT 3300 MIGRATING {high_id}"));
    low.run(&format!("MIGRATE {} b 0 60000", high.address.replace(':', " ")));
    [&mut high, &mut low]
        .into_iter()
        .for_each(|redis| redis.run(&format!("CLUSTER SETSLOT 3300 NODE {high_id}")));
    follower.until("comparing all keys again");
    follower.until("ready:");
    write(&high, "{foo}", 2);

    spare.until_info("master_link_status:up");
    high.run("APPEND b !; WAIT 1 0");
    poll("the replica to learn of the slot", || {
        call::<String>(&mut spare.connection, "CLUSTER NODES").contains(" 3300 8192-16383").then_some(())
    });
    drop(high);
    spare.run("CLUSTER FAILOVER TAKEOVER");
    write(&spare, "{foo}", 3);
    follower.until("comparing all keys again");
    follower.finish(0);
    let original = Contents::read(&mut low.connection).join(Contents::read(&mut spare.connection));
    original.assert_equal(&Contents::read(&mut ours), Detail::Portable, "follow");
}
