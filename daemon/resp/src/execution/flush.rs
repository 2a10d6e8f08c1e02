//! `FLUSHDB` and `FLUSHALL` with one log entry per partition (docs/internals/partitions.md#flushes).
//!
//! Each request names a partition's first slot, and its answer tells where that partition ended. If it has split
//! meanwhile, the next slot gets a request of its own. Partitions never merge, so no slot is flushed twice.
//!
//! A partition is flushed in [pages](super::scan) instead if a prefix exceeds 256 bytes, or if its store declines the entry
//! (daemon/store/src/keyspace/flush.rs). A [latch] makes the entries and pages of all partitions atomic.
//!
//! Without one, a request waits at its leader until the keys have no locks (daemon/core/src/group/latches/scopes.rs). If it times
//! out behind bulk work it is made again, since giving up would leave that partition's keys.

mod latch;

use std::collections::BTreeMap;

use haystack_client_core::data::{Answer, Request};
use haystack_wire::ids::Slot;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::Decline;

use super::backend::{Failure, UncertainWrite};
use super::bulk_wait::BulkWait;
use super::keyspace::Keyspace;
use super::scopes::IN_FLIGHT_MAX;
use super::task::{Call, Io};
pub(super) use latch::FlushLatch;

/// What the requests of one command have done.
#[derive(Debug, Default)]
pub(crate) struct Flusher {
    flushed: Vec<SlotRange>,
    /// Present if the flush must be atomic.
    pub(super) latch: Option<FlushLatch>,
    /// Whether a partition had to be flushed without that latch.
    pub(super) has_lost_latch: bool,
    /// Whether any request may have taken effect.
    pub(super) has_written: bool,
    /// The requests that may still take effect.
    pub(crate) uncertain: Vec<UncertainWrite>,
}

impl Flusher {
    /// If a slot has been flushed, the last slot that was flushed with it.
    pub(super) fn flushed_through(&self, slot: Slot) -> Option<Slot> {
        self.flushed.iter().find(|it| (it.first..=it.last).contains(&slot)).map(|it| it.last)
    }

    /// Whether the flush has taken more than one entry.
    pub(super) const fn has_several_entries(&self) -> bool {
        self.flushed.len() > 1
    }

    /// Flushes the partitions with these slots. It leaves out those that cannot do that in one entry, or whose leader does
    /// not know the feature level yet.
    pub(super) async fn run(
        &mut self,
        io: &Io,
        keyspace: &Keyspace,
        partitions: Vec<SlotRange>,
    ) -> Result<(), Failure> {
        let latch = self.latch.as_ref().map(|latch| latch.id);
        let declined = self.flush_all(io, keyspace, partitions, latch).await?;
        self.has_lost_latch = !declined.is_empty();
        self.flush_all(io, keyspace, declined, None).await.map(drop)
    }

    /// Returns the slots that remain, if any partition lacks the latch.
    async fn flush_all(
        &mut self,
        io: &Io,
        keyspace: &Keyspace,
        mut waiting: Vec<SlotRange>,
        latch: Option<u64>,
    ) -> Result<Vec<SlotRange>, Failure> {
        let mut is_declined = false;
        let wait = BulkWait::begin(io);
        let mut expected_ends = BTreeMap::new();
        let mut in_flight = 0;
        let mut result = Ok(());
        loop {
            while result.is_ok()
                && in_flight < IN_FLIGHT_MAX
                && let Some(slots) = waiting.pop()
            {
                if let Some(mut flush) = keyspace.flush(slots) {
                    flush.spares_locks = true;
                    io.send(0, Call::Request(Request::Flush(flush, latch)));
                    expected_ends.insert(slots.first, slots.last);
                    in_flight += 1;
                }
            }
            // Even after a failure, every request must end first, or it could overtake the connection's next command.
            if in_flight == 0 {
                let failed = Vec::from_iter(expected_ends.keys().copied());
                let ranges = std::mem::take(&mut expected_ends)
                    .into_iter()
                    .map(|(first, last)| SlotRange { first, last });
                match result {
                    Ok(()) => return Ok(ranges.filter(|_| is_declined).collect()),
                    // The flush's own latch would count as bulk work, and keeps all other work out.
                    Err(failure) if self.latch.is_some() || !wait.excuses(io, &failure, &failed).await => {
                        return Err(failure);
                    }
                    Err(_) => {}
                }
                waiting.extend(ranges);
                result = Ok(());
                continue;
            }
            in_flight -= 1;
            self.latch.iter_mut().for_each(|latch| latch.renew(io));
            match io.receive().await.1 {
                Ok(Answer::Flushed(slots @ SlotRange { first, last })) => {
                    self.has_written = true;
                    self.flushed.push(slots);
                    let end = expected_ends.remove(&first).filter(|end| last < *end);
                    waiting.extend(end.map(|end| SlotRange { first: Slot(last.0 + 1), last: end }));
                }
                Ok(Answer::Unsuited) | Err(Failure::LevelTooLow) => {}
                Err(Failure::Declined(Decline::Guard)) => is_declined = true,
                Err(Failure::Uncertain(write)) => {
                    self.has_written = true;
                    self.uncertain.extend(write);
                    result = Err(Failure::Uncertain(None));
                }
                // An unknown outcome must not be reported as a failure, nor be followed by another request.
                _ if matches!(result, Err(Failure::Uncertain(_))) => {}
                outcome => result = outcome.and(Err(Failure::unexpected())),
            }
        }
    }
}
