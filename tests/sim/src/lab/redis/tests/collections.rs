//! A collection has an empty native value, but a gateway must not take it for an empty string.

use haystack_resp::limits::Limits;

use super::*;
use crate::redis::replies::number;

/// A cluster with the list `t:list` and the empty string `t:empty`.
fn start(seed: u64) -> Cluster {
    let mut sim = lab::start(seed, scenario(seed, 2, Mutations::none()), Mutations::none()).unwrap();
    assert_eq!(summary(&ask(&mut sim, 0, commands("SET t:empty ; RPUSH t:list a b"))), "2");
    sim
}

fn assert_list_is_intact(sim: &mut Cluster) {
    assert_eq!(summary(&ask(sim, 0, commands("LRANGE t:list 0 -1"))), "'a' 'b'");
}

#[test]
fn string_commands_recognize_a_collection() {
    let sim = &mut start(0);
    for (line, expected) in [
        ("GET t:list", "WRONGTYPE"),
        ("GET t:empty; STRLEN t:list", "WRONGTYPE"),
        ("GETDEL t:list", "WRONGTYPE"),
        ("GETEX t:list PX 1", "WRONGTYPE"),
        ("SET t:list v GET", "WRONGTYPE"),
        ("SET t:list v IFEQ ", "WRONGTYPE"),
        ("APPEND t:list v", "WRONGTYPE"),
        ("INCR t:list", "WRONGTYPE"),
        ("MGET t:list t:empty", "Nil ''"),
        ("EXPIRE t:list 100; PERSIST t:list", "1"),
        ("RENAME t:list other; RENAME other t:list", "OK"),
        ("TYPE t:list", "list"),
    ] {
        assert_eq!(summary(&ask(sim, 0, commands(line))), expected, "{line}");
    }
    let get = script("EVAL", "return redis.pcall('get', 't:list')", "0");
    assert_eq!(summary(&ask(sim, 0, vec![get])), "WRONGTYPE");
    assert_list_is_intact(sim);
}

#[test]
fn scan_filters_by_the_real_type() {
    let sim = &mut start(0);
    for (kind, expected) in [("string", "'0' 't:empty'"), ("list", "'0' 't:list'")] {
        let words = format!("SCAN 0 MATCH t:* COUNT 1000 TYPE {kind}");
        for scan in
            [command(&words), script("EVAL", "return redis.call(unpack(ARGV))", &format!("0 {words}"))]
        {
            assert_eq!(summary(&ask(sim, 0, vec![scan])), expected);
        }
    }
}

/// A transaction that ends with these commands, and has too many keys for the ordinary lane.
fn large_transaction(line: &str) -> Vec<Command> {
    let pairs: String = (0..=Limits::SMALL.keys).map(|key| format!(" m{key} v")).collect();
    commands(&format!("MULTI; MSET{pairs}; {line}; EXEC"))
}

#[test]
#[ignore = "tests/run simulations"]
fn a_large_transaction_recognizes_a_collection() {
    let sim = &mut start(0);
    for (line, expected) in [
        ("GETDEL t:list; GET t:empty", "OK WRONGTYPE ''"),
        (
            "GETSET t:empty 1; INCR t:empty; PING; MGET t:empty m0 none; DEL m0 m1 none",
            "OK '' 2 PONG '2' 'v' Nil 2",
        ),
    ] {
        assert_eq!(summary(&ask(sim, 0, large_transaction(line))), expected);
    }
    assert_list_is_intact(sim);
}

#[test]
#[ignore = "tests/run simulations"]
fn large_transactions_are_atomic_with_concurrent_increments() {
    const INCREMENTS: i64 = 100;
    let sim = &mut start(1);
    // The sum of the values that were taken from one counter, and the replies to the increments of another.
    let taken = Rc::new(RefCell::new(0));
    let tickets = Rc::new(RefCell::new(Vec::new()));
    for (gateway, rounds) in [(0, 2), (1, INCREMENTS)] {
        let taken = Rc::clone(&taken);
        let tickets = Rc::clone(&tickets);
        connect(sim, gateway, move |mut io| async move {
            for round in 0..rounds {
                let pipeline = match (gateway, round) {
                    (0, 0) => large_transaction("GETDEL quiet; INCR tickets"),
                    (0, _) => large_transaction("GETDEL count; INCR tickets"),
                    _ => commands("MULTI; INCR count; GET quiet; INCR tickets; EXEC"),
                };
                let Reply::Array(replies) = io.ask(pipeline).await? else { panic!("EXEC failed") };
                *taken.borrow_mut() += number(&replies[1]).unwrap_or(0);
                tickets.borrow_mut().push(number(&replies[2])?);
            }
            Ok(())
        });
    }
    await_gateways(sim, "the transactions").unwrap();
    assert_eq!(taken.take() + number(&ask(sim, 0, commands("GET count"))).unwrap(), INCREMENTS);
    tickets.borrow_mut().sort_unstable();
    assert_eq!(tickets.take(), Vec::from_iter(1..=INCREMENTS + 2));
}
