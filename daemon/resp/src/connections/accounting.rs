//! Accounts for a connection's answered commands: in the statistics, the samples and the slow log.

use bytes::Bytes;
use haystack_wire::message::inspection::SlowCommand;

use super::command_stats::{Begun, Running};
use super::connection::Connection;
use super::session::Session;
use super::shared::Shared;
use super::slow_log::abridge;
use crate::commands::table::{Alone, Kind};
use crate::protocol::words::size_of_words;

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

impl Connection {
    /// Whether commands await [`Self::finish_commands`]. Their time runs until then, so that call must not depend on
    /// anything that the client does next.
    #[inline]
    pub(super) fn has_unaccounted_commands(&self) -> bool {
        self.awaited.is_none() && !self.running.answered().is_empty()
    }

    /// Accounts for the commands that were answered since the last call. They have run together.
    #[inline]
    pub(super) fn finish_commands(&mut self, shared: &mut Shared) {
        if !self.has_unaccounted_commands() {
            return;
        }
        let count = self.running.answered().len();
        let nanos = shared.now.as_nanos().saturating_sub(self.running.since.as_nanos());
        if nanos / 1000 >= shared.pool.slow_log.threshold_us() {
            self.running.log_slow(&self.session, shared, nanos / 1000);
        }
        if !shared.sampler.skips(shared.now, count) {
            self.running.sample(&self.session, shared);
        }
        self.running.finish(&self.command_stats, nanos, self.run.is_empty());
        self.running.since = shared.now;
    }
}

impl Running {
    #[cold]
    fn sample(&self, session: &Session, shared: &mut Shared) {
        let now = shared.now;
        let mut recent = shared.pool.recent.write();
        shared.sampler.choose(now, self.answered(), |Begun { command, words }, weight| {
            recent.add_client(now, session.client.addresses.1, (session.user_name(), &session.name), weight);
            if !words.is_empty() {
                for name in command.keys(words).take(SAMPLED_KEYS_MAX) {
                    recent.add_key(now, &session.database.key(name), weight);
                }
            }
        });
    }

    #[cold]
    fn log_slow(&self, session: &Session, shared: &Shared, micros: u64) {
        // A password is slow to verify by design. A transaction is logged as its commands, as in Redis.
        let is_logged =
            |it: &&Begun| !matches!(it.command.kind, Kind::Exec | Kind::Alone(Alone::Auth | Alone::Hello));
        let mut commands: Vec<&Begun> = self.answered().iter().filter(is_logged).collect();
        let log = &shared.pool.slow_log;
        let mut others = 0;
        if log.threshold_us() > 0 {
            others = commands.len().saturating_sub(1);
            commands = suspects(commands);
        }
        for Begun { command, words } in &commands[commands.len().saturating_sub(log.length())..] {
            let mut words = match (&words[..], &self.large) {
                ([], Some((large, abridged))) if *large == command.index => abridged.clone(),
                ([], _) => vec![Bytes::from(command.name)],
                (words, _) => abridge(words),
            };
            words.extend((others > 0).then(|| format!("... (together with {others} more)").into()));
            log.push(SlowCommand {
                id: shared.unix_ms * IDS_PER_MILLISECOND + shared.pool.id_base % IDS_PER_MILLISECOND,
                unix_s: shared.unix_ms / 1000,
                micros,
                words,
                addr: session.client.addresses.1,
                user: session.user_name().to_owned(),
                name: session.name.clone(),
            });
        }
    }
}
