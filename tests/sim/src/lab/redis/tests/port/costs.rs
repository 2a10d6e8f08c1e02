//! Commands that must not send a whole value, or log an entry each.

use super::*;

const LONG_BYTES: usize = 100_000;

fn fill_long_values(redis: &mut Raw) {
    check(redis, &format!("HSET h {}", each(100, &format!("# {}", "v".repeat(LONG_BYTES / 100)))), ":100");
    check(redis, &format!("SETRANGE v {} x; EXPIRE v 9000", LONG_BYTES - 1), ":1");
}

#[test]
fn renames_within_a_partition_and_hkeys_send_no_values() {
    let store = Settings { partitions: 1, ..Settings::default() }.start();
    let redis = &mut store.raw(0);
    fill_long_values(redis);
    for (commands, expected) in [
        ("RENAME h a; RENAMENX a b; MOVE b 1; SELECT 1; MOVE b 0; SELECT 0; HSTRLEN b 7", ":1000"),
        ("RENAME v a; RENAMENX a c; MOVE c 1; SELECT 1; MOVE c 0; SELECT 0; GETRANGE c -1 -1", "$1 x"),
        (
            "MULTI; RENAME c a; RENAME b c; RENAME a b; APPEND b y; GETRANGE b -2 -1; EXEC",
            "*5 +OK +OK +OK :100001 $2 xy",
        ),
        ("EVAL redis.call('rename','b','v')return(redis.call('getrange','v',99999,-1)) 0", "$2 xy"),
        ("MULTI; PERSIST v; PERSIST c; EXISTS a b h; EXEC", "*3 :1 :0 :0"),
        ("EVAL return(redis.call('hkeys','c')[100]) 1 c", "$2 99"),
    ] {
        let work = store.work(|| check(redis, commands, expected));
        assert!(work.bytes < LONG_BYTES as u64 / 2, "{commands}: {work:?}");
    }
    assert_eq!(run(redis, "MULTI; RENAME v a; GET a; EXEC").items[1].line, "$100001");
}

#[test]
fn a_rename_copies_if_its_transaction_turns_out_to_span_partitions() {
    let store = Settings::single(4).start();
    let redis = &mut store.raw(0);
    fill_long_values(redis);
    for key in ["h", "v"] {
        let mut from = key.to_owned();
        for tag in TAGS {
            let to = format!("{tag}{key}");
            check(redis, &format!("EVAL redis.call('rename','{from}','{to}')return(1) 0"), ":1");
            from = to;
        }
    }
    check(redis, "MULTI; HLEN {d}h; GETRANGE {d}v -1 -1; DBSIZE; EXEC", "*3 :100 $1 x :2");
}

#[test]
fn pfadd_logs_only_the_changed_part_of_a_dense_counter() {
    let store = Settings { partitions: 1, ..Settings::default() }.start();
    let redis = &mut store.raw(0);
    check(redis, "PFADD p; PFDEBUG TODENSE p", ":1");
    let work = store.work(|| check(redis, "PFADD p a", ":1"));
    // A simulated gateway reads the counter's 12 kB over the network.
    assert!(work.bytes < 18_000, "{work:?}");
    check(redis, "PFADD p a b c; PFCOUNT p", ":3");
}

#[test]
fn pipelined_counts_of_subscribers_and_loads_of_a_known_script_share_their_requests() {
    let store = Settings { partitions: 1, ..Settings::default() }.start();
    let redis = &mut store.raw(0);
    for command in ["PUBSUB NUMSUB news", "SCRIPT LOAD return(1)"] {
        let expected = ask(redis, command);
        let mut send_all = |count| {
            store.work(|| {
                send(redis, &vec![command; count].join(";"));
                (0..count).for_each(|_| assert_eq!(read(redis), expected));
            })
        };
        let one = send_all(1);
        let many = send_all(30);
        assert!(
            many.entries <= one.entries + 2 && many.bytes < 10 * one.bytes,
            "{command}: {one:?}, {many:?}"
        );
    }
}

#[test]
fn a_pipeline_shares_its_commit_across_changes_of_the_database() {
    let store = Settings::single(1).start();
    let redis = &mut store.raw(0);
    check(redis, "SET k 0", "+OK");
    let round = "INCR k; MOVE k 1; SELECT 1; MULTI; INCR k; MOVE k 0; EXEC; SELECT 0; ";
    let commands = format!("{}SELECT 2; SET k two; PING", round.repeat(10));
    let work = store.work(|| check(redis, &commands, "+PONG"));
    assert!(work.entries <= 3, "{work:?}");
    check(redis, "GET k", "$3 two");
    check(redis, "GET k; SELECT 99; GET k", "$3 two");
    check(redis, "GET k; SELECT 1; EXISTS k", ":0");
    check(redis, "GET k; SELECT 0; MULTI; GET k; SELECT 2; GET k; EXEC", "*3 $2 20 +OK $3 two");
}
