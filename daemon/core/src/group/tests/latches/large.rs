//! The parts of large commits in the queue of writers.

use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::large::{
    Expected, FIRST_PLAIN_PART, LARGE_SEQ, LargeCall, Part, Piece, Share, Step,
};

use super::*;

pub(super) fn stage(names: &str) -> LargeCall {
    let part = |(number, key)| Part {
        number,
        pieces: vec![Piece { key, expected: Expected::Any, step: Step::Keep, is_last: true }],
    };
    let parts = (FIRST_PLAIN_PART..).zip(keys(names)).map(part).collect();
    LargeCall::Stage { id: transaction_id(LARGE_SEQ), growth: 0, is_draining: false, parts }
}

impl Leader {
    fn stage(&mut self, names: &str) -> u64 {
        let id = self.submit(stage(names).to_command());
        self.settle();
        id
    }
}

#[test]
fn a_stage_gets_locked_keys_before_later_transactions() {
    let mut leader = Leader::new();
    assert!(leader.serves(&prepare(1, "a")));
    let stage = leader.stage("ab");
    let later = [leader.send(&prepare(2, "a")), leader.send(&prepare(3, "b"))];
    assert!(leader.waits(stage));
    leader.send(&finish(1, "a"));
    assert!(leader.is_served(stage) && later.iter().all(|id| leader.waits(*id)));
    assert!(keys("ab").all(|key| leader.store().large_commits().holder_of(&key).is_some()));
}

#[test]
fn discarding_an_aborted_commit_wakes_the_requests_for_its_keys() {
    let mut leader = Leader::new();
    leader.stage("abc");
    let read = Query::Fetch(Fetch::of(wanted("a")));
    let waiting = [
        leader.send(&read),
        leader.send(&leader.put(1, "a")),
        leader.send(&prepare(1, "b")),
        leader.send(&take(1, "c")),
    ];
    assert!(waiting.iter().all(|id| leader.waits(*id)));
    let share = Share { slots: SlotRange { first: Slot(0), last: Slot(16_383) }, below: LogIndex::ZERO };
    let discard = LargeCall::HidingSlice { id: transaction_id(LARGE_SEQ), share, work: 100, serial: 0 };
    leader.submit(discard.to_command());
    leader.settle();
    assert!(waiting.iter().all(|id| leader.is_served(*id)));
}

#[test]
fn a_stage_does_not_wait_for_a_latch() {
    let mut leader = Leader::new();
    assert!(leader.serves(&take(1, "a")));
    let stage = leader.stage("a");
    assert!(leader.is_served(stage) && leader.store().locks().is_locked(b"a"));
}
