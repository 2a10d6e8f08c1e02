//! Follows a key that is replaced while a connection runs.
//!
//! A new key is first tried by a client of its own, and takes effect once a daemon has accepted it. A wrong key, or one that
//! arrives before the cluster knows it, therefore harms no working connection.

use std::fmt;
use std::panic::RefUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use haystack_client_core::Error;
use haystack_wire::Instant;
use haystack_wire::ids::NetworkId;
use haystack_wire::keys::{KeyId, KeyRing, Role};
use haystack_wire::rng::Rng;

use super::socket::Sockets;
use crate::core::{Client, Config};
use crate::send_errors::SendErrors;

/// How often the source is read.
const READ_PERIOD: Duration = Duration::from_millis(500);
/// How often a trial's sockets are served.
const TRIAL_PERIOD: Duration = Duration::from_millis(20);
/// A trial starts over after this long, since the daemons may have moved.
const TRIAL_DURATION: Duration = Duration::from_secs(5);

/// Reads the keys that a connection should use now.
#[derive(Clone)]
pub struct KeySource(Arc<dyn Fn() -> Option<KeyRing> + Send + Sync + RefUnwindSafe>);

impl KeySource {
    /// `read` returns `None` if there is no valid key at the moment. It runs in the event loop, so it must not block.
    pub fn new(read: impl Fn() -> Option<KeyRing> + Send + Sync + RefUnwindSafe + 'static) -> Self {
        Self(Arc::new(read))
    }
}

impl fmt::Debug for KeySource {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("KeySource")
    }
}

/// Keeps a client's keys equal to those of a source.
pub(super) struct KeyFollower {
    source: KeySource,
    network: NetworkId,
    /// A client's rights are fixed, so a key with other rights is ignored.
    role: Role,
    in_use: Option<KeyId>,
    read_at: Instant,
    trial: Option<Trial>,
    rng: Rng,
}

/// A handshake with keys that are not in use yet.
struct Trial {
    keys: KeyRing,
    client: Client,
    sockets: Sockets,
    until: Instant,
}

impl KeyFollower {
    pub(super) fn new(source: KeySource, config: &Config, rng: Rng) -> Self {
        let role = config.keys.client_role();
        let in_use = config.keys.active(role);
        Self { source, network: config.network, role, in_use, read_at: Instant::ZERO, trial: None, rng }
    }

    /// Does what is due, and returns when to call again.
    pub(super) fn turn(&mut self, now: Instant, client: &mut Client) -> Instant {
        if self.read_at <= now {
            self.read_at = now + READ_PERIOD;
            self.read(now, client);
        }
        let Some(trial) = &mut self.trial else { return self.read_at };
        // After a local error, the next reading starts another trial.
        if trial.turn(now).is_err() {
            self.trial = None;
        }
        if let Some(mut trial) = self.trial.take_if(|trial| trial.client.connected().next().is_some()) {
            // The links resume their sessions under the new key, so no operation is lost or repeated.
            if client.set_keys(now, trial.keys.clone()).is_ok() {
                self.in_use = trial.keys.active(self.role);
            }
            trial.client.close(now);
            // If this fails, the daemons time the links out.
            drop(trial.turn(now));
            return now;
        }
        now + TRIAL_PERIOD
    }

    /// Begins a trial if the source has another key, and ends one whose key it no longer has.
    fn read(&mut self, now: Instant, client: &Client) {
        let keys = (self.source.0)();
        let wanted =
            keys.as_ref().and_then(|keys| keys.active(self.role)).filter(|key| Some(*key) != self.in_use);
        self.trial.take_if(|trial| trial.until <= now || trial.keys.active(self.role) != wanted);
        if let Some(keys) = keys.filter(|_| wanted.is_some() && self.trial.is_none()) {
            self.trial = self.begin_trial(now, keys, client).ok();
        }
    }

    fn begin_trial(&mut self, now: Instant, keys: KeyRing, client: &Client) -> Result<Trial, Error> {
        let mut addresses = client.addresses().to_vec();
        addresses
            .extend(client.connected().map(|(_, addr)| addr).filter(|it| !client.addresses().contains(it)));
        let config = Config { keys: keys.clone(), network: self.network, ..Config::new(addresses) };
        let client = Client::new(config, now, self.rng.fork())?;
        Ok(Trial { keys, client, sockets: Sockets::new(SendErrors::default())?, until: now + TRIAL_DURATION })
    }
}

impl Trial {
    fn turn(&mut self, now: Instant) -> Result<(), Error> {
        self.sockets.wait(Duration::ZERO)?;
        self.sockets.receive(&mut self.client, now)?;
        if self.client.poll_timeout().is_some_and(|due| due <= now) {
            self.client.handle_timeout(now);
        }
        self.sockets.flush(&mut self.client, now)
    }
}
