//! Tells one thread when others have applied its request (docs/internals/redis.md#confirmations).
//!
//! The request carries an [`Acknowledgement`], and its sender keeps the [`Confirmation`]. Dropping the acknowledgement
//! confirms the request, so a connection or thread that ends cannot leave the sender waiting.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, OnceLock};

/// What has become of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// Nothing was left to do.
    #[default]
    Moot,
    Applied,
    /// It was meant to end a connection's writes, of which one may still apply.
    Uncertain,
}

#[derive(Debug, Default)]
struct State {
    outcome: OnceLock<Outcome>,
    has_arrived: AtomicBool,
}

/// The sender's side of a request.
#[derive(Clone, Debug)]
pub struct Confirmation(Arc<State>);

/// The recipient's side of a request. Each recipient drops its clone once the request is in effect.
#[derive(Clone, Debug)]
pub struct Acknowledgement(Arc<Guard>);

#[derive(Debug)]
struct Guard(Arc<State>);

impl Drop for Guard {
    fn drop(&mut self) {
        self.0.has_arrived.store(true, SeqCst);
    }
}

impl Confirmation {
    /// Both sides of a new request.
    pub fn pair() -> (Self, Acknowledgement) {
        let state = Arc::default();
        (Self(Arc::clone(&state)), Acknowledgement(Arc::new(Guard(state))))
    }

    /// Whether all recipients have handled the request.
    pub fn has_arrived(&self) -> bool {
        self.0.has_arrived.load(SeqCst)
    }

    pub(super) fn outcome(&self) -> Option<Outcome> {
        self.has_arrived().then(|| self.0.outcome.get().copied().unwrap_or_default())
    }
}

impl Acknowledgement {
    /// Sets the outcome, unless there is one already.
    pub(crate) fn report(&self, outcome: Outcome) {
        self.0.0.outcome.get_or_init(|| outcome);
    }
}
