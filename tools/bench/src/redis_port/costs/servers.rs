//! The servers whose processor time is compared. Each set starts when it is first measured, and is then kept.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use crate::daemons::Daemons;
use crate::fill::Records;
use crate::hosts::{HOSTS, Hosts};
use crate::keys::VALUE;
use crate::others::{Other, Running};
use crate::process::{family, thread_times};
use crate::redis_port::Options;
use crate::variants::Variant;

/// The processor time of some work, in seconds.
#[derive(Default)]
pub(super) struct Cost {
    pub(super) total: f64,
    pub(super) busiest_thread: f64,
}

/// How a cluster is configured and filled.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Setup {
    pub(super) variant: Variant,
    /// The threads of the Redis port, or `None` for `auto`.
    pub(super) threads: Option<u16>,
    /// The number of records that it holds at first.
    pub(super) keys: u64,
}

/// The servers of one system.
pub(super) struct Servers {
    pids: Vec<u32>,
    ports: Vec<u16>,
}

impl Servers {
    /// The time of each thread, including those of the interpreters.
    fn times(&self) -> BTreeMap<PathBuf, Duration> {
        self.pids.iter().flat_map(|pid| family(*pid)).flat_map(thread_times).flatten().collect()
    }

    /// The mean cost of the work over the ports that clients may use.
    pub(super) fn cost(&self, work: impl Fn(u16) -> Result<(), String>) -> Result<Cost, String> {
        let mut cost = Cost::default();
        for port in &self.ports {
            let before = self.times();
            work(*port)?;
            let used = |(thread, time): (PathBuf, Duration)| {
                let earlier = before.get(&thread).copied().unwrap_or_default();
                time.saturating_sub(earlier).as_secs_f64() / self.ports.len() as f64
            };
            let times: Vec<f64> = self.times().into_iter().map(used).collect();
            cost.total += times.iter().sum::<f64>();
            cost.busiest_thread += times.into_iter().fold(0.0, f64::max);
        }
        Ok(cost)
    }
}

/// The running systems of one storage mode.
pub(super) struct Pool<'a> {
    options: &'a Options,
    over: &'a AtomicBool,
    /// The bytes that the workloads add to a store.
    added: u64,
    redis: Option<Running>,
    clusters: Vec<(Setup, Daemons)>,
}

impl<'a> Pool<'a> {
    pub(super) const fn new(options: &'a Options, added: u64, over: &'a AtomicBool) -> Self {
        Self { options, over, added, redis: None, clusters: Vec::new() }
    }

    /// Redis's name and servers.
    pub(super) fn redis(&mut self, durable: bool) -> Result<(String, Servers), String> {
        let Options { port, variants, fill, .. } = self.options;
        let redis = match &mut self.redis {
            Some(redis) => redis,
            none => {
                let redis = Other::Replicated.start_in(Hosts::Loopback, &variants.dir, *port, durable)?;
                let redis = redis.ok_or("redis-server is not installed")?;
                redis.store(fill.records(), self.over)?;
                none.insert(redis)
            }
        };
        let pids = redis.processes.iter().map(|process| process.0.id()).collect();
        Ok((redis.version.clone(), Servers { pids, ports: vec![*port] }))
    }

    pub(super) fn cluster(&mut self, setup: Setup) -> Result<Servers, String> {
        let known = self.clusters.iter().position(|(known, _)| *known == setup);
        let index = known.unwrap_or(self.clusters.len());
        let port = self.options.port + HOSTS * (1 + index as u16);
        if known.is_none() {
            let Options { variants, fill, .. } = self.options;
            let threads = setup.threads.map(|count| format!("resp_threads = {count}\n")).unwrap_or_default();
            let limit = fill.settings(self.added);
            let settings = format!("{limit}{threads}");
            let daemons =
                Daemons::with_redis_ports(setup.variant, &variants.dir, &settings, port, self.over)?;
            daemons.store(Records { keys: setup.keys, value: VALUE }, self.over)?;
            self.clusters.push((setup, daemons));
        }
        Ok(Servers { pids: self.clusters[index].1.pids(), ports: (port..port + HOSTS).collect() })
    }
}
