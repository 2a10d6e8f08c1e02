//! Samples the commands, to find the hottest keys, the busiest clients and the transactions across partitions.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::message::inspection::{ClientRate, KeyName, KeyRate};
use haystack_wire::rng::Rng;
use haystack_wire::tally::Tally;

use crate::connections::session::Session;

/// The first commands of each period are all sampled, so that a light load shows too.
const PERIOD: Duration = Duration::from_secs(1);
const COMPLETE_SAMPLES: u64 = 8;
/// After those, the mean distance between two samples starts here, and doubles after each so many samples.
const STRIDE_MIN: u64 = 32;
const SAMPLES_PER_STRIDE: u64 = 128;
/// The longest prefix that stands for an application.
const PREFIX_BYTES_MAX: usize = 32;

/// Chooses the commands that one gateway samples.
#[derive(Debug)]
pub(super) struct Sampler {
    /// The number of commands before the next sample, and the mean number that it stands for.
    gap: usize,
    stride: u64,
    samples: u64,
    period_end: Instant,
    rng: Rng,
}

impl Default for Sampler {
    fn default() -> Self {
        Self { gap: 0, stride: 1, samples: 0, period_end: Instant::ZERO, rng: Rng::from_u64(0) }
    }
}

impl Sampler {
    /// Passes over `count` commands, unless one of them is to be sampled.
    #[inline]
    pub(super) fn skips(&mut self, now: Instant, count: usize) -> bool {
        let skips = count <= self.gap && now < self.period_end;
        if skips {
            self.gap -= count;
        }
        skips
    }

    /// Calls `sample` with each chosen one of these commands, those after it, and the number of commands that it stands for.
    pub(super) fn choose<T>(
        &mut self,
        now: Instant,
        mut commands: &[T],
        mut sample: impl FnMut(&T, &[T], u64),
    ) {
        if self.period_end <= now {
            self.gap = 0;
            self.stride = 1;
            self.samples = 0;
            self.period_end = now + PERIOD;
        }
        while let Some([command, rest @ ..]) = commands.get(self.gap..) {
            sample(command, rest, self.stride);
            self.samples += 1;
            if self.samples >= COMPLETE_SAMPLES {
                self.stride = STRIDE_MIN << (self.samples / SAMPLES_PER_STRIDE);
            }
            // The distance is random, because a fixed one could fall in step with a client's pattern of commands.
            commands = rest;
            self.gap = self.rng.below(2 * self.stride - 1) as usize;
        }
        self.gap -= commands.len();
    }
}

/// The samples of all gateways of a daemon.
#[derive(Debug, Default)]
pub(crate) struct Recent {
    keys: Tally<KeyName>,
    clients: Tally<ClientRate>,
    /// The transactions and scripts across partitions, by key prefix.
    cross_partition: Tally<KeyName>,
}

/// The start of a key that probably names its application: up to the first colon, or before the first digit.
fn application_prefix(name: &[u8]) -> Option<&[u8]> {
    let end = name.iter().take(PREFIX_BYTES_MAX).position(|byte| *byte == b':' || byte.is_ascii_digit())?;
    Some(&name[..end + usize::from(name[end] == b':')])
}

fn key_rates(tally: &mut Tally<KeyName>, now: Instant) -> Vec<KeyRate> {
    tally.rates(now).into_iter().map(|(key, per_minute)| KeyRate { key, per_minute }).collect()
}

impl Recent {
    pub(super) fn add_key(&mut self, now: Instant, key: &[u8], weight: u64) {
        self.keys.add(now, key, weight, || KeyName::of(key));
    }

    /// Adds a transaction or a script whose keys have these names, and lie in several partitions.
    pub(super) fn add_cross_partition(&mut self, now: Instant, names: &[&Bytes], weight: u64) {
        let prefix = names.iter().find_map(|name| application_prefix(name)).unwrap_or_default();
        self.cross_partition.add(now, prefix, weight, || KeyName::of(prefix));
    }

    /// Connections with the same host, user and name count as one client. A pool, or a program that connects for each
    /// request, would otherwise never stand out.
    pub(super) fn add_client(&mut self, now: Instant, session: &Session, weight: u64) {
        let addr = session.client.addresses.1;
        let user = session.user_name();
        let name = &session.name;
        let host = match addr {
            SocketAddr::V4(addr) => addr.ip().to_ipv6_mapped(),
            SocketAddr::V6(addr) => *addr.ip(),
        };
        let identity = [&host.octets(), user.as_bytes(), b" ", name.as_bytes()].concat();
        let label = || ClientRate { addr, native: None, user: user.into(), name: name.into(), per_minute: 0 };
        let client = self.clients.add(now, &identity, weight, label);
        if client.addr != addr {
            client.addr.set_port(0);
        }
    }

    pub(crate) fn keys(&mut self, now: Instant) -> Vec<KeyRate> {
        key_rates(&mut self.keys, now)
    }

    pub(crate) fn cross_partition(&mut self, now: Instant) -> Vec<KeyRate> {
        key_rates(&mut self.cross_partition, now)
    }

    pub(crate) fn clients(&mut self, now: Instant) -> Vec<ClientRate> {
        self.clients
            .rates(now)
            .into_iter()
            .map(|(client, per_minute)| ClientRate { per_minute, ..client })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_before_the_part_that_differs_between_keys() {
        let prefix = |name: &'static str| application_prefix(name.as_bytes()).map(String::from_utf8_lossy);
        assert_eq!(prefix("bull:mail:17").unwrap(), "bull:");
        assert_eq!(prefix("account/17:balance").unwrap(), "account/");
        assert_eq!(prefix("queues"), None);
        assert_eq!(prefix("a-start-of-more-than-thirty-two-bytes:"), None);
    }

    #[test]
    fn few_samples_estimate_the_share_of_each_command() {
        let mut sampler = Sampler::default();
        let mut weights = [0_u64; 3];
        let mut samples = 0;
        for at in 0..250_000 {
            let now = Instant::ZERO + Duration::from_micros(40 * at);
            if !sampler.skips(now, 4) {
                sampler.choose(now, &[0, 1, 1, 2], |command: &usize, _, weight| {
                    weights[*command] += weight;
                    samples += 1;
                });
            }
        }
        assert!(samples < 10_000, "{samples}");
        for (weight, count) in weights.into_iter().zip([250_000, 500_000, 250_000]) {
            assert!(weight.abs_diff(count) < count / 10, "{weights:?}");
        }
    }
}
