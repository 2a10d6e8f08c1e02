//! Half-open handshakes: the responder has sent WELCOME and awaits the initiator's first short datagram.
//!
//! The responder keeps one handshake per initiator. Only a HELLO with a higher counter replaces it, so replays cannot
//! disturb it. A responder holds up to 4,096 half-open handshakes and 16,384 links, and ignores further initiators. It
//! reserves another 256 handshakes and 2,048 links for daemons.
//!
//! To avoid mixing two sessions, the responder drops a confirmation if its session with the initiator has changed since the
//! WELCOME. The exception is a simultaneous open: if the loser has already opened a session that is still unconfirmed, it
//! replaces that with the winner's new session.

use std::collections::BTreeMap;

use haystack_base::ids::LinkEnd;
use haystack_base::time::Instant;

use super::path::Agreed;
use crate::datagram::{ConnectionId, LongHeader};
use crate::keys::Role;

/// The responder's state between its WELCOME and the initiator's first short datagram.
#[derive(Debug)]
pub(super) struct HalfOpen {
    pub(super) agreed: Agreed,
    pub(super) remote: LinkEnd,
    pub(super) role: Role,
    pub(super) version: u8,
    pub(super) random_a: [u8; 16],
    /// The `process_random` and `counter` fields of the HELLO's header, used to recognize older HELLOs.
    pub(super) hello_id: ([u8; 16], u64),
    pub(super) random_b: [u8; 16],
    /// The session that the WELCOME named, 0 for none.
    pub(super) offered: u64,
    pub(super) expires: Instant,
}

impl HalfOpen {
    /// Whether this handshake's HELLO is newer than `hello`. If so, `hello` was delayed or replayed.
    pub(super) fn is_after(&self, hello: &LongHeader) -> bool {
        self.hello_id.0 == hello.process_random && self.hello_id.1 > hello.counter
    }
}

/// The table of half-open handshakes. It holds at most one per remote process, so that a concurrent handshake from the
/// same process cannot invalidate the session named in a WELCOME.
#[derive(Debug, Default)]
pub(super) struct HalfOpens {
    by_id: BTreeMap<ConnectionId, HalfOpen>,
    by_end: BTreeMap<(LinkEnd, Role), ConnectionId>,
}

impl HalfOpens {
    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(super) fn get(&self, id: ConnectionId) -> Option<&HalfOpen> {
        self.by_id.get(&id)
    }

    /// The half-open handshake with a process.
    pub(super) fn of(&self, remote: LinkEnd, role: Role) -> Option<(ConnectionId, &HalfOpen)> {
        let id = *self.by_end.get(&(remote, role))?;
        Some((id, self.by_id.get(&id)?))
    }

    /// Inserts a handshake, replacing any earlier one from the same process.
    pub(super) fn insert(&mut self, id: ConnectionId, half: HalfOpen) {
        if let Some(before) = self.by_end.insert((half.remote, half.role), id) {
            self.by_id.remove(&before);
        }
        self.by_id.insert(id, half);
    }

    pub(super) fn remove(&mut self, id: ConnectionId) -> Option<HalfOpen> {
        let half = self.by_id.remove(&id)?;
        self.by_end.remove(&(half.remote, half.role));
        Some(half)
    }

    pub(super) fn retain(&mut self, mut keeps: impl FnMut(&HalfOpen) -> bool) {
        let by_end = &mut self.by_end;
        self.by_id.retain(|_, half| {
            let kept = keeps(half);
            if !kept {
                by_end.remove(&(half.remote, half.role));
            }
            kept
        });
    }

    /// The earliest expiry time.
    pub(super) fn expires(&self) -> Option<Instant> {
        self.by_id.values().map(|half| half.expires).min()
    }
}
