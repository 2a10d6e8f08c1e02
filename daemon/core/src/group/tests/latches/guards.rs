//! A guarded call takes effect only if its key has been absent ever since the client's read.

use haystack_wire::message::client::Decline;

use super::*;

fn guarding(leader: &Leader, keys: Vec<u32>) -> CommitOptions {
    CommitOptions { guard: Guard { since: leader.store().applied(), keys, scopes: Vec::new() }, ..PLAIN }
}

/// An `Execute` and a `Prepare` that guard the key `a` from now on.
fn guarded(leader: &Leader) -> [Bytes; 2] {
    let mut transaction = Transaction::single("a".into(), Action::Increment(1));
    transaction.conditions.push(Condition { key: "a".into(), test: Test::Absent });
    let options = guarding(leader, vec![0]);
    [leader.transact(9, transaction), prepare(9, "a")]
        .map(|call| Envelope::encode_call(Level::LATEST, &options, &call))
}

/// Ways to set a key and remove it again.
fn pulses(leader: &Leader, key: &'static str) -> [Vec<Bytes>; 3] {
    let op = |action| Op { key: key.into(), action };
    let run = |then| encode_whole(&leader.transact(2, Transaction { then, ..Transaction::default() }));
    [
        vec![encode_whole(&leader.put(1, key)), run(vec![op(Action::Delete)])],
        vec![run(vec![op(Action::Increment(1)), op(Action::Delete)])],
        vec![run(vec![op(Action::Put { value: "v".into(), expiry: Expiry::After(1) })])],
    ]
}

#[test]
fn a_guard_fails_for_applied_and_unapplied_writes_of_its_own_key_only() {
    for (key, expected) in [("a", Some(Refusal::Declined(Decline::Guard))), ("b", None)] {
        for pulse in pulses(&Leader::new(), key) {
            for (call, is_applied) in [(0, false), (0, true), (1, false), (1, true)] {
                let mut leader = Leader::new();
                let call = guarded(&leader)[call].clone();
                pulse.iter().for_each(|command| _ = leader.submit(command.clone()));
                if is_applied {
                    leader.settle();
                }
                leader.alone.now += Duration::from_millis(5);
                let id = leader.submit(call);
                leader.settle();
                assert_eq!(leader.refusal(id), expected, "{pulse:?}, applied: {is_applied}");
            }
        }
    }
}

#[test]
fn a_repeated_guarded_call_does_not_conflict_with_itself() {
    for call in guarded(&Leader::new()) {
        let mut leader = Leader::new();
        for _ in 0..2 {
            let ids = [leader.submit(call.clone()), leader.submit(call.clone())];
            leader.settle();
            assert!(ids.iter().all(|id| leader.is_served(*id)));
        }
    }
}

#[test]
fn a_call_keeps_its_guard_when_it_meets_a_lock() {
    for call in guarded(&Leader::new()) {
        for is_applied in [true, false] {
            let mut leader = Leader::new();
            let id = transaction_id(1);
            leader.inherit(&prepare(1, "a"));
            if is_applied {
                leader.settle();
            }
            let request = leader.submit(call.clone());
            leader.settle();
            let lock = leader.store().locks().lock_of(id, b"a").unwrap();
            let updates = vec![Update { key: "a".into(), lock, change: data::Change::Delete }];
            leader.send(&Call::Finish { id, updates, unchanged: Vec::new() });
            assert_eq!(leader.refusal(request), Some(Refusal::Declined(Decline::Guard)));
        }
    }
}

#[test]
fn a_guard_with_invalid_positions_is_malformed() {
    let mut leader = Leader::new();
    for keys in [vec![2], vec![0, 0], vec![1, 0]] {
        let options = guarding(&leader, keys);
        let id = leader.submit(Envelope::encode_call(Level::LATEST, &options, &prepare(1, "ab")));
        leader.settle();
        assert_eq!(leader.refusal(id), Some(Refusal::Malformed));
    }
}
