//! A store near its ceiling refuses only growth.

use haystack_e2e::metrics::{get, value};
use haystack_e2e::{poll, ports};

use super::super::Store;
use super::super::raw::{check, each};
use super::MIB;

#[test]
#[ignore = "tests/run e2e"]
fn a_follower_whose_limit_exceeds_its_memory_refuses_growth_and_recovers() {
    let metrics = ports::address();
    let store = Store::launch(2, &["--partitions=1"], |cluster| {
        cluster.add_flags("n2", &["--memory-ceiling=128MiB", "--memory-limit=127MiB", "--metrics", &metrics]);
    });
    store.lead("k", "n1");
    let redis = &mut store.raw(0);
    let data = "x".repeat(200_000);
    let mut set = |n| redis.ask(&["SET", &format!("k{n}"), &data]);
    let (stored, refusal) = (0..1000).map(|n| (n, set(n))).find(|(_, reply)| reply != "+OK").unwrap();
    assert!(refusal.starts_with("-OOM") && stored > 100, "{stored}: {refusal}");
    let status =
        store.cluster.poll_json(&["status"], |status| status["nodes"][1]["memory"]["near_ceiling"] == true);
    let memory = &status["nodes"][1]["memory"];
    assert!(memory["limit_bytes"] == 127 * MIB && memory["ceiling_bytes"] == 128 * MIB, "{memory}");
    assert!(status["problems"].to_string().contains("`memory_ceiling`"), "{status}");
    let metric = |name| value(&get(&metrics, "/metrics").1, name, "") as u64;
    assert_eq!(metric("haystack_memory_ceiling_bytes"), 128 * MIB);
    assert!(metric("haystack_memory_measured_bytes") > 20 * MIB);
    assert!(store.peak_mib(1) < 128, "{}", store.peak_mib(1));

    check(redis, "STRLEN k0", ":200000");
    check(redis, &format!("SET k0 {data}"), "+OK");
    check(redis, &format!("DEL {}", each(stored, "k#")), &format!(":{stored}"));
    poll("writes to resume", || (redis.ask(&["SET", "k0", &data]) == "+OK").then_some(()));
    store.cluster.poll_json(&["status"], |status| status["nodes"][1]["memory"]["near_ceiling"] == false);
    assert!(store.cluster.log("n2").contains("memory is near the ceiling"));
}
