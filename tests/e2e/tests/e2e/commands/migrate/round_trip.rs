//! Whatever the store accepts comes back equal through backup and restore, dump and load, and export and import.
//!
//! `HAYSTACK_STORE_SEED` sets the seed of the random store.

pub(super) mod contents;
pub(super) mod deadlines;
pub(super) mod generator;

use std::fs::File;

use contents::{Contents, Detail};
use generator::Generator;

use super::*;

pub(super) fn seed() -> u64 {
    let seed = std::env::var("HAYSTACK_STORE_SEED").map_or(0, |seed| seed.parse().unwrap());
    println!("HAYSTACK_STORE_SEED={seed}");
    seed
}

/// A new cluster, and a client of its Redis port. The settings that concern the tools are the defaults.
fn new_cluster() -> (Cluster, redis::Client) {
    let mut cluster = Cluster::unstarted(3, &["--partitions=64"]);
    let port = ports::address();
    cluster.add_flags("n1", &["--resp", &port]);
    cluster.start_all();
    (cluster, redis::Client::open(format!("redis://{port}")).unwrap())
}

/// Waits until the port serves, which it does not during a restore.
pub(super) fn connect(client: &redis::Client) -> redis::Connection {
    poll("the Redis port", || {
        let mut connection = client.get_connection().ok()?;
        redis::cmd("DBSIZE").exec(&mut connection).ok().map(|()| connection)
    })
}

/// Builds a store with the generator's commands, and copies it in each way. Every tool must succeed at once.
fn copy_in_every_way(seed: u64, mut redis: Redis, fill: impl FnOnce(&mut Generator<'_>)) {
    let (source, client) = new_cluster();
    let mut port = connect(&client);
    fill(&mut Generator::new(seed, &mut port));
    let original = Contents::read(&mut port);
    let [backup, dump] = ["backup", "dump"].map(|name| redis.dir.path().join(name).display().to_string());
    ok(&source, &format!("backup --consistent {backup}"));
    checked(&command(&source, "dump").stdout(File::create(&dump).unwrap()).output().unwrap(), 0);
    export(&source, &redis.address, 0);
    drop(source);
    original.assert_equal(&Contents::read(&mut redis.connection), Detail::Portable, "export");
    for (line, detail) in [
        (format!("restore {backup}"), Detail::Full),
        (format!("load {dump}"), Detail::Full),
        (format!("import redis://{}", redis.address), Detail::Portable),
    ] {
        let (target, client) = new_cluster();
        ok(&target, &line);
        original.assert_equal(&Contents::read(&mut connect(&client)), detail, &line);
    }
}

#[test]
#[ignore = "tests/run e2e: needs redis-server and Valkey 9"]
fn a_random_store_survives_every_tool() {
    let seed = seed();
    // Debian's Redis cannot expire fields.
    let has_deadlines = seed % 3 != 2;
    let redis = if has_deadlines { Redis::start_release(deadlines::VALKEY_9) } else { Redis::start(&[]) };
    copy_in_every_way(seed, redis, |generator| {
        generator.has_deadlines = has_deadlines;
        generator.fill();
        // The largest collections take most of the time, so the default seed has none.
        if seed % 2 == 1 {
            generator.add_huge_collection();
        }
    });
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn odd_states_survive_every_tool() {
    copy_in_every_way(0, Redis::start(&[]), |generator| {
        generator.run_script(include_str!("round_trip/odd_states.txt"))
    });
}
