//! Receipts of forwarded commands. Session 0 is the executor's, and session 1 the origin's.

use std::assert_matches;

use haystack_wire::message::data::{OpResult, Verdict};
use haystack_wire::message::forward::{Number, RECEIPT_BYTES_MAX, Receipt, reply_in};

use super::*;

fn start() -> Log {
    let mut log = Log::new();
    log.apply(&Command::OpenSession);
    log
}

fn receipt(session: u64, seq: u64, ack_below: u64) -> Receipt {
    Receipt {
        number: Number { session: id(session), seq, ack_below, slot: slot_of(&key(true, 0)) },
        reply: bytes("r"),
    }
}

fn commit(seq: u64, action: Action, receipts: &[Receipt]) -> Call {
    let receipts = receipts.to_vec();
    let transaction = Transaction::single(key(true, 0), action);
    Call::ExecuteFor {
        after: Vec::new(),
        receipts,
        session: id(0),
        seq,
        ack_below: 1,
        transaction,
        remote: Vec::new(),
    }
}

impl Log {
    fn increment_for(&mut self, seq: u64, receipts: &[Receipt]) -> Verdict {
        match self.call(1, &commit(seq, Action::Increment(1), receipts)) {
            Outcome::Executed { decision, .. } => {
                decode_whole::<Decision>(&decision, "decision").unwrap().verdict
            }
            other => panic!("{other:?}"),
        }
    }

    fn resolve(&mut self, session: u64, seq: u64) -> Result<Bytes, Outcome> {
        match self.apply(&Command::Resolve { session: id(session), seq, key: key(true, 0) }) {
            Outcome::Executed { decision, .. } => Ok(reply_in(&decision).unwrap()),
            other => Err(other),
        }
    }
}

#[test]
fn unusable_receipts_are_listed_and_leave_the_keys_and_the_other_numbers_untouched() {
    let mut log = start();
    let good = receipt(1, 10, 3);
    log.increment_for(1, &[receipt(1, 4, 2)]);
    assert_eq!(log.resolve(1, 5), Err(Outcome::NeverApplies));
    let mut foreign = receipt(1, 6, 1);
    foreign.number.slot = Slot(0);
    let receipts = [
        good.clone(),
        good.clone(),
        foreign,
        receipt(9, 1, 1),  // An unknown session.
        receipt(1, 1, 1),  // Below the stored window.
        receipt(1, 2, 1),  // Acknowledged by another receipt.
        receipt(1, 4, 1),  // Used.
        receipt(1, 5, 1),  // Fenced.
        receipt(1, 67, 1), // Beyond the window.
        receipt(1, 7, 99), // Acknowledges itself.
        receipt(0, 2, 1),  // The commit's own number.
        receipt(0, 3, 3),  // Acknowledges the commit.
    ];
    assert_eq!(log.increment_for(2, &receipts), Verdict::Otherwise((1..12).map(OpResult::Number).collect()));
    assert_eq!(log.increment_for(3, &[good]), Verdict::Then(vec![OpResult::Number(2)]));
    assert_eq!(log.resolve(1, 2), Err(Outcome::SessionExpired));
}

#[test]
fn failed_transaction_leaves_its_numbers_unused() {
    let mut log = start();
    log.plain(put(&key(true, 0), "text"));
    assert_matches!(log.increment_for(3, &[receipt(1, 100, 99)]), Verdict::Failed(_));
    assert_eq!(
        [log.resolve(1, 1), log.resolve(1, 100)],
        [Err(Outcome::NeverApplies), Err(Outcome::NeverApplies)]
    );
}

#[test]
fn replies_count_as_memory_and_survive_snapshots_and_splits() {
    let mut log = start();
    let reply = Bytes::from(vec![7; 100_000]);
    let receipts = [Receipt { reply: reply.clone(), ..receipt(1, 500, 499) }, receipt(0, 1, 1)];
    let frozen = log.store.freeze(LogIndex(log.next));
    let before = log.store.bytes();
    assert_eq!(log.increment_for(2, &receipts), log.increment_for(2, &receipts));
    assert!(log.store.bytes() > before + 100_000);
    let copy = |store: &Store, id| restore(store, id, &pull(store, id, &mut Rng::from_u64(1))).unwrap();
    assert_eq!(copy(&log.store, frozen).bytes(), before);

    let mut half = log.store.divide(LogIndex(log.next), receipts[0].number.slot, GroupId(4)).unwrap();
    let frozen = half.freeze(LogIndex(log.next + 1));
    let mut log = Log { store: copy(&half, frozen), next: log.next + 1 };
    assert_eq!([log.resolve(1, 500), log.resolve(0, 1)], [Ok(reply), Ok(bytes("r"))]);
    log.apply(&Command::ExpireSessions { sessions: vec![id(0), id(1)] });
    assert_eq!(log.store.sessions(), 0);
}

#[test]
fn full_store_admits_receipts_that_are_small_or_replace_data() {
    let mut log = start();
    log.plain(put(&key(true, 0), &"v".repeat(5000)));
    log.store.set_limits(Limits { memory: 0, ..Limits::default() });
    let admit = |count, len| {
        let receipt = |seq| Receipt { reply: vec![0; len].into(), ..receipt(1, seq, 1) };
        let call = commit(3, Action::Delete, &(1..=count).map(receipt).collect::<Vec<_>>());
        log.store.admit(&encode_whole(&call), &mut Pending::default())
    };
    assert_matches!(admit(64, 200), Ok(Admitted::Append(admission)) if admission.growth > 64 * 200);
    assert!(admit(1, 5000).is_ok());
    assert_eq!(admit(2, 5000), Err(Refusal::Full));
    assert_eq!(admit(2, RECEIPT_BYTES_MAX), Err(Refusal::TooLarge { limit: RECEIPT_BYTES_MAX as u64 }));
}
