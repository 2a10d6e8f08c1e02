//! A nearly full node catches up, splits and restarts below its ceiling.

use super::super::raw::encode;
use super::{MIB, NAMES, Store, in_containers};

const CEILING_MIB: u64 = 256;
/// The allocator rounds these values up, so two copies alone would take 245 MiB.
const PEAK_MIB: u64 = CEILING_MIB / 8 * 7;
const VALUE_BYTES: usize = 4200;
/// These keys fill 90 % of the default `memory_limit`.
const KEYS: usize = 112 * MIB as usize * 9 / 10 / (VALUE_BYTES + 50);

/// Sets the keys with these numbers.
fn write(store: &Store, numbers: impl Iterator<Item = usize>, byte: u8) {
    let value = vec![byte; VALUE_BYTES];
    let mut raw = store.raw(0);
    for batch in Vec::from_iter(numbers).chunks(100) {
        let set = |number: &usize| encode(&[&b"SET"[..], format!("job:{number}").as_bytes(), &value]);
        assert!(raw.send(&batch.iter().flat_map(set).collect::<Vec<u8>>()));
        for _ in batch {
            assert_eq!(raw.next().unwrap().to_string(), "+OK");
        }
    }
}

fn await_redundancy(store: &Store) {
    store.cluster.order(&["rolling-check", "--wait", "--timeout", "60"]);
}

#[test]
#[ignore = "tests/run e2e"]
fn a_returning_node_catches_up_and_splits_without_a_second_copy() {
    let mut store = in_containers(3, CEILING_MIB, &["--durable=true"]);
    store.lead("job:0", NAMES[0]);
    write(&store, 0..KEYS, b'a');
    store.cluster.stop(NAMES[2]);
    write(&store, (0..KEYS).step_by(3), b'b');
    store.cluster.start(NAMES[2]);
    store.cluster.until_logged(NAMES[2], "to make room for a snapshot");
    await_redundancy(&store);
    store.cluster.order(&["split", "1", "--wait", "--timeout", "60"]);
    await_redundancy(&store);
    let peak = store.peak_mib(2);
    assert!(peak < PEAK_MIB, "the returning node took {peak} MiB");

    store.cluster.kill(NAMES[2]);
    store.cluster.start(NAMES[2]);
    await_redundancy(&store);
    let peak = store.peak_mib(2);
    assert!(peak < PEAK_MIB, "the start took {peak} MiB");
    assert_eq!(store.raw(2).call(&["GET", "job:3"]).body, "b".repeat(VALUE_BYTES));
}
