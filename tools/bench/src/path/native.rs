//! Operations of the native client.

use std::net::SocketAddr;

use bytes::Bytes;
use haystack_client::core::{Client, Config, Operation};
use haystack_wire::Instant;
use haystack_wire::rng::Rng;

use super::{Caller, TIMEOUT};

pub(super) struct Native {
    client: Client,
    /// What to put. Without a value, the caller gets.
    value: Option<Bytes>,
}

impl Native {
    pub(super) fn new(nodes: Vec<SocketAddr>, value: Option<Bytes>, rng: Rng) -> Result<Self, String> {
        let client =
            Client::new(Config::new(nodes), Instant::ZERO, rng).map_err(|error| error.to_string())?;
        Ok(Self { client, value })
    }
}

impl Caller for Native {
    fn client(&mut self) -> &mut Client {
        &mut self.client
    }

    fn begin(&mut self, now: Instant, key: &[u8]) -> Result<(), String> {
        let key = Bytes::copy_from_slice(key);
        let operation = match &self.value {
            Some(value) => Operation::put(key, value.clone()),
            None => Operation::get(key),
        };
        self.client.submit(now, operation, now + TIMEOUT).map(drop).map_err(|error| error.to_string())
    }

    fn run(&mut self, now: Instant) -> Result<usize, String> {
        if self.client.poll_timeout().is_some_and(|due| due <= now) {
            self.client.handle_timeout(now);
        }
        let mut done = 0;
        while let Some(completion) = self.client.poll_completion() {
            completion.outcome.map_err(|error| error.to_string())?;
            done += 1;
        }
        Ok(done)
    }
}
