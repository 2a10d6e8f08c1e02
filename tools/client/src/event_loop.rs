//! Connects the sans-IO client to sockets, a clock and name resolution. Both drivers run this loop.

pub(crate) mod keys;
pub(crate) mod names;
mod socket;

use std::io;
use std::time::Duration;

use haystack_client_core::{Error, Wait};
use haystack_wire::Instant;
use haystack_wire::ids::NodeId;
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::rng::Rng;

use crate::core::{Client, Config};
use crate::platform::monotonic_time;
use crate::send_errors::SendErrors;
use keys::{KeyFollower, KeySource};
use names::Names;
use socket::Sockets;

/// Longest wait for sessions to close: many round trips, but no noticeable delay when a program exits.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);

/// A sans-IO client with its I/O. Dropping it closes the sessions and links.
pub(crate) struct EventLoop {
    pub(crate) client: Client,
    pub(crate) names: Names,
    keys: Option<KeyFollower>,
    sockets: Sockets,
}

impl EventLoop {
    /// Creates the client and its event loop. `id` makes the client's ID from random bytes.
    pub(crate) fn new(
        id: fn([u8; 16]) -> NodeId,
        config: Config,
        names: Names,
        send_errors: SendErrors,
        key_source: Option<KeySource>,
    ) -> Result<Self, Error> {
        let sockets = Sockets::new(send_errors)?;
        let mut rng = seeded_rng()?;
        let keys = key_source.map(|source| KeyFollower::new(source, &config, rng.fork()));
        let mut client = Client::with_id(id, config, now(), rng)?;
        client.allow_large_writes();
        Ok(Self { client, names, keys, sockets })
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.client.connected().next().is_some()
    }

    /// Whether a map has arrived and cluster selection has ended, so that [`map`](Self::map) need not be awaited any
    /// longer.
    pub(crate) fn has_map(&self) -> bool {
        self.client.map().is_some() && !self.client.is_selecting()
    }

    /// The partition map, or why there is none.
    pub(crate) fn map(&self) -> Result<&PartitionMap, Error> {
        if let Some(conflict) = self.client.blocking_conflict() {
            return Err(conflict.clone().into());
        }
        let wait = || if self.is_connected() { Wait::Map } else { self.client.connection_wait(now()) };
        self.client.map().ok_or_else(|| Error::Unreachable(wait()))
    }

    /// Lets other threads interrupt [`turn`](Self::turn). Call it at most once.
    pub(crate) fn waker(&self) -> Result<mio::Waker, Error> {
        self.sockets.waker()
    }

    /// Sends the pending datagrams.
    pub(crate) fn flush(&mut self) -> Result<(), Error> {
        self.sockets.flush(&mut self.client, now())
    }

    /// Sends the pending datagrams, waits for a datagram, a timer or `until`, and handles what is due.
    pub(crate) fn turn(&mut self, until: Instant) -> Result<(), Error> {
        let keys_due = self.keys.as_mut().map(|keys| keys.turn(now(), &mut self.client));
        let until = keys_due.map_or(until, |due| due.min(until));
        self.flush()?;
        let idle_at = now();
        let wake = self.client.poll_wakeup(idle_at).map_or(until, |due| due.min(until));
        self.sockets.wait(wake.saturating_since(idle_at))?;
        let now = now();
        self.sockets.receive(&mut self.client, now)?;
        if self.client.poll_timeout().is_some_and(|due| due <= now) {
            self.client.handle_timeout(now);
        }
        if self.client.is_lost() {
            self.names.look_again(now);
        }
        if let Some((before, after)) = self.names.news() {
            self.client.move_addresses(now, &before, &after);
        }
        Ok(())
    }
}

impl Drop for EventLoop {
    /// Closes the sessions and links, which the daemons would otherwise keep for minutes.
    fn drop(&mut self) {
        let until = now() + CLOSE_TIMEOUT;
        // Two rounds are needed: a transaction's session can be closed only after the first round has unlocked its
        // keys.
        for _ in 0..2 {
            self.client.close_sessions(now(), until);
            while self.client.closing() > 0 && now() < until && self.turn(until).is_ok() {}
        }
        self.client.close(now());
        // If this fails, the daemons time the links out.
        drop(self.flush());
    }
}

/// A random number generator, seeded by the operating system.
pub(crate) fn seeded_rng() -> Result<Rng, Error> {
    let mut seed = [0; 32];
    getrandom::fill(&mut seed)
        .map_err(|error| Error::io("generating random bytes", &io::Error::other(error.to_string())))?;
    Ok(Rng::from_seed(seed))
}

/// The monotonic time. All clients and threads of a process share its origin, so their instants can be compared.
pub(crate) fn now() -> Instant {
    Instant::ZERO + monotonic_time()
}
