//! The record of who has administered or flushed the cluster (docs/security.md#audit-trail).

use core::net::SocketAddr;

use super::format::{Addr, Amount, Counter, Plain, Text, record};
use super::limits::TEXT_LIMIT;

/// The most actions that a node remembers, all of which fit into one answer.
pub const ACTIONS_LIMIT: usize = 1024;
/// An action's description keeps this many characters.
const DESCRIPTION_CHARS: usize = 240;

/// An administrative or flushing command. It holds no secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Action {
    /// The Redis user, or the rights of a native client's key.
    pub actor: String,
    /// The client's address.
    pub addr: SocketAddr,
    /// What the client did.
    pub description: String,
}

impl Action {
    /// An action whose description, which may quote a client, is short and fits on one line.
    pub fn new(actor: String, addr: SocketAddr, description: &str) -> Self {
        let printable =
            description.chars().map(|c| if c.is_control() { char::REPLACEMENT_CHARACTER } else { c });
        let addr = SocketAddr::new(addr.ip().to_canonical(), addr.port());
        Self { actor, addr, description: printable.take(DESCRIPTION_CHARS).collect() }
    }
}

/// An action as one node remembers it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActionRecord {
    /// A consecutive number that restarts at 1 when the daemon restarts. Events are numbered separately.
    pub number: u64,
    /// The number of the node's latest event at that time.
    pub after_event: u64,
    /// The action's age in milliseconds.
    pub age_ms: u64,
    /// The name of the node that the client was connected to.
    pub via: String,
    /// The action.
    pub action: Action,
}

record!(Action { actor: Text(TEXT_LIMIT), addr: Addr, description: Text(TEXT_LIMIT) });
record!(ActionRecord {
    number: Counter,
    after_event: Counter,
    age_ms: Amount,
    via: Text(TEXT_LIMIT),
    action: Plain
});
