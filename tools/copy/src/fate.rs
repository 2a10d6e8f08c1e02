//! Decides whether a write may be sent again. Every command that resends writes asks [`Fate::of`].
//!
//! A repetition could undo another client's later write, so only [`Fate::Unapplied`] allows one. A write of unknown
//! outcome is resolved first. Callers choose only which errors are worth another attempt, and how many they make.

use haystack_client::{Effect, Error, Refusal, Resolved, Ticket, Usage, Version, Wait};

/// The cluster's answer to a write, or to the request that resolves it.
pub enum Settled<T> {
    /// The write was applied.
    Applied(T),
    /// The write was fenced.
    NeverApplies,
    /// The write's session has expired.
    Expired,
}

impl From<Resolved> for Settled<(Version, Effect)> {
    fn from(resolved: Resolved) -> Self {
        match resolved {
            Resolved::Applied { at, effect } => Self::Applied((at, effect)),
            Resolved::NeverApplies => Self::NeverApplies,
            Resolved::Expired => Self::Expired,
        }
    }
}

/// What is known about a write. An optional ticket is present if the write was being resolved.
pub enum Fate<T> {
    /// The write was applied.
    Applied(T),
    /// The write may still be applied. Resolve it next.
    Unresolved(Ticket),
    /// The write was not applied and never will be, so it may be sent again.
    Unapplied(Option<Ticket>, Error),
    /// The write may have been applied. It cannot be any more, because its session has expired.
    Expired(Ticket, Error),
    /// The write may have been applied, or may still be.
    Unknown(Option<Ticket>, Error),
}

impl<T> Fate<T> {
    /// Interprets the outcome of a write, or of the request that resolves the ticket `resolving`.
    pub fn of(outcome: Result<Settled<T>, Error>, resolving: Option<Ticket>) -> Self {
        match (outcome, resolving) {
            (Ok(Settled::Applied(done)), _) => Self::Applied(done),
            (Ok(Settled::NeverApplies), ticket) => Self::Unapplied(ticket, Error::NeverApplied),
            (Ok(Settled::Expired), Some(ticket)) => Self::Expired(ticket.clone(), Error::Unknown(ticket)),
            (Ok(Settled::Expired), None) => Self::Unknown(None, Error::Protocol("Expired".into())),
            // Even a definite error is about the `Resolve` request, and says nothing about the write.
            (Err(error), ticket @ Some(_)) => Self::Unknown(ticket, error),
            (Err(error), None) => match error {
                Error::Unknown(ticket) => Self::Unresolved(ticket),
                Error::SessionExpired { ref ticket, maybe_applied: true } => {
                    Self::Expired(ticket.clone(), error)
                }
                _ if error.is_definite() => Self::Unapplied(None, error),
                _ => Self::Unknown(None, error),
            },
        }
    }
}

/// Whether the write was fenced or its session ended, so that a new attempt is likely to succeed.
pub(crate) const fn is_lost(error: &Error) -> bool {
    matches!(error, Error::NeverApplied | Error::SessionExpired { .. })
}

/// Whether the write was held back until its deadline by other writes.
pub(crate) const fn is_backpressure(error: &Error) -> bool {
    matches!(error, Error::Refused(Refusal::Overloaded) | Error::Unreachable(Wait::Window(_) | Wait::Link))
}

/// Whether the write exceeds a limit of the cluster.
pub(crate) const fn is_oversized(error: &Error) -> bool {
    matches!(
        error,
        Error::Refused(Refusal::TooLarge { .. })
            | Error::Usage(Usage::KeyTooLong { .. } | Usage::ValueTooLong { .. })
    )
}
