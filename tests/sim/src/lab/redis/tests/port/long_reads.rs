//! A long read sees one instant, and holds up no writer meanwhile.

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
