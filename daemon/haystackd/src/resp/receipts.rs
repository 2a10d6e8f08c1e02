//! Finds out whether a client that has closed its connection had read all replies.
//!
//! The end of its input does not tell, since it may have crossed a reply. But the client's kernel resets the connection if
//! a closed socket has or gets unread data (RFC 1122, section 4.2.2.13), and otherwise acknowledges this side's close.
//!
//! With `resp_redeliver = "unread"`, the daemon clears a closed connection's unacknowledged deliveries only after that
//! acknowledgement.

use std::collections::BTreeMap;
use std::net::Shutdown;
use std::time::Duration;

use haystack_resp::{ConnectionId, Gateway};
use haystack_wire::Instant;
use mio::net::TcpStream;

/// The delay of this side's close. Libraries shut a socket down just before they close it, and no reset follows if the
/// connection has ended in between.
const CLOSE_DELAY: Duration = Duration::from_millis(200);
/// The pause between two looks at a socket.
const POLL_PAUSE: Duration = Duration::from_millis(20);
/// The replies count as unread if the connection has not ended within this time.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The gateway keeps these connections open, so its limit on connections bounds them.
#[derive(Default)]
pub(super) struct Receipts {
    /// Each socket by the time of the next look, with the end of its wait once this side has closed.
    sockets: BTreeMap<(Instant, ConnectionId), (TcpStream, Option<Instant>)>,
}

impl Receipts {
    /// Takes the bare socket: even the `close_notify` of TLS would be unread data.
    pub(super) fn push(&mut self, now: Instant, id: ConnectionId, socket: TcpStream) {
        self.sockets.insert((now + CLOSE_DELAY, id), (socket, None));
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.sockets.first_key_value().map(|((at, _), _)| *at)
    }

    pub(super) fn handle_timeout(&mut self, now: Instant, gateway: &mut Gateway) {
        while let Some(entry) = self.sockets.first_entry().filter(|entry| entry.key().0 <= now) {
            let ((_, id), (socket, until)) = entry.remove_entry();
            if until.is_none() {
                // This fails only after a reset, which the socket's error shows too.
                let _ = socket.shutdown(Shutdown::Write);
            }
            // A socket has a peer until its connection has ended, cleanly or not.
            let has_ended = socket.peer_addr().is_err();
            let until = until.unwrap_or(now + WAIT_MAX);
            if !has_ended && now < until {
                self.sockets.insert((now + POLL_PAUSE, id), (socket, Some(until)));
                continue;
            }
            if has_ended && matches!(socket.take_error(), Ok(None)) {
                gateway.handle_receipt(id);
            }
            gateway.handle_disconnect(id);
        }
    }
}
