//! Admission control for leases, and for times to live with a [start](Expiry::start) of their own.

use haystack_wire::layout::hash::expiry_of;
use haystack_wire::level::Feature;
use haystack_wire::message::client::{Decline, Refusal};
use haystack_wire::message::data::{Action, Change, Condition, Expiry, Op, Test, Transaction};
use haystack_wire::message::rows::{Edit, Index, Type};

use super::Admitter;
use crate::keyspace::Remotes;
use crate::pending::Pending;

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

pub(super) fn start_of_change(change: &Change) -> Option<u64> {
    if let Change::Edit(edit) = change { start_of_edit(edit) } else { change.expiry()?.start() }
}

/// Refuses all starts while replicas of the previous release may have to apply them. A gateway sends one only once the level
/// has risen, which this leader will learn soon, so the refusal is one that clients retry.
pub(super) fn check_starts(mut starts: impl Iterator<Item = u64>, pending: &Pending) -> Result<(), Refusal> {
    let is_allowed = pending.level.has(Feature::ExactDeadlines) || starts.next().is_none();
    if is_allowed { Ok(()) } else { Err(Refusal::Overloaded) }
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
            let Some(start) = start_of_action(action) else { continue };
            check_starts([start].into_iter(), pending)?;
            // A deposed leader gave the client this time. If its host was paused, the time precedes the client's command.
            if start < pending.term_start && !remotes.contains_key(key) {
                return Err(Refusal::Declined(Decline::Guard));
            }
        }
        Ok(())
    }
}
