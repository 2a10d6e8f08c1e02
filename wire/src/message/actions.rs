//! The record of who has administered or flushed the cluster (docs/security.md#audit-trail).

use core::net::SocketAddr;

use super::format::{Addr, Amount, Counter, Plain, Text, record};
use super::limits::TEXT_LIMIT;

/// The most actions that a node remembers, all of which fit into one answer.
pub const ACTIONS_LIMIT: usize = 1024;
/// An action's description keeps about this many characters.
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
    /// An action whose description is short and fits on one line. Text from a client must be quoted with `{:?}`.
    pub fn new(actor: String, addr: SocketAddr, description: &str) -> Self {
        let addr = SocketAddr::new(addr.ip().to_canonical(), addr.port());
        Self { actor, addr, description: confine(description) }
    }
}

/// Escapes unprintable characters, and the spaces between quotes. A client's text is then a single word, which not even a
/// search that ignores quotes can take for the fields that follow the description.
fn confine(description: &str) -> String {
    let mut text = String::new();
    let mut is_quoted = false;
    let mut is_escaped = false;
    for c in description.chars() {
        if !is_escaped && text.chars().count() >= DESCRIPTION_CHARS {
            break;
        }
        match c {
            ' ' if is_quoted => text.push_str(r"\x20"),
            '"' | '\'' | '\\' => text.push(c),
            _ => text.extend(c.escape_debug()),
        }
        is_quoted ^= c == '"' && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
    }
    // An open quote would swallow the true actor.
    text.extend(is_quoted.then_some('"'));
    text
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
