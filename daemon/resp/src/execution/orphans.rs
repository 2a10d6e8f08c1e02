//! Finds the claims of gateways that have died (docs/internals/blocking.md#claims).
//!
//! A gateway's claim lease is the version of the key that holds its claims. It has expired once several consecutive
//! sweeps have found the same version. A sweep that cannot reach a partition restarts the count, since the owner could
//! not have renewed its lease either.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use bytes::Bytes;
use haystack_client_core::data::Answer;
use haystack_wire::Instant;
use haystack_wire::database::CLAIMS_PREFIX;
use haystack_wire::ids::Slot;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::data::Listed;
use haystack_wire::slot::SLOTS;

use super::backend::{Backend, Failure, Owner};
use super::claim_pages::ClaimPage;
use super::returns::Returns;

/// The pause between two sweeps, and the timeout of their requests.
const SWEEP_PERIOD: Duration = Duration::from_secs(2);
/// The number of sweeps that must find the same version. They span at least 10 s.
const EXPIRY_SWEEPS: u32 = 6;

#[derive(Debug, Default)]
pub(crate) struct Orphans {
    /// For the hash of each key and version in the previous sweep, how many consecutive sweeps have found them.
    previous: BTreeMap<u64, u32>,
    current: BTreeMap<u64, u32>,
    in_flight: usize,
    next_sweep: Instant,
}

impl Orphans {
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        (self.in_flight == 0).then_some(self.next_sweep)
    }

    /// Starts a sweep if one is due.
    pub(crate) fn run(&mut self, now: Instant, backend: &mut Backend) {
        if self.poll_timeout().is_none_or(|at| now < at) {
            return;
        }
        self.previous = std::mem::take(&mut self.current);
        self.next_sweep = now + SWEEP_PERIOD;
        let partitions = match backend.client.map() {
            _ if !backend.has_collections => return,
            Some(map) => map.partitions.iter().map(|partition| partition.slots()).collect(),
            // Any request makes the native client fetch the map.
            None => vec![SlotRange { first: Slot(0), last: Slot(SLOTS - 1) }],
        };
        partitions.into_iter().for_each(|slots| self.list(now, backend, slots, None));
    }

    fn list(&mut self, now: Instant, backend: &mut Backend, slots: SlotRange, after: Option<Bytes>) {
        let request = ClaimPage::request(slots, CLAIMS_PREFIX.into(), after);
        backend.submit(now, Owner::Sweep(slots), request, now + SWEEP_PERIOD);
        self.in_flight += 1;
    }

    pub(crate) fn handle_answer(
        &mut self,
        now: Instant,
        backend: &mut Backend,
        returns: &mut Returns,
        slots: SlotRange,
        outcome: Result<Answer, Failure>,
    ) {
        self.in_flight -= 1;
        self.next_sweep = now + SWEEP_PERIOD;
        let Some(ClaimPage { entries, next }) = outcome.ok().and_then(ClaimPage::of) else { return };
        for Listed { key, item } in &entries {
            let mut hasher = DefaultHasher::new();
            (key, item.version.index.0).hash(&mut hasher);
            let sweeps = self.previous.get(&hasher.finish()).map_or(1, |sweeps| sweeps + 1);
            self.current.insert(hasher.finish(), sweeps);
            if sweeps >= EXPIRY_SWEEPS {
                returns.recover(now, key);
            }
        }
        if next.is_some() {
            self.list(now, backend, slots, next);
        }
    }
}

#[cfg(test)]
mod tests {
    use haystack_client_core::{Client, Config};
    use haystack_wire::claims::claim_key;
    use haystack_wire::message::data::{Item, Response, UNCOMMITTED};
    use haystack_wire::rng::Rng;

    use super::*;

    #[test]
    fn claims_behind_a_page_of_expired_keys_are_recovered() {
        let mut now = Instant::ZERO;
        let mut rng = Rng::from_u64(1);
        let client = Client::new(Config::new(vec![([127, 0, 0, 1], 7400).into()]), now, rng.fork()).unwrap();
        let mut backend = Backend::new(client, rng, Default::default(), Default::default());
        let mut orphans = Orphans::default();
        let mut returns = Returns::default();
        let slots = SlotRange { first: Slot(0), last: Slot(SLOTS - 1) };
        let item = Item { value: Bytes::new(), version: UNCOMMITTED, ttl_ms: None, date: None };
        let entries = vec![Listed { key: claim_key(2, b"queue"), item }];
        for _ in 0..EXPIRY_SWEEPS {
            assert_eq!(returns.poll_timeout(), None);
            orphans.run(now, &mut backend);
            let skipped = Response::Skipped(claim_key(1, b"queue"));
            let page = Response::Page { at: UNCOMMITTED.index, entries: entries.clone(), more: false };
            for response in [skipped, page] {
                assert_eq!(orphans.poll_timeout(), None, "the sweep has ended before its last page");
                orphans.handle_answer(now, &mut backend, &mut returns, slots, Ok(Answer::Response(response)));
            }
            now = orphans.poll_timeout().unwrap();
        }
        assert!(returns.poll_timeout().is_some());
    }
}
