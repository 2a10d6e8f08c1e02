//! Admission control for the writes of feature level 10: leases, times to live with a [start](Expiry::start) of their own, and
//! changes that say what becomes of unacknowledged deliveries.

use haystack_wire::layout::hash::expiry_of;
use haystack_wire::level::Feature;
use haystack_wire::message::client::{Decline, Refusal};
use haystack_wire::message::data::{Action, Change, Condition, Expiry, Op, Test, Transaction};
use haystack_wire::message::rows::{Base, Edit, Index, Type};

use super::Admitter;
use crate::keyspace::Remotes;
use crate::pending::Pending;

/// Gateways round the start of a time to live up by at most this many microseconds.
const ROUNDING_MAX: u64 = 2000;

/// The earliest start among the times to live of a collection and of its fields.
fn start_of_edit(edit: &Edit) -> Option<u64> {
    let rows = if edit.kind == Type::Hash { &edit.rows[..] } else { &[] };
    let fields =
        rows.iter().filter(|row| row.index == Index::Deadlines).map(|row| expiry_of(row.value.as_deref()));
    fields.chain([edit.expiry]).filter_map(Expiry::start).min()
}

fn start_of_action(action: &Action) -> Option<u64> {
    if let Action::Edit(edit) = action { start_of_edit(edit) } else { action.expiry()?.start() }
}

pub(super) fn needs_level_10(change: &Change) -> bool {
    match change {
        Change::Emptied(_) => true,
        Change::Edit(edit) => edit.base == Base::Deleted || start_of_edit(edit).is_some(),
        _ => change.expiry().and_then(Expiry::start).is_some(),
    }
}

/// Refuses a write that needs level 10 while replicas of the previous release may have to apply it. A gateway sends one only once
/// the level has risen, which this leader will learn soon, so the refusal is one that clients retry.
pub(super) fn check_level(needs_level_10: bool, pending: &Pending) -> Result<(), Refusal> {
    if needs_level_10 && !pending.level.has(Feature::ExactDeadlines) {
        Err(Refusal::Overloaded)
    } else {
        Ok(())
    }
}

impl Admitter<'_> {
    #[inline]
    pub(super) fn check_times(
        &self,
        transaction: &Transaction,
        remotes: &Remotes<'_>,
        pending: &Pending,
    ) -> Result<(), Refusal> {
        let is_lease = |it: &Condition| matches!(it.test, Test::Lease | Test::Lock { .. });
        if !pending.level.has(Feature::Leases) && transaction.conditions.iter().any(is_lease) {
            // After `Malformed`, a client takes its lock without a lease. A restarted leader may just not know the level yet.
            let is_known = pending.level.is_served() && !self.keys.leases().exist();
            return Err(if is_known { Refusal::Malformed } else { Refusal::Overloaded });
        }
        for Op { key, action } in transaction.ops() {
            let start = start_of_action(action);
            let concerns_deliveries = matches!(action, Action::Emptied(_))
                || matches!(action, Action::Edit(edit) if edit.base == Base::Deleted);
            check_level(start.is_some() || concerns_deliveries, pending)?;
            // A deposed leader gave the client this time. If its host was paused, the time precedes the client's command.
            let is_early = |start: u64| start < pending.term_start && !remotes.contains_key(key);
            // If the change of leaders has set the clock back, the time has yet to come, and would lengthen the time to live.
            // Across partitions, differing wall clocks have that effect too, so a repetition would not help.
            let is_ahead = |start: u64| {
                remotes.is_empty() && pending.time.is_some_and(|time| start > time + ROUNDING_MAX)
            };
            if start.is_some_and(|start| is_early(start) || is_ahead(start)) {
                return Err(Refusal::Declined(Decline::Guard));
            }
        }
        Ok(())
    }
}
