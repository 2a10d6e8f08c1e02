//! The `AwaitRelease` query.

use super::*;
use crate::group::lock_queues::HEAD_START;

impl Leader {
    fn change_lock(&self, seq: u64, action: Action) -> Call {
        self.transact(seq, Transaction::single("a".into(), action))
    }

    fn take_lock(&mut self, seq: u64, ttl_ms: u64) {
        let put = Action::Put { value: "owner".into(), expiry: Expiry::After(ttl_ms) };
        assert!(self.serves(&self.change_lock(seq, put)));
    }

    fn await_release(&mut self) -> u64 {
        self.send(&Query::AwaitRelease { key: "a".into(), wait_ms: 2000 })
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
        leader.pass(HEAD_START.as_millis() as u32);
    }
}
