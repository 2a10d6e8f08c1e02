//! The queues for named locks.

use haystack_wire::level::Level;
use haystack_wire::message::client::Decline;
use haystack_wire::message::data::{Condition, Test};

use super::*;
use crate::group::lock_queues::ABSENCE_MAX;

impl Leader {
    fn change_lock(&self, seq: u64, action: Action) -> Call {
        self.transact(seq, Transaction::single("a".into(), action))
    }

    /// A write whose time to live begins this many microseconds from now.
    fn put_since(&self, seq: u64, ahead: u64) -> Call {
        let group = &self.alone.group;
        let time = group.clock.time(self.alone.now, &group.replica) + ahead;
        let expiry = Expiry::Since { time, ttl_ms: 1000, date: None };
        self.change_lock(seq, Action::Put { value: "v".into(), expiry })
    }

    fn take_lock(&mut self, seq: u64, ttl_ms: u64) {
        let put = Action::Put { value: "owner".into(), expiry: Expiry::After(ttl_ms) };
        assert!(self.serves(&self.change_lock(seq, put)));
    }

    fn await_release(&mut self) -> u64 {
        self.send(&Query::AwaitRelease { key: "a".into(), wait_ms: 2000 })
    }

    fn queue(&mut self) -> u64 {
        let id = self.send(&Query::AwaitTurn { key: "a".into(), wait_ms: 2000, place: None });
        match &self.outcomes[&id] {
            Outcome::Response(response) if let Response::Queued(place) = **response => place,
            other => panic!("{other:?}"),
        }
    }

    fn await_turn(&mut self, place: u64, wait_ms: u32) -> u64 {
        self.send(&Query::AwaitTurn { key: "a".into(), wait_ms, place: Some(place) })
    }

    fn acquire(&mut self, seq: u64, place: Option<u64>) -> Outcome {
        let put = Action::Put { value: "owner".into(), expiry: Expiry::After(60_000) };
        let conditions = [Test::Lock { place }, Test::Absent].map(|test| Condition { key: "a".into(), test });
        let transaction =
            Transaction { conditions: conditions.into(), ..Transaction::single("a".into(), put) };
        let id = self.send(&self.transact(seq, transaction));
        self.outcomes[&id].clone()
    }

    fn woken<const N: usize>(&self, ids: [u64; N]) -> [bool; N] {
        ids.map(|id| self.outcomes.get(&id) == Some(&Response::Woken(vec![0]).into()))
    }
}

#[test]
fn each_release_wakes_one_waiter_in_order_before_it_is_applied() {
    let mut leader = Leader::new();
    let free = leader.await_release();
    assert_eq!(leader.woken([free]), [true]);
    leader.take_lock(1, 60_000);
    let waiters = [(); 3].map(|()| leader.await_release());
    assert!(leader.serves(&leader.change_lock(2, Action::Expire(Expiry::After(60_000)))));
    assert_eq!(leader.woken(waiters), [false; 3]);

    leader.submit(encode_whole(&leader.change_lock(3, Action::Delete)));
    assert!(leader.store().keys().get(b"a").is_some());
    assert!(
        leader.alone.sink.iter().any(|out| matches!(out, Out::Reply { reply, .. } if reply.id == waiters[0]))
    );
    leader.settle();
    let late = leader.await_release();
    leader.take_lock(4, 60_000);
    leader.pass(100);
    assert_eq!(leader.woken(waiters), [true, false, false]);

    assert!(leader.serves(&leader.change_lock(5, Action::Delete)));
    leader.take_lock(6, 60_000);
    assert_eq!(leader.woken(waiters), [true, true, false]);
    leader.pass(2000);
    assert_eq!(leader.outcomes.get(&late), Some(&Response::Woken(Vec::new()).into()));
}

#[test]
fn an_expiry_wakes_a_waiter_and_one_that_does_not_take_the_lock_is_passed_over() {
    let mut leader = Leader::new();
    leader.take_lock(1, 500);
    let waiters = [(); 3].map(|()| leader.await_release());
    leader.pass(600);
    assert_eq!(leader.woken(waiters), [false; 3]);
    let Alone { group, now, .. } = &mut leader.alone;
    group.reclaim(*now, 1);
    leader.settle();
    for expected in [[true, false, false], [true, true, false], [true; 3]] {
        assert_eq!(leader.woken(waiters), expected);
        leader.pass(ABSENCE_MAX.as_millis() as u32);
    }
}

#[test]
fn a_waiter_keeps_its_place_across_timeouts_until_it_leaves() {
    let mut leader = Leader::new();
    leader.alone.group.set_level(Level::LATEST);
    leader.take_lock(1, 60_000);
    let places = [(); 3].map(|()| leader.queue());
    places.into_iter().for_each(|place| _ = leader.await_turn(place, 100));
    leader.pass(100);
    let [third, second, first] = [2, 1, 0].map(|at| leader.await_turn(places[at], 2000));
    leader.await_turn(places[0], 0);
    assert!(leader.serves(&leader.change_lock(2, Action::Delete)));
    assert_eq!(leader.woken([first, second, third]), [false, true, false]);

    for place in [None, Some(places[2])] {
        assert_eq!(leader.acquire(3, place), Outcome::Refused(Refusal::Declined(Decline::Contended)));
    }
    leader.acquire(3, Some(places[1]));
    assert!(leader.store().leases().is_locked(b"a"));

    // The holder does not know that its key is gone.
    assert!(leader.serves(&leader.change_lock(4, Action::Delete)));
    leader.pass(1000);
    assert_eq!(leader.woken([third]), [false]);
}

#[test]
fn a_lease_needs_its_feature_level() {
    let mut leader = Leader::new();
    assert_eq!(leader.acquire(1, None), Outcome::Refused(Refusal::Overloaded));
    leader.alone.group.set_level(Level::OLDEST);
    assert_eq!(leader.acquire(1, None), Outcome::Refused(Refusal::Malformed));
}

#[test]
fn a_deadline_with_a_start_is_retried_until_the_leader_knows_its_feature_level() {
    let mut leader = Leader::new();
    let write = leader.put_since(1, 0);
    leader.alone.group.set_level(Level::OLDEST);
    let id = leader.send(&write);
    assert_eq!(leader.outcomes[&id], Outcome::Refused(Refusal::Overloaded));
    leader.alone.group.set_level(Level::LATEST);
    assert!(leader.serves(&write));
}

#[test]
fn a_time_to_live_cannot_begin_in_the_future() {
    let mut leader = Leader::new();
    leader.alone.group.set_level(Level::LATEST);
    let id = leader.send(&leader.put_since(1, 50_000));
    assert_eq!(leader.outcomes[&id], Outcome::Refused(Refusal::Declined(Decline::Guard)));
    assert!(leader.serves(&leader.put_since(2, 1000)));
}
