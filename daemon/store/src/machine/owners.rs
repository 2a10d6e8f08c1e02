//! Tells a leader who owns a session or a transaction's ID (daemon/core/src/group/owners.rs).
//!
//! An owner never changes, and an ID is never used twice. Every answer therefore stays true, also that of a deposed leader,
//! except that a session may end.

use haystack_wire::ids::SessionId;
use haystack_wire::message::access::{Ownership, Principal};
use haystack_wire::message::data::TransactionId;
use haystack_wire::message::large::LargeCall;

use super::Store;

impl Store {
    /// Who owns a session. `None` while the entry that opens it may not be applied yet.
    #[inline]
    pub fn session_owner(&self, id: SessionId) -> Option<Ownership> {
        match self.admitter().find_session(id) {
            Ok(session) => Some(session?.owner.map_or(Ownership::Unrecorded, Ownership::Owner)),
            Err(_) => Some(Ownership::Absent),
        }
    }

    /// Who owns the ID of a transaction or a large commit. `None` if this replica cannot tell.
    pub fn transaction_owner(&self, id: TransactionId) -> Option<Ownership> {
        match self.session_owner(id.session)? {
            // Only the primary can tell that a session is absent. If a later group has opened it, this replica may have
            // missed the split that took the primary slot away.
            Ownership::Absent
                if self.keys.rows.owned(id.primary).is_err() || id.session.group > self.group() =>
            {
                None
            }
            Ownership::Absent if self.keys.large_commits().record(id).is_some() => {
                Some(Ownership::Unrecorded)
            }
            ownership => Some(ownership),
        }
    }

    /// Opens and ends the session that records the owner of a user's large commit.
    pub(super) fn keep_owner(&mut self, call: &LargeCall) {
        match *call {
            LargeCall::OpenAs { owner, .. } => {
                self.open(self.keys.rows.current_version().index, Some(owner));
            }
            // A client may have staged parts under the ID of an ordinary session, which must survive once it is in use.
            LargeCall::Forget { id }
                if self
                    .sessions
                    .get(id.session)
                    .is_some_and(|it| matches!(it.owner, Some(Principal::User(_))) && it.is_answered(1)) =>
            {
                self.end(id.session);
            }
            _ => {}
        }
    }
}
