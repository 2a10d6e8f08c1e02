//! Accounts for answered commands: in the counters, the samples and the slow log.

mod commands;
mod latency;
mod metrics;
mod samples;
mod slow_log;

use std::sync::Arc;

use bytes::Bytes;
use haystack_commands::locked::Locked;
use haystack_commands::protocol::size_of_words;
use haystack_commands::table::{Alone, Kind};
use haystack_wire::Instant;
use haystack_wire::message::inspection::SlowCommand;

use self::commands::Begun;
pub use self::commands::Refused;
pub(super) use self::commands::{CommandStats, Figure, Running};
pub(super) use self::latency::{LATENCY_BUCKETS, latency_bound_us};
pub use self::latency::{Latencies, Latency};
pub use self::metrics::Stats;
pub(super) use self::samples::Recent;
use self::samples::Sampler;
use self::slow_log::abridge;
pub(super) use self::slow_log::{SlowLog, anonymize};
use super::session::Session;
use crate::execution::backend::Backend;
use crate::execution::span::Span;

/// The most keys of one command that are sampled.
const SAMPLED_KEYS_MAX: usize = 16;
/// The most scripts that are logged of commands that ran together.
const LOGGED_SCRIPTS_MAX: usize = 4;
/// The ID of a log entry is its time in milliseconds times this, plus a number that tells the daemons apart.
const IDS_PER_MILLISECOND: u64 = 1000;

/// The time of commands that ran together cannot be divided among them. This names those that are likely to have used
/// it: the different scripts, or else the largest command.
fn suspects(commands: Vec<&Begun>) -> Vec<&Begun> {
    let mut scripts: Vec<&Begun> = Vec::new();
    for it in commands.iter().filter(|it| matches!(it.command.kind, Kind::Eval { .. })) {
        if scripts.len() < LOGGED_SCRIPTS_MAX
            && scripts.iter().all(|known| known.words.get(1) != it.words.get(1))
        {
            scripts.push(it);
        }
    }
    if scripts.is_empty() {
        scripts.extend(commands.into_iter().rev().max_by_key(|it| size_of_words(&it.words)));
    }
    scripts
}

/// The first keys of the transaction or script that a command runs, if it runs one.
fn atomic_keys<'a>(begun: &'a Begun, following: &'a [Begun]) -> Vec<&'a Bytes> {
    match begun.command.kind {
        Kind::Exec => {
            let queued = following.iter().take_while(|it| it.is_queued);
            queued.flat_map(Begun::keys).take(SAMPLED_KEYS_MAX).collect()
        }
        Kind::Eval { .. } if !begun.is_queued => begun.keys().take(SAMPLED_KEYS_MAX).collect(),
        _ => Vec::new(),
    }
}

/// What one gateway counts and samples.
#[derive(Default)]
pub(super) struct Statistics {
    /// The counters that the gateway and its dispatch increment.
    pub(super) own: Stats,
    /// The combined statistics of the pool's other gateways, as last read.
    others: Stats,
    sampler: Sampler,
    recent: Locked<Recent>,
    slow_log: Arc<SlowLog>,
    id_base: u64,
}

impl Statistics {
    pub(super) fn new(recent: Locked<Recent>, slow_log: Arc<SlowLog>, id_base: u64) -> Self {
        Self { recent, slow_log, id_base, ..Self::default() }
    }

    pub(super) const fn set_others(&mut self, others: Stats) {
        self.others = others;
    }

    /// A figure of all threads together.
    pub(super) fn total(&self, figure: impl Fn(&Stats) -> u64) -> u64 {
        figure(&self.own) + figure(&self.others)
    }

    /// How many commands of all threads have failed.
    pub(super) fn failures(&self) -> u64 {
        self.total(|it| it.uncertain + it.unavailable)
    }

    /// Accounts for the answered commands, which have run together.
    #[inline]
    pub(super) fn account(
        &mut self,
        now: Instant,
        unix_ms: u64,
        running: &mut Running,
        session: &Session,
        backend: &Backend,
        is_last: bool,
    ) {
        let nanos = now.as_nanos().saturating_sub(running.since.as_nanos());
        if nanos / 1000 >= self.slow_log.threshold_us() {
            self.log_slow(unix_ms, running, session, nanos / 1000);
        }
        if !self.sampler.skips(now, running.answered().len()) {
            self.sample(now, running, session, backend);
        }
        running.finish(nanos, is_last);
        running.since = now;
    }

    #[cold]
    fn sample(&mut self, now: Instant, running: &Running, session: &Session, backend: &Backend) {
        let database = session.database;
        let mut recent = self.recent.write();
        self.sampler.choose(now, running.answered(), |begun, following, weight| {
            recent.add_client(now, session, weight);
            for name in begun.keys().take(SAMPLED_KEYS_MAX) {
                recent.add_key(now, &database.key(name), weight);
            }
            // A numbered database lies in one partition.
            if let Some(map) = backend.client.map().filter(|_| database.slot().is_none()) {
                let names = atomic_keys(begun, following);
                let mut span = Span::default();
                names.iter().for_each(|name| span.add(map, name));
                if span.switches > 0 {
                    recent.add_cross_partition(now, &names, weight);
                }
            }
        });
    }

    #[cold]
    fn log_slow(&self, unix_ms: u64, running: &Running, session: &Session, micros: u64) {
        // A password is slow to verify by design. A transaction is logged as its commands, as in Redis.
        let is_logged =
            |it: &&Begun| !matches!(it.command.kind, Kind::Exec | Kind::Alone(Alone::Auth | Alone::Hello));
        let mut commands: Vec<&Begun> = running.answered().iter().filter(is_logged).collect();
        let log = &self.slow_log;
        let mut others = 0;
        if log.threshold_us() > 0 {
            others = commands.len().saturating_sub(1);
            commands = suspects(commands);
        }
        for Begun { command, words, .. } in &commands[commands.len().saturating_sub(log.length())..] {
            let mut words = match (&words[..], &running.large) {
                ([], Some((large, abridged))) if *large == command.index => abridged.clone(),
                ([], _) => vec![Bytes::from(command.name)],
                (words, _) => abridge(words),
            };
            words.extend((others > 0).then(|| format!("... (together with {others} more)").into()));
            log.push(SlowCommand {
                id: unix_ms * IDS_PER_MILLISECOND + self.id_base % IDS_PER_MILLISECOND,
                unix_s: unix_ms / 1000,
                micros,
                words,
                addr: session.client.addresses.1,
                user: session.user_name().to_owned(),
                name: session.name.clone(),
            });
        }
    }
}
