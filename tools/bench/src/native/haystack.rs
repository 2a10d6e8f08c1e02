//! The Rust client's `Connection`, with its default settings apart from a timeout that no measurement reaches.

use haystack_client::{CasOutcome, Connection, Expect};

use super::{Client, Store};
use crate::Fallible;
use crate::client::TIMEOUT;
use crate::fill::Records;
use crate::system::{Daemons, System};

impl Store for Daemons {
    fn name(&self) -> String {
        "Rust client".to_owned()
    }

    fn fill(&mut self, records: Records) -> Fallible<()> {
        self.store(records)
    }

    fn connect(&self, client: usize) -> Fallible<Box<dyn Client>> {
        self.enter(client)?;
        Ok(Box::new(Connection::connect(self.options().timeout(TIMEOUT))?))
    }

    fn leader(&self) -> Fallible<(usize, u32)> {
        let leader = self.by_leadership()?[0];
        Ok((leader, self.pids()[leader]))
    }

    fn restart(&mut self, server: usize) -> Fallible<()> {
        self.kill_and_start(server, false);
        Ok(())
    }

    fn await_recovery(&mut self) -> Fallible<()> {
        System::check(self)?;
        self.ctl(&["rolling-check", "--wait"])?;
        self.await_rest()
    }
}

impl Client for Connection {
    fn put(&mut self, key: &str, value: &[u8]) -> Fallible<()> {
        Ok(Self::put(self, key, value).map(drop)?)
    }

    fn get(&mut self, key: &str) -> Fallible<()> {
        Ok(Self::get(self, key).map(drop)?)
    }

    fn cas(&mut self, key: &str, expected: &[u8], value: &[u8]) -> Fallible<bool> {
        let outcome = Self::cas(self, key, Expect::Value(expected.to_vec().into()), value)?;
        Ok(matches!(outcome, CasOutcome::Written(_)))
    }

    fn put_through_failover(&mut self, key: &str, value: &[u8]) -> Fallible<()> {
        Client::put(self, key, value)
    }
}
