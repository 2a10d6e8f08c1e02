//! Limits reassembly memory. Peers and clients have separate budgets, so clients cannot block peer messages.
//!
//! Incomplete and out-of-order messages from other daemons share 512 MiB, and those from clients another 512 MiB. Under a
//! low memory ceiling, each of the two budgets gets 1/32 of the ceiling, but at least 8 MiB.
//!
//! In the other direction, unacknowledged replies share a budget of 512 MiB, and one client may use half of what remains
//! free. The daemon drops a reply that does not fit, and the client retries. Under a low ceiling, replies get 1/16 of it,
//! but at least 16 MiB.

use haystack_base::time::{Duration, Instant};

use super::LinkId;
use super::endpoint::{Endpoint, Incomplete};
use crate::keys::Role;

/// How long a peer keeps the exclusive right to exceed the budget without making progress.
const PEER_PAUSE: Duration = Duration::from_secs(1);
/// How long a client may exceed the budget: enough for 4 MiB at 7 Mbit/s.
const CLIENT_TURN: Duration = Duration::from_secs(5);

impl Endpoint {
    const fn incomplete(&mut self, role: Role) -> &mut Incomplete {
        &mut self.incomplete[if matches!(role, Role::Peer) { 0 } else { 1 }]
    }

    /// Whether the link must not buffer more now. Disconnects a client that is still over budget at its deadline, since
    /// it could otherwise hold the memory forever.
    pub(super) fn must_wait(&mut self, now: Instant, id: LinkId, role: Role) -> bool {
        let Some((owner, until)) = self.incomplete(role).turn else { return false };
        if owner == id {
            return false;
        }
        // Waiting loses nothing: the link leaves the packet unacknowledged, so the sender retransmits its data.
        if until > now {
            return true;
        }
        self.incomplete(role).turn = None;
        // A peer only loses its turn, because closing its link would break PL1.
        if role != Role::Peer {
            self.close(now, owner);
        }
        false
    }

    /// Records a change in a link's buffered bytes. The link that exceeds the budget becomes the only one that may
    /// buffer more.
    pub(super) fn note_kept(&mut self, now: Instant, id: LinkId, role: Role, before: usize, after: usize) {
        if before == after {
            return;
        }
        let most = self.config.limits.assembly_bytes;
        let all = self.incomplete(role);
        all.kept = all.kept - before + after;
        all.turn = match all.turn {
            _ if all.kept <= most => None,
            Some(turn) if turn.0 != id || role != Role::Peer => Some(turn),
            _ => Some((id, now + if role == Role::Peer { PEER_PAUSE } else { CLIENT_TURN })),
        };
    }

    /// Releases the `kept` bytes of a link that has ended.
    pub(super) fn forget_kept(&mut self, id: LinkId, role: Role, kept: usize) {
        let most = self.config.limits.assembly_bytes;
        let all = self.incomplete(role);
        all.kept -= kept;
        all.turn = all.turn.filter(|(owner, _)| *owner != id && all.kept > most);
    }
}
