//! Reloads the configuration on SIGHUP, and logs the changed keys that need a restart.

use std::sync::Arc;
use std::sync::mpsc::{self, Receiver};
use std::thread;

use haystack_wire::Instant;
use haystack_wire::message::shared::LocalConfig;
use slog::{error, info, warn};

use super::{EventLoop, Parts};
use crate::config::Resolved;
use crate::error::Failure;
use crate::gate;
use crate::logging;
use crate::resolver::Resolver;
use crate::resp::RedisPort;

/// The state of configuration reloading.
#[derive(Debug, Default)]
pub(super) struct Reload {
    under_way: Option<Receiver<Result<Resolved, Failure>>>,
    /// The outcome of a reload that some Redis threads have yet to apply.
    unconfirmed: Option<Result<Vec<String>, Failure>>,
    /// Whether another reload was requested during this one.
    again: bool,
    /// Whether the latest reload failed, leaving the previous configuration in force.
    pub(super) has_failed: bool,
    /// How many keys of the latest valid configuration need a restart.
    pub(super) pending_keys: usize,
}

impl EventLoop {
    /// Loads the configuration on a thread, since DNS may be slow.
    pub(super) fn begin_reload(&mut self) {
        if self.reload.under_way.is_some() {
            self.reload.again = true;
            return;
        }
        // The end of an earlier reload must not be taken for the end of this one.
        self.reload.unconfirmed = None;
        self.parts.reporter.reloading();
        let (tell, told) = mpsc::sync_channel(1);
        let source = self.parts.source.clone();
        let waker = Arc::clone(&self.waker);
        let read = move || {
            let _ = tell.send(source.load().and_then(Resolved::complete));
            // This fails only if the loop has ended.
            let _ = waker.wake();
        };
        match thread::Builder::new().name("configuration".to_owned()).spawn(read) {
            Ok(_) => self.reload.under_way = Some(told),
            Err(source) => {
                self.end_reload(&Err(Failure::System { what: "start the config reload thread", source }))
            }
        }
    }

    /// Applies the reloaded configuration once it is ready, and reports the end once it is in effect.
    pub(super) fn take_reload(&mut self, now: Instant) {
        if let Some(read) = self.reload.under_way.as_ref().and_then(|told| told.try_recv().ok()) {
            self.reload.under_way = None;
            if core::mem::take(&mut self.reload.again) {
                return self.begin_reload();
            }
            self.reload.unconfirmed = Some(read.and_then(|resolved| self.apply_reload(now, resolved)));
        }
        if self.is_configured()
            && let Some(outcome) = self.reload.unconfirmed.take()
        {
            self.end_reload(&outcome);
        }
    }

    fn end_reload(&mut self, outcome: &Result<Vec<String>, Failure>) {
        self.reload.has_failed = outcome.is_err();
        self.reload.pending_keys = outcome.as_ref().map_or(self.reload.pending_keys, Vec::len);
        let log = &self.parts.log;
        match outcome {
            Ok(later) if later.is_empty() => info!(log, "config reloaded"),
            Ok(later) => warn!(log, "config reloaded; some changes require a restart";
                "keys" => later.join(", ")),
            Err(failure) => error!(log, "config reload failed; keeping previous config";
                "error" => self.parts.source.environment.respell(&failure.to_string())),
        }
        self.parts.reporter.reloaded();
    }

    /// Applies the reloadable settings, and returns the changed keys that need a restart.
    fn apply_reload(&mut self, now: Instant, mut new: Resolved) -> Result<Vec<String>, Failure> {
        let mut later = new.keys_needing_restart(&self.parts.shown);
        let started = &self.parts.names;
        let follows_name = started.may_move() && started.advertise == new.names.advertise;
        later.retain(|key| key != "key_file" && !(key == "advertise" && follows_name));
        // Keep the running `advertise` and `listen` settings, since changing them needs a restart.
        new.names.advertise = started.advertise.clone();
        new.names.listen = started.listen;
        // An initial member that has found its entry keeps it, even if its name does not resolve now.
        new.names.is_routed = started.is_routed && !self.parts.config.is_founder();
        logging::set_levels(&new.levels);
        self.parts.inherits_memory_mode = new.inherits_memory_mode;
        let Parts { node, config, ceilings, redis, log, .. } = &mut self.parts;
        match node.set_keys(now, new.node.keys.clone()) {
            Ok(()) => config.keys = new.node.keys,
            // The node refused the keys: adding the first key to a cluster needs a restart.
            Err(_) => later.push("key_file".to_owned()),
        }
        if gate::needs_restart(node, &new.node.tags) {
            later.push("resp_users".to_owned());
        }
        if new.ceilings.is_below(config.memory.ceiling()) {
            // The old ceiling also stays in force if this process reopens its state directory.
            later.push("memory_ceiling".to_owned());
        } else {
            *ceilings = new.ceilings;
        }
        redis.iter_mut().for_each(|redis| redis.reload(new.resp.clone()));
        config.local =
            LocalConfig { users: redis.as_ref().and_then(RedisPort::file_users), ..new.node.local };
        if config.memory_limit != new.node.memory_limit {
            info!(log, "this host's memory_limit changed with its config or its available memory";
                "limit_bytes" => new.node.memory_limit, "earlier_bytes" => config.memory_limit);
        }
        config.memory_limit = new.node.memory_limit;
        node.set_local(now, config.local.clone(), config.memory_limit);
        // The new settings must be in effect when the end of the reload is reported.
        self.follow_configuration(now);
        self.resolver = Resolver::start(new.names, Arc::clone(&self.waker), now)
            .map_err(Failure::system("start the resolver thread"))?;
        self.set_seeds(now, new.node.founders, new.node.seeds);
        Ok(later)
    }
}
