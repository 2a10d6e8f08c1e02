//! Tracks requests that are forwarded a second time. A node that cannot reach the leader forwards requests through
//! another replica, so every node keeps serving in a partially connected network.

use std::collections::BTreeMap;

use haystack_wire::link::LinkId;
use haystack_wire::message::ForwardToken;

/// The bit that marks the token of a second hop. First-hop tokens are link IDs, which never grow large enough to set
/// it.
const LAST_HOP: u64 = 1 << 63;
/// The maximum number of second hops in flight, enough for a few hundred clients. Beyond it, the oldest is evicted and
/// its client retries.
const OPEN_MAX: usize = 4096;

/// Whether a request with this token may be forwarded once more.
pub(super) const fn is_first_hop(token: ForwardToken) -> bool {
    token.0 & LAST_HOP == 0
}

/// The return paths of second hops.
#[derive(Debug, Default)]
pub(super) struct Relays {
    made: u64,
    open: BTreeMap<u64, (LinkId, ForwardToken)>,
}

impl Relays {
    /// Records the first hop's `link` and `token` as a return path, and returns the token for the second hop.
    pub(super) fn open(&mut self, link: LinkId, token: ForwardToken) -> ForwardToken {
        if self.open.len() == OPEN_MAX {
            self.open.pop_first();
        }
        self.made += 1;
        self.open.insert(self.made, (link, token));
        ForwardToken(self.made | LAST_HOP)
    }

    /// Takes the return path for the reply to a second hop, unless it was evicted.
    pub(super) fn close(&mut self, token: ForwardToken) -> Option<(LinkId, ForwardToken)> {
        self.open.remove(&(token.0 & !LAST_HOP))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn return_path_is_used_once_and_the_oldest_is_evicted() {
        let mut relays = Relays::default();
        let first = relays.open(LinkId(7), ForwardToken(70));
        assert!(is_first_hop(ForwardToken(70)) && !is_first_hop(first));
        let second = relays.open(LinkId(8), ForwardToken(70));
        assert_eq!(relays.close(second), Some((LinkId(8), ForwardToken(70))));
        assert_eq!(relays.close(second), None);
        for number in 0..OPEN_MAX as u64 {
            relays.open(LinkId(number), ForwardToken(number));
        }
        assert_eq!(relays.close(first), None);
        assert_eq!(relays.open.len(), OPEN_MAX);
    }
}
