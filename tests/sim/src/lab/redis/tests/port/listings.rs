//! Listings in scripts and transactions take effect at the same instant as their reads and writes.

use std::cell::Cell;

use super::*;
use crate::scenario::{MICROS, MILLIS, SECONDS};

/// Takes a seat under the prefix `ARGV[2]`, if fewer than `ARGV[4]` keys have the prefix `ARGV[1]`.
const TAKE_SEAT: &str = "if #redis.call('KEYS', ARGV[1] .. '*') >= tonumber(ARGV[4]) then return 0 end
    redis.call('SET', ARGV[2] .. ARGV[3], 1) return 1";

fn on_both_layouts(test: impl Fn(&Store)) {
    for partitions in [1, 4] {
        test(&Settings { partitions, ..Settings::default() }.start());
    }
}

/// Runs `task` for one client, while eight others repeat `write` until it has ended.
fn beside_writes(store: &Store, write: impl AsyncFn(&mut Raw, usize, usize), task: impl AsyncFn(&mut Raw)) {
    let is_done = Cell::new(false);
    store.concurrently(9, async |client| {
        let redis = &mut store.raw(client % 3);
        if client == 0 {
            task(redis).await;
            is_done.set(true);
        }
        for round in (0..).take_while(|_| !is_done.get()) {
            write(redis, client, round).await;
        }
    });
}

#[test]
#[ignore = "tests/run long"]
fn scripts_that_count_keys_sell_each_seat_once() {
    on_both_layouts(|store| {
        let replies = store.concurrently(32, async |client| {
            let words = ["EVAL", TAKE_SEAT, "0", "seat:", "seat:", &client.to_string(), "10"];
            call(&mut store.raw(client % 3), &words).await.line
        });
        assert_eq!([":1", ":0"].map(|line| replies.iter().filter(|it| *it == line).count()), [10, 22]);
        check(&mut store.raw(0), "DBSIZE", ":10");
    });
}

#[test]
fn a_short_listing_without_a_conflict_stays_in_the_ordinary_lane() {
    on_both_layouts(|store| {
        let redis = &mut store.raw(0);
        load(redis, "MSET", "{a}seat# 1", 10);
        let write = async |redis: &mut Raw, client: usize, _| {
            assert_eq!(call(redis, &["SET", &format!("{{a}}other{client}"), "1"]).await.line, "+OK");
        };
        beside_writes(store, write, async |redis| {
            assert_eq!(
                call(redis, &["EVAL", "return #redis.call('KEYS', '*a}seat*')", "0"]).await.line,
                ":10"
            );
        });
        let escalated = store.metric(0, "bulk_units");
        beside_writes(store, write, async |redis| {
            assert_eq!(
                call(redis, &["EVAL", "return #redis.call('KEYS', '{a}seat*')", "0"]).await.line,
                ":10"
            );
            assert_eq!(
                call(redis, &["EVAL", TAKE_SEAT, "0", "{a}seat", "{a}seat", "x", "11"]).await.line,
                ":1"
            );
        });
        assert_eq!([escalated, store.metric(0, "bulk_units")], [1, 1]);
    });
}

#[test]
fn of_two_scripts_that_each_list_what_the_other_writes_one_sees_the_other() {
    on_both_layouts(|store| {
        for round in 0..4 {
            let start = store.now();
            let mut replies = store.concurrently(2, async |client| {
                let [listed, written] = [client, 1 - client].map(|side| format!("{round}/{side}/"));
                call(&mut store.raw(client), &["EVAL", TAKE_SEAT, "0", &listed, &written, "k", "1"])
                    .await
                    .line
            });
            replies.sort();
            assert_eq!(replies, [":0", ":1"]);
            assert!(store.now() - start < SECONDS, "a deadlock has ended only by a timeout");
        }
    });
}

#[test]
fn a_key_that_moves_between_partitions_is_listed_and_counted_once() {
    let store = Store::start();
    let name = |client, round: usize| format!("{}{client}", TAGS[round % 4]);
    (1..9).for_each(|client| check(&mut store.raw(0), &format!("SET {} 1", name(client, 0)), "+OK"));
    let rename = async |redis: &mut Raw, client, round| {
        assert_eq!(
            call(redis, &["RENAME", &name(client, round), &name(client, round + 1)]).await.line,
            "+OK"
        );
    };
    beside_writes(&store, rename, async |redis| {
        for _ in 0..5 {
            let script = "return {#redis.call('KEYS', '*'), redis.call('DBSIZE'), #redis.call('SCAN', 0)[2]}";
            assert_eq!(call(redis, &["EVAL_RO", script, "0"]).await.to_string(), "*3 :8 :8 :8");
        }
        for _ in 0..20 {
            assert_eq!(call(redis, &["KEYS", "*"]).await.line, "*8");
            assert_eq!(call(redis, &["DBSIZE"]).await.line, ":8");
        }
    });
}

#[test]
#[ignore = "tests/run long"]
fn a_key_that_moves_between_pages_is_listed_once() {
    let store = Settings { partitions: 1, ..Settings::default() }.start();
    load(&mut store.raw(0), "MSET", "m:# v", 10_000);
    let name = |client, round: usize| format!("{}:order{client}", ["active", "waiting"][round % 2]);
    (1..9).for_each(|client| check(&mut store.raw(0), &format!("SET {} 1", name(client, 0)), "+OK"));
    let quiet = store.work(|| assert_eq!(store.raw(0).call(&["KEYS", "*order*"]).line, "*8"));
    assert_eq!(quiet.latches, 0);
    let rename = async |redis: &mut Raw, client, round| {
        assert_eq!(
            call(redis, &["RENAME", &name(client, round), &name(client, round + 1)]).await.line,
            "+OK"
        );
    };
    beside_writes(&store, rename, async |redis| {
        for _ in 0..10 {
            assert_eq!(call(redis, &["KEYS", "*order*"]).await.line, "*8");
        }
    });
}

#[test]
fn a_flush_in_a_transaction_deletes_exactly_the_keys_that_it_has_counted() {
    let store = Store::start();
    let [written, counted] = [0; 2].map(Cell::new);
    let write = async |redis: &mut Raw, client, round| {
        assert_eq!(call(redis, &["SADD", &format!("{client}.{round}"), "1"]).await.line, ":1");
        written.set(written.get() + 1);
    };
    beside_writes(&store, write, async |redis| {
        for _ in 0..4 {
            for command in ["MULTI", "DBSIZE", "FLUSHALL"] {
                call(redis, &[command]).await;
            }
            let count: usize = call(redis, &["EXEC"]).await.items[0].line[1..].parse().unwrap();
            counted.set(counted.get() + count);
        }
    });
    assert!(counted.get() > 0);
    check(&mut store.raw(0), "DBSIZE", &format!(":{}", written.get() - counted.get()));
}

#[test]
fn a_script_gets_an_undeclared_key_that_transactions_write_together_with_its_scope() {
    let store = Store::start();
    let write = async |redis: &mut Raw, client, round| {
        let script = "redis.call('INCR', KEYS[1]) return redis.call('SET', KEYS[2], 1)";
        let key = format!("item:{client}.{round}");
        assert_eq!(call(redis, &["EVAL", script, "2", "{b}count", &key]).await.line, "+OK");
    };
    beside_writes(&store, write, async |redis| {
        for _ in 0..4 {
            let start = store.now();
            let script = "return #redis.call('KEYS', 'item:*') - (redis.call('GET', '{b}count') or 0)";
            assert_eq!(call(redis, &["EVAL", script, "0"]).await.line, ":0");
            assert!(store.now() - start < SECONDS, "{}", store.now() - start);
        }
    });
}

#[test]
#[ignore = "tests/run long"]
fn a_listing_gives_way_to_a_bulk_script_that_has_a_later_partition_and_needs_an_earlier_one() {
    let store = Store::start();
    // The increments make the bulk script take a latch on its declared key.
    let disturb = async |redis: &mut Raw, client: usize, _| match client {
        1 | 2 | 5 | 6 => assert!(call(redis, &["INCR", TAGS[client % 2]]).await.line.starts_with(':')),
        4 => assert_eq!(
            call(redis, &["EVAL_RO", "return #redis.call('KEYS', '*none*')", "0"]).await.line,
            ":0"
        ),
        _ => assert_eq!(call(redis, &["BLPOP", "idle", "0.1"]).await.line, "*-1"),
    };
    beside_writes(&store, disturb, async |redis| {
        let script = "local n = redis.call('GET', KEYS[1]) or 0
            for i = 1, 5000 do redis.call('SET', ARGV[1] .. i, n) end
            redis.call('SET', KEYS[1], n + 1) return 1";
        for (declared, discovered) in [(TAGS[0], TAGS[1]), (TAGS[1], TAGS[0])].repeat(2) {
            let start = store.now();
            assert_eq!(call(redis, &["EVAL", script, "1", declared, discovered]).await.line, ":1");
            assert!(store.now() - start < 2 * SECONDS, "a deadlock has ended only by a timeout");
        }
    });
}

#[test]
fn a_script_may_list_more_patterns_than_a_latch_has_scopes() {
    let store = Settings::single(2).start();
    let redis = &mut store.raw(0);
    load(redis, "MSET", "user:#:name 1", 70);
    let script =
        "local n = 0 for i = 0, 69 do n = n + #redis.call('KEYS', 'user:' .. i .. ':*') end return n";
    assert_eq!(redis.ask(&["EVAL", script, "0"]), ":70");
}

#[test]
fn a_collection_that_expires_during_a_script_is_renamed_whole_or_not_at_all() {
    let store = Settings::single(2).start();
    let redis = &mut store.raw(0);
    let script =
        "if #redis.call('KEYS', '{a}*') == 0 or redis.call('EXISTS', '{a}old') == 0 then return 0 end
        redis.call('RENAME', '{a}old', '{a}new') redis.call('PERSIST', '{a}new') return 200";
    let items = each(200, "item#");
    let lengths = (1..=12).map(|ttl| {
        check(redis, &format!("RPUSH {{a}}old {items}"), ":200");
        check(redis, &format!("PEXPIRE {{a}}old {ttl}"), ":1");
        let length = redis.ask(&["EVAL", script, "0"]);
        assert_eq!(ask(redis, "LRANGE {a}new 0 -1").matches("item").count().to_string(), length[1..]);
        ask(redis, "DEL {a}old {a}new");
        length
    });
    assert_eq!(std::collections::BTreeSet::from_iter(lengths).len(), 2, "the expiry has missed the script");
}

fn delete_expiring_keys(count: usize) {
    let store = Store::start();
    let fill =
        "for i = ARGV[1], ARGV[1] + 499 do redis.call('SET', 'cache:' .. i, 1, 'PX', 1 + i % 2000) end";
    for first in (0..count).step_by(500) {
        assert_eq!(store.raw(0).ask(&["EVAL", fill, "0", &first.to_string()]), "$-1");
    }
    let write = async |redis: &mut Raw, client, round| {
        let key = format!("cache:{client}.{round}");
        assert_eq!(call(redis, &["SET", &key, "1", "PX", "20"]).await.line, "+OK");
    };
    beside_writes(&store, write, async |redis| {
        let script = "local at = '0' repeat local page = redis.call('SCAN', at, 'MATCH', 'cache:*') at = page[1]
            for _, key in ipairs(page[2]) do if redis.call('EXISTS', key) == 1 then redis.call('GETDEL', key) end end
            until at == '0' return redis.call('KEYS', 'cache:*')";
        assert_eq!(call(redis, &["EVAL", script, "0"]).await.line, "*0");
    });
    assert_eq!(store.metric(0, "conflicts"), 0);
}

#[test]
fn expiry_and_writes_do_not_starve_a_script_that_deletes_its_scope() {
    delete_expiring_keys(500);
}

#[test]
#[ignore = "tests/run simulations"]
fn expiry_and_writes_do_not_starve_a_script_that_deletes_twenty_thousand_keys() {
    delete_expiring_keys(20_000);
}

/// Lets a fault interrupt a script for the last seat at every stage, and then sends a rival through another daemon.
fn interrupt_each_step(fault: impl Fn(&Store)) {
    for delay in (0..).map(|step| step * 1500 * MICROS) {
        let store = Settings { partitions: 2, withdraws: false, ..Settings::default() }.start();
        store.lead("{b}", 0);
        let take = |client| ["EVAL", TAKE_SEAT, "0", "seat:", "seat:", client, "1"];
        let [mut first, mut rival] = [0, 1].map(|daemon| store.raw(daemon));
        first.send(&encode(&take("first")));
        store.pass(delay);
        let has_ended = store.stored_keys().iter().any(|(key, _)| key == "seat:first");
        fault(&store);
        store.until("an answer", || rival.ask(&take("rival")).starts_with(':'));
        store.set_paused(0, false);
        store.pass(SECONDS);
        assert_eq!(
            store.poll("a count", || ask(&mut rival, "DBSIZE").strip_prefix(':').map(str::to_owned)),
            "1",
            "{delay}"
        );
        if has_ended {
            return assert!(delay > 3 * MILLIS, "the faults have missed most steps");
        }
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn no_seat_is_sold_twice_if_a_fault_follows_any_step() {
    interrupt_each_step(|store| store.lead("{b}", 1));
    interrupt_each_step(|store| store.split(1));
    interrupt_each_step(|store| store.kill(0));
    // The latch times out while its gateway stands still.
    interrupt_each_step(|store| store.set_paused(0, true));
}
