//! What a connection may do after `UNCERTAIN`, while its write can still take effect.

use super::*;
use crate::scenario::SECONDS;

/// Makes a disk operation outlast several commands.
const STALL: u64 = 60_000;

/// A client holds a lock, and its write to `balance`, in another partition, is uncertain.
struct Stuck {
    store: Store,
    holder: Raw,
    other: Raw,
    lock: String,
    followers: Vec<usize>,
}

impl Stuck {
    fn new(library: &str, fault: impl Fn(&Store, usize)) -> Self {
        let store = Settings { daemons: 4, is_durable: true, ..Settings::default() }.start();
        let leader = store.leader("balance").unwrap();
        let followers = Vec::from_iter(store.replicas("balance").into_iter().filter(|at| *at != leader));
        let is_spared = |key: &String| !followers.iter().all(|at| store.replicas(key).contains(at));
        let lock = (0..99).map(|number| format!("{{{number}}}lock")).find(is_spared).unwrap();
        store.lead(&lock, leader);
        let [mut holder, other] = [store.raw(leader), store.raw(leader)];
        check(&mut holder, &format!("CLIENT SETINFO LIB-NAME {library}"), "+OK");
        check(&mut holder, &format!("SET {lock} holder"), "+OK");
        check(&mut holder, "SET balance 100", "+OK");
        followers.iter().for_each(|at| fault(&store, *at));
        let reply = holder.pipeline("DECRBY balance 100");
        assert!(reply.starts_with("-UNCERTAIN"), "{reply}");
        Self { store, holder, other, lock, followers }
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn no_kind_of_write_overtakes_an_uncertain_one_that_waits_for_disks() {
    let stall = |store: &Store, at| store.set_disk_slowness(at, STALL);
    for release in [
        "DEL @",
        "RENAME @ @2",
        "MULTI; DEL @; EXEC",
        r#"EVAL "return redis.call('del', '@')" 0"#,
        "PUBLISH released @",
    ] {
        let Stuck { mut holder, mut other, lock, .. } = Stuck::new("ioredis", stall);
        let reply = holder.pipeline(&release.replace('@', &lock));
        assert!(reply.contains("no effect"), "{release}: {reply}");
        check(&mut other, &format!("SET {lock} other NX"), "$-1");
        check(&mut other, "STRLEN balance", ":3");
    }
}

/// Such a client would repeat a command on a new connection, if it got `LOADING`.
#[test]
#[ignore = "tests/run long"]
fn an_uncertain_write_holds_back_only_the_writes_of_its_connection_and_only_until_it_is_settled() {
    let Stuck { store, mut holder, mut other, lock, followers } =
        Stuck::new("redis-py", |store, at| store.set_paused(at, true));
    let reply = holder.pipeline(&format!("DEL {lock}"));
    assert!(reply.starts_with("-TRYAGAIN") && reply.contains("still uncertain"), "{reply}");
    let replies = holder.pipeline(&format!("EXISTS {lock}; DEL {lock}; EXISTS {lock}"));
    assert!(replies.starts_with(":1; -NOTAPPLIED") && replies.ends_with("; :1"), "{replies}");
    assert!(replies.contains("still uncertain"), "{replies}");
    check(&mut other, &format!("INCR {lock}:waiters"), ":1");

    followers.iter().for_each(|at| store.set_paused(*at, false));
    store.until("the partition to return", || other.pipeline("EXISTS balance") == ":1");
    check(&mut holder, &format!("DEL {lock}"), ":1");
}

#[test]
#[ignore = "tests/run long"]
fn a_kill_is_not_confirmed_until_the_uncertain_write_of_its_victim_is_settled() {
    let Stuck { store, mut holder, mut other, followers, .. } =
        Stuck::new("ioredis", |store, at| store.set_paused(at, true));
    // Within a transaction, the command does not wait for the paused daemons.
    let kill = format!("MULTI; CLIENT KILL ID {}; EXEC", &holder.pipeline("CLIENT ID")[1..]);
    for _ in 0..3 {
        let replies = other.pipeline(&kill);
        assert!(replies.contains("*1 -UNCERTAIN"), "{replies}");
    }
    assert!(holder.next().is_none());
    followers.iter().for_each(|at| store.set_paused(*at, false));
    store.until("the kill's confirmation", || other.pipeline(&kill).ends_with("*1 :0"));
}

#[test]
fn a_daemon_that_withdraws_answers_a_write_behind_an_uncertain_one() {
    let Stuck { store, mut holder, lock, .. } =
        Stuck::new("redis-py", |store, at| store.set_paused(at, true));
    let own = store.leader(&lock).unwrap();
    (0..4).filter(|at| *at != own).for_each(|at| store.set_paused(at, true));
    // The daemon withdraws while the command waits. Without a reply, the library would resend it to another.
    store.pass(2 * SECONDS);
    let reply = holder.pipeline(&format!("DEL {lock}"));
    assert!(reply.starts_with("-TRYAGAIN") && holder.next().is_none(), "{reply}");
}
