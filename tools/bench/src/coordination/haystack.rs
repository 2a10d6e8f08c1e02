//! The clients of a cluster: the Rust client, and a Redis client with the commands of docs/operations/coordination.md.

use haystack_client::{BlockingClient, LockOptions};
use redis::cmd;

use super::{Client, Service, TTL, Watch};
use crate::Fallible;
use crate::client::TIMEOUT;
use crate::system::{Daemons, System as _};

pub(super) struct Native<'a>(pub(super) &'a Daemons);

impl Service for Native<'_> {
    fn name(&self) -> String {
        "Rust client".to_owned()
    }

    fn connect(&self, client: usize) -> Fallible<Box<dyn Client>> {
        // The client's thread starts in the zone of this one.
        self.0.enter(client)?;
        Ok(Box::new(BlockingClient::connect(self.0.options().timeout(TIMEOUT))?))
    }
}

impl Client for BlockingClient {
    fn put(&mut self, key: &str) -> Fallible<()> {
        Ok(Self::put(self, key, "value").map(drop)?)
    }

    fn watch(self: Box<Self>, prefix: &str) -> Fallible<Watch> {
        let mut watch = self.watch_prefix(prefix)?;
        Ok(Box::new(move || Ok(watch.next().ok_or("the watch has ended")?.map(drop)?)))
    }

    fn pass_lock(&mut self, name: &str) -> Fallible<()> {
        Ok(self.lock(name, LockOptions::new().ttl(TTL))?.release()?)
    }
}

pub(super) struct RedisPort<'a>(pub(super) &'a Daemons);

impl Service for RedisPort<'_> {
    fn name(&self) -> String {
        "Redis port".to_owned()
    }

    fn connect(&self, client: usize) -> Fallible<Box<dyn Client>> {
        let connection = self.0.connect(client)?;
        Ok(Box::new(RedisClient { connection, owner: client.to_string(), cursor: String::new() }))
    }
}

struct RedisClient {
    connection: redis::Connection,
    owner: String,
    cursor: String,
}

/// An event's kind, key and value.
type Event = (String, Option<String>, Option<String>);

impl RedisClient {
    /// Waits for the next events, and returns their kinds.
    fn changes(&mut self, prefix: &str) -> Fallible<Vec<String>> {
        let mut command = cmd("HAYSTACK.CHANGES");
        command.arg(prefix).arg(&self.cursor).arg("BLOCK").arg(0);
        let (cursor, events): (String, Vec<Event>) = command.query(&mut self.connection)?;
        self.cursor = cursor;
        Ok(events.into_iter().map(|(kind, ..)| kind).collect())
    }

    /// Follows a prefix with at most one key from its current state, until that key is absent.
    fn await_absence(&mut self, prefix: &str) -> Fallible<()> {
        self.cursor = "0".to_owned();
        let mut is_synced = false;
        let mut exists = false;
        while !is_synced || exists {
            for kind in self.changes(prefix)? {
                match kind.as_str() {
                    "synced" => is_synced = true,
                    "reset" => return Err("a watch has lost changes".into()),
                    kind => exists = kind == "put",
                }
            }
        }
        Ok(())
    }
}

impl Client for RedisClient {
    fn put(&mut self, key: &str) -> Fallible<()> {
        Ok(cmd("SET").arg(key).arg("value").exec(&mut self.connection)?)
    }

    fn watch(mut self: Box<Self>, prefix: &str) -> Fallible<Watch> {
        self.await_absence(prefix)?;
        let prefix = prefix.to_owned();
        Ok(Box::new(move || match &self.changes(&prefix)?[..] {
            [kind] if kind == "put" => Ok(()),
            kinds => Err(format!("expected one put, but got {kinds:?}").into()),
        }))
    }

    fn pass_lock(&mut self, name: &str) -> Fallible<()> {
        let mut acquire = cmd("SET");
        acquire.arg(name).arg(&self.owner).arg("NX").arg("EX").arg(TTL.as_secs());
        while !acquire.query::<bool>(&mut self.connection)? {
            self.await_absence(name)?;
        }
        // The other locks return a fencing token too.
        cmd("HAYSTACK.TOKEN").arg(name).arg(&self.owner).exec(&mut self.connection)?;
        Ok(cmd("DELIFEQ").arg(name).arg(&self.owner).exec(&mut self.connection)?)
    }
}
