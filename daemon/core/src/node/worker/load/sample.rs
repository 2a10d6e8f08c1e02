//! Reduces requests and weighted observations to the samples of a load report.

use bytes::Bytes;
use haystack_wire::codec::decode_whole;
use haystack_wire::ids::Slot;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::{BorrowedWrite, RequestBody};
use haystack_wire::message::data::{Call, Kind, Wanted};
use haystack_wire::message::envelope::Envelope;
use haystack_wire::message::fetch::Fetch;
use haystack_wire::message::query::Query;
use haystack_wire::message::splitting::SAMPLE_LEN;
use haystack_wire::slot::slot_of;

/// Keeps the keys within `owned`, and returns the range of their slots. `None` if there are no such keys.
pub(super) fn span_of(keys: &mut Vec<Bytes>, owned: SlotRange) -> Option<SlotRange> {
    let mut first = owned.last;
    let mut last = owned.first;
    keys.retain(|key| {
        let slot = slot_of(key);
        let is_owned = (owned.first..=owned.last).contains(&slot);
        if is_owned {
            first = first.min(slot);
            last = last.max(slot);
        }
        is_owned
    });
    (!keys.is_empty()).then_some(SlotRange { first, last })
}

pub(super) fn keys_of(request: &RequestBody) -> Option<Vec<Bytes>> {
    let command = match request {
        RequestBody::Get { key, .. } => return Some(vec![key.clone()]),
        RequestBody::Scan { .. } => return None,
        RequestBody::Command(command) => command,
    };
    let of_wanted = |keys: Vec<Wanted>| keys.into_iter().map(|wanted| wanted.key).collect();
    match Kind::of(command) {
        Kind::Command => Some(vec![command.slice_ref(BorrowedWrite::of(command)?.change.key())]),
        // The commit or read that validates a peek or a latch names all their keys. Counted one by one, a script's reads would
        // pass for independent requests. A forwarded unit is not a `Query`, and also counts only through its commit.
        Kind::Query => match Query::of(command).ok()? {
            Query::Fetch(Fetch { keys, is_peek: false, latch: None, .. }) => Some(of_wanted(keys)),
            _ => None,
        },
        Kind::Call => {
            // A gateway sends a merged pipeline as one transaction in an envelope.
            let call = Envelope::open(command).map_or_else(|| command.clone(), |envelope| envelope.call);
            match decode_whole(&call, "call").ok()? {
                Call::Execute { transaction, .. } | Call::ExecuteFor { transaction, .. } => {
                    Some(transaction.keys().map(|(key, _)| key.clone()).collect())
                }
                Call::Add { write, .. } => Some(vec![write.key]),
                Call::Prepare { keys, .. } => Some(of_wanted(keys)),
                _ => None,
            }
        }
    }
}

/// Picks [`SAMPLE_LEN`] of the weighted items in the order of their slots, so that each pick stands for an equal share
/// of the total weight. A heavy item is picked several times.
pub(super) fn condense<T: Copy>(mut items: Vec<(T, u64)>, slot: impl Fn(T) -> Slot) -> Vec<T> {
    items.sort_by_key(|(item, _)| slot(*item));
    let total: u64 = items.iter().map(|(_, weight)| weight).sum();
    let mut sample = Vec::new();
    let mut passed = 0;
    for (item, weight) in items {
        passed += weight;
        sample.resize(((passed * SAMPLE_LEN as u64 + total / 2) / total.max(1)) as usize, item);
    }
    sample
}

#[cfg(test)]
mod tests {
    use haystack_wire::codec::encode_whole;
    use haystack_wire::ids::{GroupId, LogIndex, SessionId};
    use haystack_wire::level::Level;
    use haystack_wire::message::data::{Action, Transaction};
    use haystack_wire::message::envelope::CommitOptions;

    use super::*;

    #[test]
    fn items_appear_in_a_sample_in_proportion_to_their_weight() {
        let sample = condense(vec![(Slot(9), 300), (Slot(5), 0), (Slot(2), 100)], |slot| slot);
        assert_eq!(sample, [vec![Slot(2); 32], vec![Slot(9); 96]].concat());
    }

    #[test]
    fn read_that_a_commit_will_validate_is_not_sampled() {
        for is_peek in [false, true] {
            let keys = vec![Wanted { key: "key".into(), needs_value: true }];
            let fetch = Query::Fetch(Fetch { is_peek, ..Fetch::of(keys) });
            assert_eq!(keys_of(&RequestBody::Command(encode_whole(&fetch))).is_none(), is_peek);
        }
    }

    #[test]
    fn merged_pipeline_spans_its_keys_within_the_partition() {
        let [mut transaction, second, foreign] =
            ["hello", "bar", "foo"].map(|key| Transaction::single(key.into(), Action::Get));
        transaction.then.extend([second.then, foreign.then].concat());
        let session = SessionId { group: GroupId(1), index: LogIndex(1) };
        let call = Call::Execute { session, seq: 1, ack_below: 1, transaction, remote: Vec::new() };
        let options = CommitOptions { is_merged: true, ..CommitOptions::default() };
        let request = RequestBody::Command(Envelope::encode_call(Level::LATEST, &options, &call));
        let mut keys = keys_of(&request).unwrap();
        let span = span_of(&mut keys, SlotRange { first: Slot(0), last: Slot(8191) });
        assert_eq!(span, Some(SlotRange { first: slot_of(b"hello"), last: slot_of(b"bar") }));
        assert_eq!(keys, ["hello", "bar"]);
    }
}
