//! The workloads of `native`, and the closed loop that measures their rates.

use std::fmt::{self, Display};
use std::ops::Range;
use std::str::FromStr;
use std::thread;
use std::time::{Duration, Instant};

use haystack_wire::rng::Rng;

use super::{Client, Store};
use crate::Fallible;
use crate::hosts::{HOSTS, set_loss};
use crate::keys::{VALUE, randomize, record_key};
use crate::process::{now, pause};

/// How long the clients run before their operations count, so that congestion control has seen the loss.
const WARM_UP: Duration = Duration::from_millis(300);
const LARGE_VALUE: usize = 30_000;
const OPERATIONS: [(&str, Operation); 4] = [
    ("put", Operation::Put),
    ("get", Operation::Get),
    ("cas", Operation::Cas),
    ("put-30k", Operation::LargePut),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    /// Of a random record.
    Put,
    /// Of a random record.
    Get,
    /// Of the client's own key, so that none fails.
    Cas,
    /// Of the client's own key, so that the store does not grow.
    LargePut,
}

#[derive(Debug)]
pub(super) struct Workload {
    name: &'static str,
    operation: Operation,
    loss_percent: u8,
}

impl FromStr for Workload {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (wanted, loss) = text.split_once('@').unwrap_or((text, "0"));
        let found = OPERATIONS.into_iter().find(|(name, _)| *name == wanted);
        let (name, operation) = found.ok_or("expected put, get, cas or put-30k")?;
        let loss_percent =
            loss.parse().ok().filter(|percent| *percent < 100).ok_or("expected a loss of 0 to 99 after @")?;
        Ok(Self { name, operation, loss_percent })
    }
}

impl Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, {} % loss", self.name, self.loss_percent)
    }
}

impl Workload {
    /// Successful operations per second, in a store with `keys` records.
    pub(super) fn rate(
        &self,
        store: &dyn Store,
        clients: usize,
        keys: u64,
        duration: Duration,
    ) -> Fallible<f64> {
        // The leader's zone is the fastest, so clients that do not spread evenly take a turn in each zone.
        let turns = if clients.is_multiple_of(HOSTS.into()) { 1 } else { HOSTS };
        let mut done = 0;
        for first in 0..turns.into() {
            done += self.count(store, first..first + clients, keys, duration / turns.into())?;
        }
        Ok(done as f64 / duration.as_secs_f64())
    }

    /// The operations that the clients with these numbers complete within `duration`.
    fn count(
        &self,
        store: &dyn Store,
        numbers: Range<usize>,
        keys: u64,
        duration: Duration,
    ) -> Fallible<u64> {
        let clients = numbers.clone().map(|number| store.connect(number)).collect::<Fallible<Vec<_>>>()?;
        set_loss(self.loss_percent);
        let start = now() + WARM_UP;
        thread::scope(|scope| {
            let threads = Vec::from_iter(clients.into_iter().zip(numbers).map(|(mut client, number)| {
                scope.spawn(move || self.drive(&mut *client, number, keys, start..start + duration))
            }));
            pause(WARM_UP + duration);
            // Let the last operations end quickly. They do not count.
            set_loss(0);
            threads.into_iter().map(|thread| thread.join().map_err(|_| "a client has panicked")?).sum()
        })
    }

    /// Runs one client until the end of `window`, and counts the operations that succeed within it.
    fn drive(
        &self,
        client: &mut dyn Client,
        number: usize,
        keys: u64,
        window: Range<Instant>,
    ) -> Fallible<u64> {
        let mut rng = Rng::from_u64(getrandom::u64()?);
        let own_key = format!("client:{number}");
        let mut value = vec![0; if self.operation == Operation::LargePut { LARGE_VALUE } else { VALUE }];
        // The value of the client's own key, if it is known.
        let mut known: Option<Vec<u8>> = None;
        let mut done = 0;
        while now() < window.end {
            randomize(&mut value, &mut rng);
            let record = record_key(rng.below(keys.max(1)));
            let outcome = match (self.operation, known.take()) {
                (Operation::Put, _) => client.put(&record, &value).map(|()| true),
                (Operation::Get, _) => client.get(&record).map(|()| true),
                (Operation::Cas, Some(expected)) => client.cas(&own_key, &expected, &value),
                (Operation::Cas, None) | (Operation::LargePut, _) => {
                    client.put(&own_key, &value).map(|()| true)
                }
            };
            match outcome {
                Ok(true) => {
                    done += u64::from(window.contains(&now()));
                    known = (self.operation == Operation::Cas).then(|| value.clone());
                }
                Ok(false) => return Err(format!("{own_key} does not have the value last written").into()),
                // With loss, etcd can time out or change its leader.
                Err(_) if self.loss_percent > 0 => {}
                Err(error) => return Err(error),
            }
        }
        Ok(done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_workload_is_an_operation_and_an_optional_loss() {
        let parse = |text: &str| text.parse().map(|it: Workload| (it.operation, it.loss_percent)).ok();
        assert_eq!(parse("cas"), Some((Operation::Cas, 0)));
        assert_eq!(parse("put-30k@5"), Some((Operation::LargePut, 5)));
        assert_eq!(["set", "put@", "put@100"].map(parse), [None; 3]);
    }
}
