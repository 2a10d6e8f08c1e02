//! Runs a durable node's disk jobs and final flush, and restarts the node under a new ID or boot.

use std::time::Duration;

use haystack_core::membership::vetting::Evidence;
use haystack_core::storage::{Completion, Exit, ForkDecision, Job, Lane};
use haystack_wire::rng::Rng;
use slog::{info, warn};

use super::log_writes::{LogWrites, Placement};
use super::rejoins::{REJOIN_WINDOW, REJOINS_MAX};
use super::{EventLoop, Phase, start_lanes, start_writer};
use crate::error::Failure;
use crate::local::Lendable;
use crate::resp::RedisPort;
use crate::storage::Lanes;
use crate::{advice, clock, random, storage};

/// How long a stopping daemon waits to flush the write-ahead log. Acknowledged writes are already synced, so flushing
/// only shortens the catch-up after a restart.
const FLUSH_MAX: Duration = Duration::from_secs(1);

impl EventLoop {
    /// Whether the daemon stores its data, even if it has not opened the state directory yet.
    pub(super) fn is_durable(&self) -> bool {
        self.lanes.is_some() || self.parts.node.is_undecided()
    }

    /// Reports finished disk jobs to the node, and returns its new jobs. If `may_wait` is set, it may hold them back so
    /// that more entries join the next log write.
    pub(super) fn poll_disk(&mut self, may_wait: bool) -> Vec<Job> {
        if self.lanes.is_none() {
            return Vec::new();
        }
        while let Some(completion) = self.lanes.as_ref().and_then(Lanes::poll) {
            self.handle_disk(completion);
        }
        let node = &mut self.parts.node;
        if may_wait
            && (self.log_writes.is_gathering() || node.has_log_write())
            && self.log_writes.must_gather(clock::now(), self.inflow.arrivals.received)
        {
            return Vec::new();
        }
        std::iter::from_fn(|| node.poll_disk(clock::now())).collect()
    }

    /// Lets other processes on this core run, since they may be about to send more entries, and then polls.
    pub(super) fn gather(&mut self) -> Result<(), Failure> {
        let before = clock::now();
        std::thread::yield_now();
        let now = clock::now();
        self.poll_events(Duration::ZERO)?;
        self.log_writes.handle_poll(
            now,
            now.saturating_since(before),
            !self.events.is_empty() || self.inflow.is_waiting(),
        );
        Ok(())
    }

    pub(super) fn handle_disk(&mut self, completion: Completion) {
        let now = clock::now();
        if completion.lane() == Lane::Log {
            self.log_writes.finish(now);
            self.is_writing_in_loop = false;
        }
        self.parts.node.handle_disk(now, completion);
    }

    /// Submits all jobs except the log write, which is returned to the caller.
    pub(super) fn start_background_jobs(&mut self, mut jobs: Vec<Job>) -> Option<(Job, Placement)> {
        let log_job = jobs.iter().position(|job| job.lane() == Lane::Log).map(|at| jobs.remove(at));
        self.start_jobs(jobs);
        log_job.map(|job| (job, self.log_writes.begin(clock::now(), self.inflow.arrivals.received)))
    }

    pub(super) fn start_jobs(&self, jobs: impl IntoIterator<Item = Job>) {
        if let Some(lanes) = &self.lanes {
            jobs.into_iter().for_each(|job| lanes.submit(job));
        }
    }

    pub(super) fn flush_disk(&mut self) {
        let limit = clock::now() + FLUSH_MAX;
        loop {
            let jobs = self.poll_disk(false);
            self.start_jobs(jobs);
            let Some(lanes) = &self.lanes else { return };
            let node = &mut self.parts.node;
            if node.is_flushed() || clock::now() >= limit {
                return;
            }
            if let Some(completion) = lanes.wait(limit.saturating_since(clock::now())) {
                node.handle_disk(clock::now(), completion);
            }
        }
    }

    /// Handles the node's exit. A revoked or superseded node is reopened in this process, with the same socket and
    /// directory lock. Returns `None` if the daemon is to stop instead.
    pub(super) fn on_exit(mut self, exit: Exit) -> Result<Option<Self>, Failure> {
        let dir = self.parts.persisted.dir().to_owned();
        let decision = if let Exit::Decided(decision) = exit { Some(decision) } else { None };
        let is_running = self.phase == Phase::Running;
        let is_reload = matches!(exit, Exit::Reload);
        match exit {
            Exit::Copy(evidence @ Evidence::Outdated(_))
                if self.parts.once.rejoin_if_outdated && is_running =>
            {
                warn!(self.parts.log, "the state directory is outdated; rejoining as an empty node"; "evidence" => %evidence);
            }
            Exit::Failed(error) => return Err(Failure::Storage { dir, error }),
            Exit::Stalled(waited) => return Err(Failure::Stalled { dir, waited }),
            Exit::Copy(evidence) => return Err(Failure::Copy { dir, evidence }),
            _ if !is_running => {
                self.parts.redis.into_iter().for_each(RedisPort::join);
                return Ok(None);
            }
            Exit::Decided(ForkDecision::Fork(_)) => {
                info!(
                    self.parts.log,
                    "no member of this node's cluster runs at the configured addresses; forking"
                );
            }
            Exit::Decided(ForkDecision::Stay) => {
                warn!(
                    self.parts.log,
                    "not forking, because this node's cluster is running. To fork it, first stop all its nodes; then set a \
                     new `storage_fork` label, or run `haystackd storage fork` on each"
                );
            }
            Exit::Revoked(reason) => {
                warn!(self.parts.log, "this node has given up its id; reopening the state directory"; "reason" => advice::cause(reason));
            }
            Exit::Reload => {
                warn!(
                    self.parts.log,
                    "a replica that was catching up needs its old data again; reopening the state directory"
                );
            }
            Exit::Superseded => {
                warn!(
                    self.parts.log,
                    "the cluster knows a later start of this node, so its disk was cloned or rolled back; reopening the state \
                     directory"
                );
            }
        }
        // A reload keeps the node's identity, and needs a newly emptied replica each time, so it shows no fault.
        if !is_reload && !self.rejoins.admit(clock::now()) {
            return Err(Failure::Rejoins { dir, count: REJOINS_MAX, within: REJOIN_WINDOW });
        }
        self.ready = false;
        self.log_writes = LogWrites::default();
        self.is_writing_in_loop = false;
        self.parts.reporter.waits("reopening the state directory");

        // Before replaying the log, free the old node's memory and wait for its writes to finish.
        let node = self.parts.node;
        let lanes = self.lanes;
        let writer = self.writer;
        let quiesce = move || {
            drop(node);
            writer.join();
            lanes.into_iter().for_each(Lanes::join);
        };
        let config = self.parts.config.clone();
        let reporter = self.parts.reporter;
        let log = self.parts.log.clone();
        let once = (self.parts.once.clone(), decision);
        let Some(start) = storage::open(
            &dir,
            (&config, self.parts.ceilings),
            once,
            quiesce,
            &mut self.parts.signals,
            reporter,
            &log,
        )?
        else {
            // The Redis threads have gone on serving through other daemons, and owe their clients replies.
            self.parts.redis.into_iter().for_each(RedisPort::join);
            return Ok(None);
        };
        self.now = clock::now();
        self.parts.node =
            Lendable::new(start.into_node(config, self.now, Rng::from_seed(random::bytes()?), log));
        reporter.identity(self.parts.config.advertise, self.parts.node.id());
        self.parts.redis.iter_mut().for_each(RedisPort::handle_new_node);
        self.writer = start_writer(&self.parts, &self.waker)?;
        self.lanes = start_lanes(&self.parts, &self.waker)?;
        self.has_unreported_version = true;
        self.store_shared(self.now);
        Ok(Some(self))
    }
}
