//! A read of several rounds sees one instant, and holds up no writer meanwhile.

use std::cell::Cell;

use super::*;
use crate::world::World;

/// Runs `line` while another daemon's client repeats the transaction of `write`. Returns the reply, once it has shown that
/// no write has waited for more than a small part of the read.
fn read_while_writing(store: &Store, line: &str, write: impl Fn(usize) -> Vec<String>) -> Frame {
    let now = || store.inspect(World::now);
    let is_over = Cell::new(false);
    let longest_write = Cell::new(0);
    let start = now();
    let replies = store.concurrently(2, async |client| {
        let redis = &mut store.raw(client);
        if client == 0 {
            let reply = call(redis, &line.split(' ').collect::<Vec<_>>()).await;
            is_over.set(true);
            return Some(reply);
        }
        for number in (0..).take_while(|_| !is_over.get()) {
            let sent = now();
            let commands = write(number);
            send(redis, &format!("MULTI;{};EXEC", commands.join(";")));
            for _ in 0..commands.len() + 2 {
                assert!(!reply(redis).await.line.starts_with('-'));
            }
            longest_write.set(longest_write.get().max(now() - sent));
        }
        None
    });
    let took = now() - start;
    assert!(longest_write.get() < took / 4, "{line}: a write took {} of {took} ns", longest_write.get());
    replies.into_iter().flatten().next().unwrap()
}

#[test]
#[ignore = "tests/run simulations"]
fn a_range_of_a_moving_list_is_from_one_instant() {
    const ELEMENTS: usize = 2000;
    let store = Store::start();
    let padding = "x".repeat(12_000);
    load(&mut store.raw(0), "RPUSH list", &format!("#:{padding}"), ELEMENTS);
    let shift = |number| vec!["LPOP list".into(), format!("RPUSH list {}:", ELEMENTS + number)];
    let elements = read_while_writing(&store, "LRANGE list 0 -1", shift).items;
    let numbers = Vec::from_iter(
        elements.iter().map(|it| it.body.split(':').next().unwrap().parse::<usize>().unwrap()),
    );
    assert_eq!(numbers, Vec::from_iter(numbers[0]..numbers[0] + ELEMENTS));
}

#[test]
#[ignore = "tests/run simulations"]
fn a_union_across_partitions_sees_each_transaction_whole() {
    const MEMBERS: usize = 1000;
    let store = Store::start();
    let padding = "x".repeat(12_000);
    for tag in &TAGS[..2] {
        load(&mut store.raw(0), &format!("SADD {tag}"), &format!("{tag}#{padding}"), MEMBERS);
    }
    check(&mut store.raw(0), "SADD {a} token0", ":1");
    let pass_on = |number: usize| {
        let [from, to] = [number, number + 1].map(|at| format!("{} token{at}", TAGS[at % 2]));
        vec![format!("SREM {from}"), format!("SADD {to}")]
    };
    assert_eq!(read_while_writing(&store, "SUNION {a} {b}", pass_on).items.len(), 2 * MEMBERS + 1);
}

/// Two daemons' clients repeat a read of a rotating list, whose last reply must be ten consecutive elements.
fn read_rotating_list(store: &Store, commands: &str) {
    const ELEMENTS: usize = 300;
    store.lead("{a}list", 0);
    load(&mut store.raw(0), "RPUSH {a}list", "#", ELEMENTS);
    let readers = Cell::new(2);
    let firsts = Cell::new(0);
    let work = store.work(|| {
        store.concurrently(3, async |client| {
            let redis = &mut store.raw(client);
            while client == 0 && readers.get() > 0 {
                call(redis, &["LMOVE", "{a}list", "{a}list", "LEFT", "RIGHT"]).await;
            }
            for _ in (0..20).filter(|_| client > 0) {
                send(redis, commands);
                let mut last = reply(redis).await;
                for _ in commands.matches(';') {
                    last = reply(redis).await.items.pop().unwrap_or(last);
                }
                let numbers = Vec::from_iter(last.items.iter().map(|it| it.body.parse::<usize>().unwrap()));
                assert_eq!(numbers, Vec::from_iter((0..10).map(|at| (numbers[0] + at) % ELEMENTS)));
                firsts.set(firsts.get() | 1_u64 << (numbers[0] % 64));
            }
            readers.set(readers.get() - usize::from(client > 0));
        });
    });
    assert!(firsts.get().count_ones() > 10, "the list has hardly moved");
    assert_eq!(work.latches, 0, "{commands}");
}

#[test]
fn a_short_read_of_a_moving_list_takes_no_latch() {
    read_rotating_list(&Store::start(), "LRANGE {a}list 100 109");
}

#[test]
fn a_read_across_partitions_takes_no_latch_if_only_one_changes() {
    read_rotating_list(&Store::start(), "MULTI;GET {b};GET {c};GET {d};LRANGE {a}list 100 109;EXEC");
}

#[test]
fn a_search_of_a_changing_bitmap_takes_no_latch() {
    const BIT: usize = 8 * 50_000;
    let store = Store::start();
    store.lead("bits", 0);
    check(&mut store.raw(0), &format!("SETBIT bits {} 1; SETBIT bits {BIT} 1", 2 * BIT), ":0");
    let is_over = Cell::new(false);
    let work = store.work(|| {
        store.concurrently(2, async |client| {
            let redis = &mut store.raw(client);
            for offset in (BIT + 1..).take_while(|_| client == 0 && !is_over.get()) {
                call(redis, &["SETBIT", "bits", &offset.to_string(), "1"]).await;
            }
            for _ in (0..10).filter(|_| client == 1) {
                assert_eq!(call(redis, &["BITPOS", "bits", "1"]).await.line, format!(":{BIT}"));
            }
            is_over.set(true);
        });
    });
    assert!(work.passes > 0 && work.latches == 0, "{work:?}");
}
