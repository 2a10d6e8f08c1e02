//! Consumer groups across daemons, and together with other features. The differential test covers their replies.

use std::collections::BTreeSet;

use super::blocking::block;
use super::*;
use crate::scenario::MILLIS;

const WAIT: &str = "XREADGROUP GROUP g # COUNT 1 BLOCK 0 STREAMS s >";

#[test]
fn each_entry_goes_to_one_blocked_consumer_of_every_group() {
    let store = Store::start();
    for (mut writer, first) in [(store.raw(0), 1), (store.raw(1), 11)] {
        ask(&mut writer, "XGROUP CREATE s g $ MKSTREAM;XGROUP CREATE s other $");
        let mut consumers = ["a", "b", "c", "d"].map(|name| block(&store, &WAIT.replace('#', name)));
        let mut other = block(&store, "XREADGROUP GROUP other a BLOCK 0 STREAMS s >");
        let adds = Vec::from_iter((first..first + 4).map(|id| format!("XADD s {id} f v")));
        ask(&mut writer, &format!("MULTI;{};EXEC", adds.join(";")));
        let replies = BTreeSet::from_iter(consumers.iter_mut().map(read));
        assert!(
            replies.len() == 4 && replies.iter().all(|it| it.starts_with("*1 *2 $1 s *1 ")),
            "{replies:?}"
        );
        assert!(read(&mut other).starts_with("*1 *2 $1 s *4 "));
    }
    assert!(
        ask(&mut store.raw(2), "XPENDING s g")
            .ends_with("*2 $1 a $1 2 *2 $1 b $1 2 *2 $1 c $1 2 *2 $1 d $1 2")
    );
}

#[test]
fn blocked_consumers_learn_of_any_change_to_their_group() {
    let store = Store::start();
    for mut writer in [store.raw(0), store.raw(1)] {
        for (writes, expected) in [
            ("XGROUP SETID s g 0", "*1 *2 $1 s *1 "),
            ("XGROUP DESTROY s g", "-NOGROUP"),
            ("DEL s", "-NOGROUP"),
            ("RENAME s {s}2", "-NOGROUP"),
            ("PEXPIRE s 1", "-NOGROUP"),
            ("FLUSHALL", "-NOGROUP"),
            ("SET s text", "-WRONGTYPE"),
        ] {
            assert_eq!(ask(&mut writer, "DEL s;XADD s 1 f v;XADD s 2 f v;XGROUP CREATE s g $"), "+OK");
            let consumers = ["a", "b"].map(|name| block(&store, &WAIT.replace('#', name)));
            assert!(!ask(&mut writer, writes).starts_with('-'), "{writes}");
            for reply in consumers.map(|mut consumer| read(&mut consumer)) {
                assert!(reply.starts_with(expected), "{writes}: {reply}");
            }
        }
    }
}

#[test]
fn a_deletion_that_races_with_a_new_consumer_ends_its_wait() {
    let store = Store::start();
    let mut consumer = store.raw(0);
    let mut writer = store.raw(1);
    for _ in 0..30 {
        assert_eq!(ask(&mut writer, "XGROUP CREATE s g $ MKSTREAM"), "+OK");
        send(&mut consumer, WAIT);
        assert_eq!(ask(&mut writer, "DEL s"), ":1");
        assert!(read(&mut consumer).starts_with("-NOGROUP"));
    }
}

#[test]
fn a_delivery_records_its_own_time_and_a_wait_writes_nothing() {
    let store = Store::start();
    let mut redis = store.raw(1);
    ask(&mut redis, "XGROUP CREATE s g $ MKSTREAM");
    let mut consumers = ["a", "b"].map(|name| block(&store, &WAIT.replace('#', name)));
    store.until("both consumers", || run(&mut redis, "XINFO CONSUMERS s g").items.len() == 2);
    let token = ask(&mut redis, "HAYSTACK.TOKEN s");
    assert_eq!(store.work(|| store.pass(700 * MILLIS)).entries, 0);
    assert_eq!(ask(&mut redis, "HAYSTACK.TOKEN s"), token);
    let id = redis.call(&["XADD", "s", "*", "f", "v"]).body;
    assert!(read(&mut consumers[0]).contains(&id));
    let info = redis.call(&["XINFO", "STREAM", "s", "FULL"]);
    let pending = &info.items.last().unwrap().items[0].items[11].items[0];
    let [added, delivered] = [id.split('-').next().unwrap(), &pending.items[2].line[1..]];
    assert!(added.parse::<u64>().unwrap() <= delivered.parse::<u64>().unwrap(), "{info}");
}

#[test]
fn groups_follow_their_stream_and_outlive_its_entries() {
    let store = Store::start();
    let mut redis = store.raw(0);
    ask(&mut redis, "XADD a 1 f v;XADD a 2 f v;XGROUP CREATE a g 0;XREADGROUP GROUP g c COUNT 1 STREAMS a >");
    let expected = "*4 :1 $3 1-0 $3 1-0 *1 *2 $1 c $1 1";
    for commands in [
        "COPY a b;XPENDING b g",
        "RENAME b c;XPENDING c g",
        "MOVE c 3;SELECT 3;XPENDING c g",
        "XADD c MAXLEN 0 3 f v;XPENDING c g",
    ] {
        assert_eq!(ask(&mut redis, commands), expected, "{commands}");
    }
    assert_eq!(ask(&mut redis, "XLEN c"), ":0");
}
