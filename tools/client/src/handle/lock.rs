//! Named locks.

use std::time::Duration;

use haystack_client_core::{Error, Wait};

use super::shared::Owned;
use super::task::State;
use super::{Client, ClientError, Condition, own};
use crate::core::data::{Lease, LeaseState};
use crate::event_loop::{self, seeded_rng};

const DEFAULT_TTL: Duration = Duration::from_secs(15);

/// How [`Client::lock`] acquires and holds a lock. By default it waits without limit, and the time to live is 15 s.
#[derive(Clone, Debug)]
#[must_use]
pub struct LockOptions {
    ttl: Duration,
    wait: Option<Duration>,
    label: String,
}

impl Default for LockOptions {
    fn default() -> Self {
        Self { ttl: DEFAULT_TTL, wait: None, label: format!("pid {}", std::process::id()) }
    }
}

impl LockOptions {
    /// Returns the default options.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets how long the lock outlives a dead or disconnected holder; the minimum is 100 ms. The lock is renewed every
    /// third of this time. Use at least a few seconds if the lock must survive a failover.
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Gives up with [`ClientError::LockTimeout`] after this time. Zero means [`no_wait`](Self::no_wait).
    pub const fn wait(mut self, limit: Duration) -> Self {
        self.wait = Some(limit);
        self
    }

    /// Fails with [`ClientError::LockHeld`] if another client holds the lock.
    pub const fn no_wait(self) -> Self {
        self.wait(Duration::ZERO)
    }

    /// Names the holder; the default is the process ID. The lock's key holds this label, a space and a random suffix.
    pub fn label(mut self, label: impl Into<String>) -> Self {
        self.label = label.into();
        self
    }
}

/// A held lock, which is renewed in the background. Dropping the guard releases the lock without waiting.
///
/// A holder can lose its lock at any moment, for example while its process is paused. Protect writes to the store with
/// [`fence`](Self::fence), and writes to other systems with the [`fencing_token`](Self::fencing_token).
#[derive(Debug)]
#[must_use = "dropping the guard releases the lock"]
pub struct LockGuard {
    task: Owned<Lease>,
    fencing_token: u64,
    fence: Condition,
}

impl LockGuard {
    /// A number that is greater than that of every earlier holder of this lock, unless a forced recovery lost data.
    pub const fn fencing_token(&self) -> u64 {
        self.fencing_token
    }

    /// A condition that holds only while this guard has the lock. A [transaction](super::Txn::when) that includes it
    /// cannot succeed once another client holds the lock. It counts as two conditions toward the transaction's limit.
    pub fn fence(&self) -> Condition {
        self.fence.clone()
    }

    /// Whether the lock is still held. Once false, it stays false.
    pub fn is_held(&self) -> bool {
        self.task.with(|state| matches!(state.machine.state(event_loop::now()), LeaseState::Held { .. }))
    }

    /// The time for which the lock remains exclusive even if no further renewal succeeds. Zero once the lock is lost.
    pub fn remaining(&self) -> Duration {
        self.task.with(|state| {
            let now = event_loop::now();
            match state.machine.state(now) {
                LeaseState::Held { valid_until, .. } => valid_until.saturating_since(now),
                _ => Duration::ZERO,
            }
        })
    }

    /// Completes when the lock is lost. If renewals fail, this happens shortly before the lock expires. If another
    /// client changes or deletes the key, it happens at the next renewal, and the lock stays exclusive until then.
    pub async fn lost(&self) {
        let lost = self.task.until(|state| match state.machine.state(event_loop::now()) {
            LeaseState::Held { .. } => None,
            _ => Some(Ok(())),
        });
        // The wait also ends if the I/O thread stops, since the lock is then no longer renewed.
        drop(lost.await);
    }

    /// Releases the lock and waits until that is done.
    ///
    /// # Errors
    /// [`ClientError::LockLost`] if the lock had been lost. After any other error, the lock expires by itself.
    pub async fn release(self) -> Result<(), ClientError> {
        if !self.is_held() {
            return Err(ClientError::LockLost);
        }
        self.task.with(|state| state.machine.release());
        self.task.schedule();
        let released = self.task.until(|state| match state.machine.state(event_loop::now()) {
            LeaseState::Releasing => Some(Err(state.map_error.clone()?.into())),
            LeaseState::Failed(error) => Some(Err(error.into())),
            _ => Some(Ok(())),
        });
        released.await
    }
}

impl Client {
    /// Acquires the lock `name`, which is a key with a time to live that no cache rule evicts. It needs the rights to read
    /// and to write.
    ///
    /// Waiters get the lock in their order of arrival. Locks are not reentrant. Dropping the future cancels the
    /// wait, and releases the lock if it was just acquired.
    ///
    /// # Errors
    /// [`ClientError::LockHeld`] or [`ClientError::LockTimeout`] if the options limit the wait. Without a limit, the
    /// call keeps waiting during outages, provided that it first reached the cluster within the timeout.
    pub async fn lock(&self, name: impl AsRef<[u8]>, options: LockOptions) -> Result<LockGuard, ClientError> {
        self.lock_with(name, options, |_| {}).await
    }

    /// Like [`lock`](Self::lock), but reports outages during the wait. Calls `on_contact(false)` when the lock's
    /// partition stops answering, and `on_contact(true)` when the partition answers again.
    pub async fn lock_with(
        &self,
        name: impl AsRef<[u8]>,
        options: LockOptions,
        mut on_contact: impl FnMut(bool),
    ) -> Result<LockGuard, ClientError> {
        let name = own(name);
        let owner = Lease::owner(&options.label, u128::from_le_bytes(seeded_rng()?.bytes()));
        let waits = options.wait != Some(Duration::ZERO);
        let lease = Lease::new(name.clone(), owner.clone(), options.ttl, waits)?;
        let deadline =
            options.wait.map(|limit| if waits { event_loop::now() + limit } else { self.task_deadline() });
        let task = Owned::start(&self.shared, lease, self.timeout, deadline);
        // Ends the wait on an error, when the lock is acquired, or when contact with the partition is lost or regained.
        // The result is the key's version (if the lock is held) and whether there is contact.
        let check = |state: &mut State<Lease>, had_contact: bool| {
            let now = event_loop::now();
            let error = match state.machine.state(now) {
                LeaseState::Held { .. } => return Some(Ok((state.machine.version(), true))),
                LeaseState::Taken { owner } => ClientError::LockHeld { owner },
                LeaseState::Failed(error) => error.into(),
                LeaseState::Acquiring if deadline.is_none_or(|deadline| now < deadline) => {
                    let has_contact = state.machine.has_contact();
                    match state.map_error.clone() {
                        Some(error) => error.into(),
                        None => return (has_contact != had_contact).then_some(Ok((None, has_contact))),
                    }
                }
                LeaseState::Acquiring => {
                    match (state.map_error.as_ref().or(state.machine.last_error()), options.wait) {
                        // Do not pass on an error with a ticket: the lease itself resolves an acquisition of unknown
                        // outcome.
                        (Some(error), _) if error.ticket().is_none() => error.clone().into(),
                        (None, Some(waited)) if waits => ClientError::LockTimeout { waited },
                        _ => Error::Timeout(Wait::Daemon).into(),
                    }
                }
                _ => ClientError::LockLost,
            };
            Some(Err(error))
        };
        let mut had_contact = true;
        loop {
            let (version, has_contact) = task.until(|state| check(state, had_contact)).await?;
            if std::mem::replace(&mut had_contact, has_contact) != has_contact {
                on_contact(has_contact);
            }
            if let Some(version) = version {
                let fence = Condition::fence(name, owner, version);
                return Ok(LockGuard { task, fencing_token: version.index.0, fence });
            }
        }
    }
}
