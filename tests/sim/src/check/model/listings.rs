//! Checks the listings that [scripts](crate::redis) store, against the keys at the entry that stores them.

use std::collections::BTreeSet;

use bytes::Bytes;
use haystack_wire::database::Database;
use haystack_wire::ids::LogIndex;
use haystack_wire::message::data::{Action, Verdict};

use super::Model;
use crate::check::{Check, ensure};

pub(crate) const LISTED_DATABASE: u8 = 7;
/// The flushes of other clients cover this prefix.
pub(crate) const LISTED_PREFIX: &str = "flushed/listed/";
pub(crate) const WITNESS_PREFIX: &str = "witness/";

impl Model {
    /// Checks the entry that was applied last. A large commit takes effect earlier, and so is not checked.
    pub(crate) fn check_listing(&mut self, index: LogIndex) -> Check {
        let Some((transaction, Verdict::Then(_))) = self.executed.get(&index) else { return Ok(()) };
        let database = Database::new(LISTED_DATABASE).expect("the database exists");
        let stored = |name: &'static str| database.key(&Bytes::from(name));
        for op in transaction.then.iter().filter(|op| Database::split(&op.key).0 == database) {
            let (Action::Put { value, .. }, true) = (&op.action, op.key.starts_with(&stored(WITNESS_PREFIX)))
            else {
                continue;
            };
            let prefix = stored(LISTED_PREFIX);
            let listed: BTreeSet<_> =
                value.split(|byte| *byte == b' ').filter(|name| !name.is_empty()).collect();
            let present = self
                .pairs(Some(&prefix), self.len)
                .map(|(key, _)| key)
                .take_while(|key| key.starts_with(&prefix));
            let present = Vec::from_iter(present);
            ensure!(
                listed == present.iter().map(|key| Database::split(key).1).collect(),
                Linearizable,
                "a script has listed {value:?}, but there are {present:?} when it commits at {index}"
            );
            // The transaction that holds such a lock may have been acknowledged.
            let locked = self.locks.keys().find(|key| key.starts_with(&prefix));
            ensure!(
                locked.is_none(),
                Linearizable,
                "a listing commits at {index} although {locked:?} is locked"
            );
            self.rare.listings_guarded += 1;
        }
        Ok(())
    }
}
