//! The data that a store holds before it is measured: random keys with random values and times to live.

use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use haystack_wire::rng::Rng;
use structopt::StructOpt;

use crate::keys::{VALUE, randomize};
use crate::pipelines::{self, Pipeline};
use crate::process::{now, pause};
use crate::turns;

/// About the bytes that the memory limit counts for a key and its time to live, without the value.
const RECORD_BYTES: u64 = 136;
/// The shortest time to live in seconds, which outlasts every benchmark. The longest is twice as long.
const TTL_MIN: u64 = 86_400;
const CONNECTIONS: usize = 8;
/// The approximate size of each pipeline.
const PIPELINE_BYTES: u64 = 200_000;
/// The number of pipelines in a round. An error repeats its whole round.
const ROUND: u64 = 128;
/// The pause before a round is repeated, and the time for which it may fail.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
const PATIENCE: Duration = Duration::from_secs(120);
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

    /// The line of the daemons' configuration file that sets [`Self::limit_mib`].
    pub(crate) fn settings(self, added: u64) -> String {
        format!("memory_limit = '{}MiB'\n", self.limit_mib(added))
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
    pub(crate) fn store(self, server: SocketAddr, over: &AtomicBool) -> Result<(), String> {
        let depth = Self::of_size(PIPELINE_BYTES, self.value).keys.max(1);
        let mut writer = Writer::new(self.value);
        let start = now();
        let mut reported = start;
        for first in (0..self.keys).step_by((ROUND * depth) as usize) {
            let end = self.keys.min(first + ROUND * depth);
            let mut round = || {
                turns::check(over)?;
                let starts = (first..end).step_by(depth as usize);
                let sent = pipelines::send(server, CONNECTIONS, starts, |from, pipeline| {
                    (from..end.min(from + depth)).for_each(|number| writer.set_expiring(number, pipeline));
                });
                sent.map_err(|error| format!("filling {server}: {error}"))
            };
            let deadline = now() + PATIENCE;
            while let Err(error) = round() {
                if turns::check(over).is_err() || now() > deadline {
                    return Err(error);
                }
                eprintln!("{error}; retrying");
                pause(RETRY_PAUSE);
            }
            if end == self.keys || reported.elapsed() > PROGRESS_PERIOD {
                eprintln!("{server}: stored {end} of {} keys in {:.1?}", self.keys, start.elapsed());
                reported = now();
            }
        }
        Ok(())
    }
}

/// The key with this number. It has 40 bytes, and is the same in every run.
pub(crate) fn key(number: u64) -> String {
    let high = scramble(number);
    format!("session:{high:016x}{:016x}", scramble(high))
}

/// SplitMix64, which maps different numbers to different results.
const fn scramble(number: u64) -> u64 {
    let mut bits = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

/// Encodes SETs of records. Each has a new value, so that the resend guard never sees a pipeline twice.
pub(crate) struct Writer {
    pub(crate) rng: Rng,
    value: Vec<u8>,
}

impl Writer {
    pub(crate) fn new(value: usize) -> Self {
        Self { rng: Rng::from_u64(getrandom::u64().unwrap_or_default()), value: vec![0; value] }
    }

    /// Adds a command whose last argument is a new value.
    pub(crate) fn write(&mut self, words: &[&[u8]], pipeline: &mut Pipeline) {
        randomize(&mut self.value, &mut self.rng);
        pipeline.push(&[words, &[&self.value]].concat());
    }

    pub(crate) fn set_expiring(&mut self, number: u64, pipeline: &mut Pipeline) {
        randomize(&mut self.value, &mut self.rng);
        let ttl = (TTL_MIN + self.rng.below(TTL_MIN)).to_string();
        pipeline.push(&[b"SET", key(number).as_bytes(), &self.value, b"EX", ttl.as_bytes()]);
    }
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
