//! Counts and reports the requests that a limit has refused, since many libraries swallow the error.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::protocol::limit::{Limit, LimitError};

/// A refused request, for the log.
#[derive(Debug)]
pub struct Refused {
    /// The error that the client got.
    pub error: LimitError,
    /// The client's address.
    pub client: SocketAddr,
    /// The command's name, if the request got that far.
    pub command: Option<&'static str>,
}

#[derive(Debug, Default)]
pub(super) struct Refusals {
    pub(super) counts: [u64; Limit::ALL.len()],
    /// For each limit, the latest refusal that the driver has not taken.
    latest: BTreeMap<Limit, Refused>,
}

impl Refusals {
    #[cold]
    pub(super) fn note(&mut self, refused: Refused) {
        self.counts[refused.error.limit as usize] += 1;
        self.latest.insert(refused.error.limit, refused);
    }

    pub(super) fn poll(&mut self) -> Option<Refused> {
        self.latest.pop_first().map(|(_, refused)| refused)
    }
}
