//! Latches on scopes, and flushes, in the queue of writers.

use haystack_wire::database::Database;
use haystack_wire::message::caches::Scope;
use haystack_wire::message::client::Decline;
use haystack_wire::message::flush::Flush;
use haystack_wire::message::large::{LARGE_SEQ, LargeCall, LargeReply, Share};
use haystack_wire::message::reservation::{Check, Reserve, Reserved};

use super::large::stage;
use super::*;

fn scope(prefix: &'static str) -> Scope {
    let mut scope = Scope::of(Database::default());
    scope.prefix = prefix.into();
    scope
}

impl Leader {
    fn send_command(&mut self, command: Bytes) -> u64 {
        let id = self.submit(command);
        self.settle();
        id
    }

    fn reserve(&mut self, latch: Option<u64>, prefix: &'static str, keys: Vec<Bytes>) -> u64 {
        self.send(&Query::Reserve(Reserve {
            slots: self.store().slots(),
            scopes: vec![scope(prefix)],
            latch,
            keys,
        }))
    }

    fn take_scope(&mut self, latch: u64, prefix: &'static str) -> u64 {
        self.reserve(Some(latch), prefix, Vec::new())
    }

    /// The position in the answer to a request about scopes, unless the latch has ended.
    fn position(&self, id: u64) -> Option<LogIndex> {
        match &self.outcomes[&id] {
            Outcome::Response(response) if let Response::Held(at) = **response => Some(at),
            outcome => {
                assert_eq!(*outcome, Response::Ended.into());
                None
            }
        }
    }

    fn has_lasted(&mut self, latch: u64, since: LogIndex) -> bool {
        let check = self
            .send(&Query::Check(Check { latch: Some((latch, since)), ..Check::of(self.store().slots()) }));
        self.position(check).is_some()
    }

    fn flush_all(&mut self, seq: u64) -> u64 {
        let flush = Flush::new(Slot(0), [(Database::default(), Bytes::new())]).unwrap();
        self.send(&Call::Flush { session: self.session, seq, ack_below: 1, flush })
    }
}

#[test]
fn a_held_scope_stops_every_kind_of_write_in_it_and_no_other() {
    let mut leader = Leader::new();
    let take = leader.take_scope(1, "a");
    let since = leader.position(take).unwrap();
    assert!(leader.serves(&leader.put(4, "b")));
    let stopped = [
        leader.send(&leader.put(1, "ax")),
        leader.send(&leader.increment(2, "a")),
        leader.flush_all(3),
        leader.send(&prepare(1, "a")),
        leader.send_command(stage("a").to_command()),
        leader.take_scope(2, ""),
    ];
    assert!(stopped.iter().all(|id| leader.waits(*id)) && leader.has_lasted(1, since));
    leader.send(&release(1));
    assert!(stopped[..4].iter().all(|id| leader.is_served(*id)) && !leader.has_lasted(1, since));
}

#[test]
fn a_held_scope_lets_a_holder_renew_its_key() {
    let mut leader = Leader::new();
    assert!(leader.serves(&leader.put(1, "a")));
    let take = leader.take_scope(1, "");
    let since = leader.position(take).unwrap();
    let renewal = Transaction::single("a".into(), Action::Expire(Expiry::After(1000)));
    assert!(leader.serves(&leader.transact(2, renewal)) && leader.has_lasted(1, since));
}

#[test]
fn a_scope_is_granted_after_earlier_locks_and_before_later_writes() {
    let mut leader = Leader::new();
    assert!(leader.serves(&prepare(1, "a")));
    let take = leader.take_scope(1, "");
    let later = leader.send(&leader.put(1, "b"));
    assert!(leader.waits(take) && leader.waits(later) && leader.serves(&prepare(1, "a")));
    leader.send(&finish(1, "a"));
    let next = leader.take_scope(2, "");
    assert!(leader.is_served(take) && leader.waits(later));
    leader.send(&release(1));
    assert!(leader.is_served(later) && leader.is_served(next));
}

#[test]
fn a_latch_that_a_delayed_request_has_got_again_fails_its_check() {
    let mut leader = Leader::new();
    let take = leader.take_scope(1, "a");
    let since = leader.position(take).unwrap();
    leader.pass(5000);
    assert!(leader.serves(&leader.put(1, "a")));
    leader.pass(15_000);
    let copy = leader.take_scope(1, "a");
    assert!(leader.position(copy).is_some() && !leader.has_lasted(1, since));
}

#[test]
fn a_latch_without_renewals_keeps_only_its_scopes_and_only_until_they_are_needed() {
    let mut leader = Leader::new();
    let take = leader.reserve(Some(1), "a", vec!["b".into()]);
    let since = leader.position(take).unwrap();
    leader.pass(4999);
    let put = leader.send(&leader.put(1, "b"));
    assert!(leader.waits(put));
    leader.pass(1);
    assert!(leader.is_served(put));
    leader.pass(60_000);
    assert!(leader.has_lasted(1, since));
    assert!(leader.serves(&leader.put(2, "a")) && !leader.has_lasted(1, since));

    let take = leader.take_scope(2, "a");
    leader.pass(120_000);
    assert!(!leader.has_lasted(2, leader.position(take).unwrap()), "a latch that nobody needs still ends");
}

#[test]
fn the_commit_of_a_latch_enters_its_scope_and_does_not_wait_for_another() {
    let mut leader = Leader::new();
    let take = leader.take_scope(1, "a");
    leader.take_scope(2, "b");
    let [foreign, own] = ["b", "a"]
        .map(|key| leader.send_command(Envelope::wrap(Level::LATEST, &latched(1), &stage(key).to_command())));
    assert_eq!(leader.outcomes[&foreign], LargeReply::Locked(None).into());
    assert!(leader.is_served(own) && leader.store().locks().is_locked(b"a"));
    assert!(leader.has_lasted(1, leader.position(take).unwrap()));
}

#[test]
fn a_flush_behind_a_large_commit_stops_only_other_large_commits() {
    let mut leader = Leader::new();
    leader.send_command(stage("a").to_command());
    let flush = leader.flush_all(1);
    let LargeCall::Stage { mut id, parts, .. } = stage("c") else { unreachable!("it is a stage") };
    id.session.index = LogIndex(2);
    let other =
        leader.send_command(LargeCall::Stage { id, growth: 0, is_draining: false, parts }.to_command());
    let next_part = leader.send_command(stage("ab").to_command());
    assert!(leader.is_served(next_part) && leader.serves(&prepare(1, "d")));
    leader.send(&finish(1, "d"));
    assert!(leader.waits(flush) && leader.waits(other));
    let share = Share { slots: leader.store().slots(), below: LogIndex::ZERO };
    leader.send_command(
        LargeCall::Slice { id: transaction_id(LARGE_SEQ), share, work: 100, serial: 0 }.to_command(),
    );
    assert!(leader.is_served(flush) && leader.is_served(other));
}

#[test]
fn every_kind_of_write_breaks_the_reservation_of_its_own_scope_only() {
    let delete =
        |leader: &Leader| encode_whole(&leader.transact(2, Transaction::single("a0".into(), Action::Delete)));
    let flush = |leader: &Leader| {
        let flush = Flush::new(Slot(0), [(Database::default(), "a".into())]).unwrap();
        encode_whole(&Call::Flush { session: leader.session, seq: 2, ack_below: 1, flush })
    };
    let writes: [fn(&Leader) -> Bytes; 5] = [
        |leader| encode_whole(&leader.put(2, "a1")),
        |leader| encode_whole(&leader.increment(2, "a")),
        |_| encode_whole(&prepare(1, "a")),
        delete,
        flush,
    ];
    for (at, write) in writes.into_iter().enumerate() {
        for (prefix, is_applied) in [("a", false), ("a", true), ("b", false), ("b", true)] {
            let mut leader = Leader::new();
            assert!(leader.serves(&leader.put(1, "a0")));
            let reserve = leader.reserve(None, prefix, Vec::new());
            let since = leader.position(reserve).unwrap();
            let scopes = vec![Reserved { slots: leader.store().slots(), scope: scope(prefix), since }];
            leader.submit(write(&leader));
            if is_applied {
                leader.settle();
            }
            let options = CommitOptions { guard: Guard { scopes, ..Guard::default() }, ..PLAIN };
            // A flush breaks all reservations.
            let expected = (prefix == "a" || at == 4).then_some(Refusal::Declined(Decline::Guard));
            assert_eq!(
                leader.commit(options, &leader.increment(3, "c")),
                expected,
                "{at} {prefix} {is_applied}"
            );
        }
    }
}

#[test]
fn a_flush_needs_its_latch_which_keeps_readers_out_until_it_is_released() {
    let mut leader = Leader::new();
    let flush = Flush::new(Slot(0), [(Database::default(), "a".into())]).unwrap();
    let flush = Call::Flush { session: leader.session, seq: 1, ack_below: 1, flush };
    assert_eq!(leader.commit(latched(2), &flush), Some(Refusal::Declined(Decline::Guard)));
    let take = leader.take_scope(1, "a");
    let latch = leader.position(take).map(|since| (1, since));
    let read = |names| Query::Fetch(Fetch::plain(wanted(names)));
    assert!(leader.serves(&read("a")));
    assert!(leader.serves(&Query::Check(Check {
        latch,
        excludes_readers: true,
        ..Check::of(leader.store().slots())
    })));
    assert_eq!(leader.commit(latched(1), &flush), None);
    assert!(!leader.serves(&read("a")) && leader.serves(&read("b")));
    leader.send(&release(1));
    assert!(leader.serves(&read("a")));
}

#[test]
fn a_silent_flush_loses_its_latch_once_readers_are_admitted() {
    let mut leader = Leader::new();
    let take = leader.take_scope(1, "a");
    let latch = leader.position(take).map(|since| (1, since));
    leader.send(&Query::Check(Check { latch, excludes_readers: true, ..Check::of(leader.store().slots()) }));
    leader.pass(5001);
    assert!(leader.serves(&Query::Fetch(Fetch::plain(wanted("a")))));
    let flush = Flush::new(Slot(0), [(Database::default(), "a".into())]).unwrap();
    let flush = Call::Flush { session: leader.session, seq: 1, ack_below: 1, flush };
    assert_eq!(leader.commit(latched(1), &flush), Some(Refusal::Declined(Decline::Guard)));
}
