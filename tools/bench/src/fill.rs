//! The data that a store holds before it is measured: random keys with random values and times to live.

use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::time::Duration;

use structopt::StructOpt;

use crate::Fallible;
use crate::client;
use crate::keys::{VALUE, record_key};
use crate::process::{now, repeat};

/// About the bytes that the memory limit counts for a key and its time to live, without the value.
const RECORD_BYTES: u64 = 136;
const CONNECTIONS: usize = 8;
/// The approximate size of each pipeline.
const PIPELINE_BYTES: u64 = 200_000;
/// The number of pipelines in a round. An error repeats its whole round.
const ROUND: u64 = 128;
/// The pause before a round is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How often a long fill prints its progress.
const PROGRESS_PERIOD: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, StructOpt)]
pub(crate) struct Fill {
    /// Percentage of the memory limit to fill with random keys that have a time to live; 0 leaves the store empty
    #[structopt(long = "fill", default_value = "60", parse(try_from_str = percent))]
    percent: u8,
    /// Memory limit of each daemon in MiB
    #[structopt(long, default_value = "256")]
    memory_limit: NonZeroU32,
}

fn percent(text: &str) -> Result<u8, &'static str> {
    text.parse().ok().filter(|percent| *percent <= 90).ok_or("expected 0 to 90")
}

impl Fill {
    pub(crate) fn records(self) -> Records {
        let bytes = (u64::from(self.memory_limit.get()) << 20) * u64::from(self.percent) / 100;
        Records::of_size(bytes, VALUE)
    }

    /// The memory limit in MiB. It exceeds the flag if the `added` bytes of the workloads would not fit otherwise.
    pub(crate) fn limit_mib(self, added: u64) -> u64 {
        (self.records().bytes() + added).div_ceil(1 << 20).max(self.memory_limit.get().into())
    }
}

/// The keys with the numbers below `keys`, each with a value of `value` bytes.
#[derive(Clone, Copy)]
pub(crate) struct Records {
    pub(crate) keys: u64,
    pub(crate) value: usize,
}

impl Records {
    /// As many records as take `bytes` of the memory limit.
    pub(crate) const fn of_size(bytes: u64, value: usize) -> Self {
        Self { keys: bytes / (RECORD_BYTES + value as u64), value }
    }

    /// The bytes that count towards the memory limit.
    pub(crate) const fn bytes(self) -> u64 {
        self.keys * (RECORD_BYTES + self.value as u64)
    }

    /// Writes all records through a Redis port. It repeats writes that fail, as they may during a split.
    pub(crate) fn store(self, server: SocketAddr) -> Fallible<()> {
        let depth = Self::of_size(PIPELINE_BYTES, self.value).keys.max(1);
        let start = now();
        let mut reported = start;
        for first in (0..self.keys).step_by((ROUND * depth) as usize) {
            let end = self.keys.min(first + ROUND * depth);
            repeat(&format!("{server} to accept the records"), RETRY_PAUSE, || {
                let sets = (first..end).map(|number| expiring_set(&record_key(number), self.value));
                let sent = client::send_templates(server, CONNECTIONS, depth as usize, sets);
                Ok(sent.inspect_err(|error| eprintln!("filling {server}: {error}")).is_ok())
            })?;
            if end == self.keys || reported.elapsed() > PROGRESS_PERIOD {
                eprintln!("{server}: stored {end} of {} keys in {:.1?}", self.keys, start.elapsed());
                reported = now();
            }
        }
        Ok(())
    }
}

/// The template of a SET of a record. Its time to live is one to two days, which outlasts every benchmark.
pub(crate) fn expiring_set(key: &str, value: usize) -> String {
    format!("SET {key} <noise:{value}> EX <random:86400..172800>")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_rises_only_if_the_workloads_data_would_not_fit() {
        let fill = Fill::from_iter(["", "--fill", "50", "--memory-limit", "100"]);
        assert_eq!([0, 50 << 20, 70 << 20].map(|added| fill.limit_mib(added)), [100, 100, 120]);
    }
}
