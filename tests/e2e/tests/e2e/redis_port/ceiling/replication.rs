//! Logs, old values and queues stay within the budget.

use std::net::SocketAddr;
use std::thread;

use super::super::raw;
use super::Store;

const CEILING_MIB: u64 = 256;
const VALUE: usize = 100_000;
const WRITERS: usize = 8;
/// The keys of each writer. Together they fill half of the store.
const KEYS: usize = 70;

/// Writes every key `rounds` times, beside a client whose small commands must all succeed.
fn overwrite(port: SocketAddr, rounds: usize) {
    let write = |writer: usize| {
        let mut client = raw::open(port);
        let value = "v".repeat(VALUE);
        for key in (0..KEYS).cycle().take(rounds * KEYS) {
            assert_eq!(client.ask(&["SET", &format!("{writer}:{key}"), &value]), "+OK");
        }
    };
    thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS).map(|writer| scope.spawn(move || write(writer))).collect();
        let mut client = raw::open(port);
        while !writers.iter().all(|writer| writer.is_finished()) {
            assert_eq!(client.ask(&["SET", "small", "v"]), "+OK");
        }
    });
}

#[test]
#[ignore = "tests/run e2e"]
fn tails_of_many_partitions_for_a_lost_follower_stay_below_the_ceiling() {
    let ceiling = format!("{CEILING_MIB}MiB");
    let flags = ["--partitions", "64", "--durable", "false", "--memory-ceiling", &ceiling];
    let mut store = Store::launch(3, &flags, |_| {});
    overwrite(store.ports[0], 1);
    store.cluster.stop("n3");
    overwrite(store.ports[0], 8);
    for daemon in 0..2 {
        assert!(store.peak_mib(daemon) < CEILING_MIB, "daemon {daemon}: {} MiB", store.peak_mib(daemon));
    }
}
