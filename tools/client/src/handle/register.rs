//! Registered keys, for `haystackctl register`.

use std::time::Duration;

use super::blocking::block_on;
use super::shared::Owned;
use super::task::State;
use super::{BlockingClient, own};
use crate::core::data::{Registration, Standing};

/// A key that is kept alive in the background.
#[derive(Debug)]
pub struct Registered(Owned<Registration>);

/// A registration that waits for the partition map has made no request that could fail.
fn standing(state: &State<Registration>) -> Standing {
    match (state.machine.standing(), &state.map_error) {
        (Standing::Withdrawn(_), _) | (_, None) => state.machine.standing().clone(),
        (_, Some(error)) => Standing::Failing(error.clone()),
    }
}

impl Registered {
    /// Starts to register a key, and waits for the end of the first attempt. Only if that `takes_over` does it replace what
    /// the key holds.
    pub fn start(client: &BlockingClient, key: &[u8], value: &[u8], ttl: Duration, takes_over: bool) -> Self {
        let client = client.as_async();
        let mut registration = Registration::new(own(key), own(value), ttl);
        if !takes_over {
            registration.end_takeover();
        }
        let task = Owned::start(&client.shared, registration, client.timeout, None);
        // The wait also ends if the I/O thread stops.
        drop(block_on(task.until(|state| (standing(state) != Standing::Starting).then_some(Ok(())))));
        task.with(|state| state.machine.end_takeover());
        Self(task)
    }

    /// The result of the latest request.
    pub fn standing(&self) -> Standing {
        self.0.with(|state| standing(state))
    }

    /// Deletes the key, unless it holds another client's write. Returns whether that was confirmed.
    pub fn withdraw(self) -> bool {
        self.0.with(|state| state.machine.withdraw());
        self.0.schedule();
        let ended = self.0.until(|state| match state.machine.standing() {
            Standing::Withdrawn(is_confirmed) => Some(Ok(*is_confirmed)),
            _ => state.map_error.is_some().then_some(Ok(false)),
        });
        block_on(ended).unwrap_or(false)
    }
}
