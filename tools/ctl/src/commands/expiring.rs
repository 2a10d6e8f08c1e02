//! Converts a PUT or CAS with a time to live into a transaction, since plain writes cannot set an expiry.

use haystack_client::{Expect, Write};
use haystack_wire::message::data::{Action, Condition, Expiry, Op, Test, Transaction};

/// Builds a transaction that performs `write` and sets the key's time to live. If a CAS does not match, the transaction
/// reads the key instead.
pub(super) fn transaction(write: Write, ttl_ms: u64) -> Transaction {
    let put = |value| Action::Put { value, expiry: Expiry::After(ttl_ms) };
    match write {
        Write::Put { key, value } => Transaction::single(key, put(value)),
        Write::Delete { key } => Transaction::single(key, Action::Delete),
        Write::Cas { key, expect, value } => {
            let test = match expect {
                Expect::Absent => Test::Absent,
                Expect::Value(value) => Test::Value(value),
                Expect::Version(version) => Test::Version(version),
            };
            Transaction {
                conditions: vec![Condition { key: key.clone(), test }],
                then: vec![Op { key: key.clone(), action: put(value) }],
                otherwise: vec![Op { key, action: Action::Get }],
            }
        }
    }
}
