//! A store at its limit or near its ceiling refuses only growth.

use haystack_e2e::metrics::{get, value};
use haystack_e2e::{poll, ports};

use super::super::ordinary::{check, each, fill, run, start};
use super::super::{Store, TAGS};
use super::MIB;

#[test]
#[ignore = "depends on deadlines, and keeps a core busy"]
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

#[test]
#[ignore = "depends on deadlines, and keeps a core busy"]
fn a_full_store_accepts_overwrites_across_partitions_with_notifications_and_of_long_values() {
    let (_cluster, connect) = start(4, &["--memory-limit=16MiB"]);
    let redis = &mut connect();
    let mut subscriber = connect();
    check(redis, "CONFIG SET notify-keyspace-events KA", "+OK");
    subscriber.ask(&["SUBSCRIBE", "__keyspace@0__:other"]);
    let in_all = |template: &str| TAGS.map(|tag| template.replace('@', tag)).join("; ");
    let [old, new] = ["x", "y"].map(|text| text.repeat(2 << 20));
    check(redis, &in_all("HSET @h f old; ZADD @z 1 m; RPUSH @l old"), ":1");
    check(redis, &format!("MSET long {old} {} short old; HSET hash f {old}", each(8, "{long}# old")), ":1");
    fill(redis, 0);
    for tag in TAGS {
        check(redis, &format!("HSET {tag}h f new"), ":0");
        check(redis, &format!("ZADD {tag}z 2 m"), ":0");
        check(redis, &format!("LSET {tag}l 0 new"), "+OK");
    }
    let transaction = format!("MULTI; {}; EXEC", in_all("HSET @h f now; ZADD @z 3 m; LSET @l 0 now"));
    check(redis, &transaction, &format!("*12{}", " :0 :0 +OK".repeat(4)));
    check(redis, &format!("MSET long {new} {} short new", each(8, "{long}# new")), "+OK");
    check(redis, &format!("HSET hash f {new}"), ":0");
    fill(redis, 1);
    for growing in
        [format!("MULTI; {}; EXEC", in_all(&format!("HSET @h f {new:.50000}"))), format!("HSET hash g {new}")]
    {
        assert!(run(redis, &growing).line.starts_with("-OOM"), "{growing:.40}");
    }
}

#[test]
#[ignore = "depends on deadlines, and keeps a core busy"]
fn entries_that_are_never_acknowledged_leave_room_for_other_consumers() {
    let (_cluster, connect) = start(4, &["--memory-limit=16MiB", "--resp-redeliver=true"]);
    let redis = &mut connect();
    // Long names make few pending entries take much memory.
    let stuck = "s".repeat(100);
    check(
        redis,
        &format!("{} XGROUP CREATE jobs g 0; XGROUP CREATE jobs other 0", each(8000, "XADD jobs 1-* f v;")),
        "+OK",
    );
    check(redis, &format!("RPUSH {{a}}queue {}", each(10, "#")), ":10");
    fill(redis, 0);
    let mut exhaust = |consumer: &dyn Fn(usize) -> String| {
        for count in [500, 20, 1] {
            let read =
                |n| run(redis, &format!("XREADGROUP GROUP g {} COUNT {count} STREAMS jobs >", consumer(n)));
            assert!((0..100).map(read).any(|reply| reply.line.starts_with("-OOM")));
        }
        run(redis, "XREADGROUP GROUP g newcomer COUNT 10 STREAMS jobs >").line.starts_with("-OOM")
    };
    assert!(!exhaust(&|_| stuck.clone()), "a stuck consumer does not stop its group");
    assert!(exhaust(&|n| format!("{stuck}{n}")), "ever new consumers stop only their group");
    assert_eq!(
        run(redis, "XREADGROUP GROUP other c COUNT 100 STREAMS jobs >").items[0].items[1].items.len(),
        100
    );
    for tag in TAGS {
        assert_eq!(run(redis, &format!("LMOVE {{a}}queue {tag}active LEFT LEFT")).body.len(), 1);
    }
    check(redis, "BRPOP {a}queue 1", "*2 $8 {a}queue $1 9");
    check(redis, "XACK jobs g 1-0 1-1", ":2");
    check(redis, "XTRIM jobs MAXLEN 7000", ":1000");
    check(redis, "DEL jobs", ":1");
}
