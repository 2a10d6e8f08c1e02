//! Local send errors, kept to explain timeouts.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use crate::platform::send_error_hint;
use haystack_client_core::Error;

/// Records the latest failure of this host to send a datagram, for example because of a firewall rule or a missing
/// route.
///
/// A send error does not fail a call, since the client retries and tries other daemons. But it may explain why a call
/// later ends with [`Error::Unreachable`], [`Error::Timeout`] or [`Error::Unknown`]. Clones share their state.
///
/// ```no_run
/// use haystack_client::{Connection, Options, SendErrors};
///
/// let send_errors = SendErrors::default();
/// if let Err(error) = Connection::connect(Options::new(["store-1.example"]).send_errors(&send_errors)) {
///     eprintln!("{}", send_errors.last().unwrap_or(error));
/// }
/// ```
#[derive(Clone, Debug, Default)]
pub struct SendErrors(Arc<Mutex<Option<Error>>>);

impl SendErrors {
    /// The latest error: an [`Error::Io`] that names the destination and the remedy.
    pub fn last(&self) -> Option<Error> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn record(&self, to: SocketAddr, error: &io::Error) {
        let reason = format!("{error} for {to}; {}", send_error_hint(error));
        let error = Error::Io { doing: "sending a datagram", kind: error.kind(), reason };
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(error);
    }
}
