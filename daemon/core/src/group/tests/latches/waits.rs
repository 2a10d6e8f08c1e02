//! The `Wait` query.

use haystack_wire::message::data::{AwaitedKey, WAIT_KEYS_MAX};
use haystack_wire::message::rows::{Base, Edit, Type};

use super::*;
use crate::group::waits::HELD_KEYS_MAX;

fn wait(names: &str, seen: Option<LogIndex>) -> Query {
    Query::Wait { keys: keys(names).map(|key| AwaitedKey { key, seen }).collect(), wait_ms: 500 }
}

impl Leader {
    /// Makes a key an empty stream, and returns the position of that write.
    fn edit(&mut self, seq: u64, key: &'static str) -> LogIndex {
        let edit = Edit {
            kind: Type::Stream,
            base: Base::Own,
            metadata: Bytes::new(),
            expiry: Expiry::Keep,
            rows: Vec::new(),
        };
        assert!(
            self.serves(&self.transact(seq, Transaction::single(key.into(), Action::Edit(Box::new(edit)))))
        );
        self.store().keys().get(key.as_bytes()).unwrap().version.index
    }

    fn is_woken(&self, id: u64, positions: &[u32]) -> bool {
        self.outcomes.get(&id) == Some(&Response::Woken(positions.to_vec()).into())
    }
}

#[test]
fn wait_ends_at_an_edit_or_an_unseen_version_or_its_timeout() {
    let mut leader = Leader::new();
    let [both, other] = ["ab", "c"].map(|names| leader.send(&wait(names, None)));
    assert!(leader.waits(both));
    let version = leader.edit(1, "b");
    assert!(leader.is_woken(both, &[1]) && leader.waits(other));

    let [late, current] = [None, Some(version)].map(|seen| leader.send(&wait("b", seen)));
    assert!(leader.is_woken(late, &[0]) && leader.waits(current));
    leader.pass(500);
    assert!(leader.is_woken(current, &[]) && leader.is_woken(other, &[]));
}

#[test]
fn wait_ends_when_a_stream_is_deleted_before_or_after_the_query() {
    let mut leader = Leader::new();
    let query = wait("a", Some(leader.edit(1, "a")));
    let early = leader.send(&query);
    assert!(leader.waits(early));
    assert!(leader.serves(&leader.transact(2, Transaction::single("a".into(), Action::Delete))));
    let late = leader.send(&query);
    assert!(leader.is_woken(early, &[0]) && leader.is_woken(late, &[0]));
}

#[test]
fn wait_outlasts_a_change_that_keeps_the_version() {
    let mut leader = Leader::new();
    // With a tracker, the journal lists changes of deadlines too.
    leader.open_tracker(1);
    let version = leader.edit(1, "a");
    let held = leader.send(&wait("a", Some(version)));
    assert!(
        leader.serves(
            &leader.transact(2, Transaction::single("a".into(), Action::Expire(Expiry::After(60_000))))
        )
    );
    assert!(leader.waits(held));
}

#[test]
fn wait_for_a_missing_key_ends_when_the_journal_has_missed_changes() {
    let mut leader = Leader::new();
    let held = leader.send(&wait("a", None));
    assert!(leader.waits(held));
    let Machine::Data(store) = &mut leader.alone.group.replica.machine else { panic!("no store") };
    store.rows_mut().journal = Some(Box::new(crate::store::Journal::with_gap()));
    leader.edit(1, "b");
    assert!(leader.is_woken(held, &[0]));
}

#[test]
fn a_short_wait_never_times_out_on_arrival() {
    let mut leader = Leader::new();
    for _ in 0..4 {
        let keys = vec![AwaitedKey { key: "a".into(), seen: None }];
        let id = leader.send(&Query::Wait { keys, wait_ms: 30 });
        assert!(leader.waits(id));
        leader.pass(30);
        assert!(leader.is_woken(id, &[]));
    }
}

#[test]
fn leader_at_its_limit_refuses_to_hold_more_keys_but_still_reports_changes() {
    let mut leader = Leader::new();
    let [first, second] = ["a", "b"].map(|name| wait(&name.repeat(WAIT_KEYS_MAX), None));
    for _ in 0..HELD_KEYS_MAX / WAIT_KEYS_MAX {
        let id = leader.send(&first);
        assert!(leader.waits(id));
    }
    let refused = leader.send(&second);
    assert_eq!(leader.refusal(refused), Some(Refusal::Overloaded));
    leader.edit(1, "b");
    assert!(leader.serves(&second));
}
