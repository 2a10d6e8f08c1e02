//! Gives an attempt one instant, so that its duration prolongs no key (docs/internals/partitions.md#time).
//!
//! Each leader tells the [`Moment`] from which it has measured the times to live of a read. The *instant* is the end of the
//! latest such millisecond in the attempt's first round. It follows the arrival of all the attempt's commands, so a time to live
//! that counts from it is never short. All reads are measured from it again, and the commit's deadlines count from it. A time to
//! live that is read and written back thus gives the same deadline.
//!
//! Partitions have separate clocks, which only their dates relate. If two leaders' wall clocks differ, a deadline that moves
//! between them shifts by that much, but by no more than the reads have taken.

use haystack_instrument::mutate;
use haystack_wire::Instant;
use haystack_wire::layout::hash::{deadline_value, expiry_of};
use haystack_wire::message::data::{Action, Expiry, Moment, Op, TTL_MAX_MS};
use haystack_wire::message::rows::{Index, Type};

use super::{Context, Txn};
use crate::execution::snapshot::Seen;

/// An expiry of a write buffer in the form for the log, given the attempt's instant on the clock of the key's partition.
fn anchored(expiry: Expiry, instant: Option<Moment>) -> Expiry {
    let Some(ttl_ms) = expiry.new_ttl_ms() else { return expiry };
    let date = expiry.date();
    let Some(instant) = instant else { return Expiry::of(Some(ttl_ms.max(1)), date) };
    // As in Redis, a key exists throughout the millisecond of its date.
    let until_date = date.zip(instant.date).map(|(date, now)| date.get().saturating_sub(now.get() - 1));
    Expiry::Since { time: instant.time, ttl_ms: until_date.unwrap_or(ttl_ms).min(TTL_MAX_MS), date }
}

impl Txn {
    /// Measures the times to live of a round from the attempt's instant. The first round chooses it.
    pub(super) fn measure(&mut self, now: Instant, round: &mut [Seen]) {
        let date_of = |seen: &Seen| Some(seen.moment?.date?.get());
        if self.inputs.unix_ms.is_none() {
            self.inputs.unix_ms = round.iter().filter_map(date_of).max();
        }
        let elapsed_ms = now.saturating_since(self.attempt.began.unwrap_or(now)).as_millis() as i64 + 1;
        for seen in round {
            let Some(Moment { time, .. }) = seen.moment else { continue };
            let dates = self.inputs.unix_ms.zip(date_of(seen));
            let ahead_ms = dates.map_or(0, |(instant, own)| instant.cast_signed() - own.cast_signed());
            seen.measure_from(
                time.saturating_add_signed((ahead_ms.clamp(-elapsed_ms, elapsed_ms) + 1) * 1000),
            );
        }
    }

    /// Makes the deadlines of these writes count from the attempt's instant.
    pub(super) fn anchor(&self, cx: &Context<'_>, ops: &mut [Op]) {
        for Op { key, action } in ops {
            let instant = || {
                mutate!(cx.backend, TtlCountsFromCommit => return None);
                self.inputs.seen.get(key)?.moment
            };
            let expiry = match action {
                Action::Put { expiry, .. } => expiry,
                Action::Patch(patch) => &mut patch.expiry,
                Action::Edit(edit) => {
                    let rows = edit
                        .rows
                        .iter_mut()
                        .filter(|row| edit.kind == Type::Hash && row.index == Index::Deadlines);
                    for value in rows.map(|row| &mut row.value).filter(|value| value.is_some()) {
                        *value = deadline_value(anchored(expiry_of(value.as_deref()), instant()));
                    }
                    &mut edit.expiry
                }
                _ => continue,
            };
            if expiry.new_ttl_ms().is_some() {
                *expiry = anchored(*expiry, instant());
            }
        }
    }
}
