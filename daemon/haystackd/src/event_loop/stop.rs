//! Signals, and how a daemon ends.

use std::io;
use std::time::Duration;

use haystack_core::node::{Command, REPAIR_WAIT_MAX};
use haystack_signals::DUPLICATE_WINDOW;
use haystack_wire::Instant;
use signal_hook::consts::SIGHUP;
use slog::{info, warn};

use super::{End, EventLoop, Parts, Phase, STOP_LIMIT};
use crate::report::signal_name;

impl EventLoop {
    pub(super) fn on_signals(&mut self, now: Instant) {
        let signals: Vec<i32> = self.parts.signals.pending().collect();
        for signal in signals {
            if signal != SIGHUP {
                // A duplicate signal must not cut short the leader transfer or the wait for a repair.
                if self.stop_signal_at.is_some_and(|at| now < at + DUPLICATE_WINDOW) {
                    continue;
                }
                self.stop_signal_at = Some(now);
            }
            match signal {
                SIGHUP => self.begin_reload(),
                _ if self.phase == Phase::Running => match self.parts.leave_within {
                    Some(within) => self.begin_leave(now, signal, within),
                    None => self.begin_stop(now, signal),
                },
                _ if matches!(self.phase, Phase::Leaving(..)) => {
                    warn!(self.parts.log, "second stop signal; no longer waiting for the drain");
                    self.begin_stop(now, signal);
                }
                _ if self.phase == Phase::Draining => self.stop_node(now),
                _ if self.parts.node.handle_command(now, Command::Stop).is_ok() => {
                    warn!(self.parts.log, "second stop signal; no longer waiting for a repair");
                }
                _ => {
                    warn!(self.parts.log, "second stop signal; exiting without transferring leadership");
                    self.phase = Phase::Over;
                }
            }
        }
    }

    /// Handles an event on standard input. `haystackd dev` never writes to the pipe, and closes it to stop the daemon.
    pub(super) fn on_parent(&mut self) {
        let Some(parent) = &mut self.parent else { return };
        let mut ignored = [0; 64];
        loop {
            match io::Read::read(parent, &mut ignored) {
                Ok(0) => {
                    self.phase = Phase::Over;
                    self.end = End::ParentGone;
                    return;
                }
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => return,
            }
        }
    }

    pub(super) fn begin_leave(&mut self, now: Instant, signal: i32, within: Duration) {
        info!(self.parts.log, "leaving: draining replicas before stopping"; "signal" => signal_name(signal),
            "within_seconds" => within.as_secs());
        self.parts.reporter.leaving("leaving: draining replicas", within + STOP_LIMIT * 2);
        self.phase = Phase::Leaving(now + within, signal);
        if self.parts.node.handle_command(now, Command::Leave).is_err() {
            self.begin_stop(now, signal);
        }
    }

    pub(super) fn begin_stop(&mut self, now: Instant, signal: i32) {
        let signal = signal_name(signal);
        info!(self.parts.log, "stopping"; "signal" => &signal);
        self.parts.reporter.stopping("stopping: transferring leadership", &signal);
        self.parts.redis.iter_mut().for_each(|redis| redis.stop(now, &mut self.parts.node));
        self.phase = Phase::Draining;
        self.check_stop(now);
    }

    fn stop_node(&mut self, now: Instant) {
        self.phase = Phase::Stopping(now + REPAIR_WAIT_MAX + STOP_LIMIT);
        if self.parts.node.handle_command(now, Command::Stop).is_err() {
            self.phase = Phase::Over;
        }
    }

    pub(super) fn on_awaiting_repair(&self) {
        warn!(self.parts.log, "stopping now would cost a majority; waiting for the repair to finish. \
            A second signal stops at once and may lose data"; "limit_seconds" => REPAIR_WAIT_MAX.as_secs());
        self.parts.reporter.leaving("stopping: waiting for a repair", REPAIR_WAIT_MAX + STOP_LIMIT * 2);
    }

    pub(super) fn check_stop(&mut self, now: Instant) {
        match self.phase {
            Phase::Leaving(limit, signal) if now >= limit => {
                let left = self.parts.node.groups().count();
                warn!(self.parts.log, "drain timed out; stopping anyway, and the cluster will replace the remaining replicas. Raise \
                     `leave_within` to allow more time"; "replicas" => left);
                self.begin_stop(now, signal);
            }
            Phase::Draining => {
                let Parts { redis, node, .. } = &mut self.parts;
                if !redis.as_mut().is_some_and(|redis| redis.delays_stop(now, node)) {
                    self.stop_node(now);
                }
            }
            Phase::Stopping(limit) if now >= limit => {
                warn!(self.parts.log, "graceful shutdown timed out; exiting");
                self.phase = Phase::Over;
            }
            _ => {}
        }
    }

    /// Handles the result of moving the node's replicas away.
    pub(super) fn on_leaves(&mut self, now: Instant, outcome: Result<(), String>) {
        match outcome {
            Ok(()) => info!(self.parts.log, "drain complete"),
            Err(why) => {
                warn!(self.parts.log, "cannot drain; stopping without moving replicas"; "reason" => why)
            }
        }
        if let Phase::Leaving(_, signal) = self.phase {
            self.begin_stop(now, signal);
        }
    }
}
