//! What an operator does to the cluster during the soak.

use std::sync::atomic::Ordering;

use haystack_e2e::{Cluster, is_whole, poll};
use haystack_wire::rng::Rng;
use serde_json::Value;

use super::{Run, names};

/// Manual splits stop at this many partitions, so that a long run still copies large ones.
const PARTITIONS_MAX: usize = 16;

pub(super) struct Operator<'a> {
    run: &'a Run,
    pub(super) cluster: &'a mut Cluster,
    /// Each daemon's `memory_limit`.
    limit: u64,
    /// The daemon that holds no data.
    spare: usize,
    rng: Rng,
}

impl<'a> Operator<'a> {
    /// Drains one of several daemons, so that each of the others holds all data.
    pub(super) fn new(run: &'a Run, cluster: &'a mut Cluster, limit: u64, rng: Rng) -> Self {
        let spare = names().len() - 1;
        if spare > 0 {
            cluster.order(&["drain", names()[spare], "--wait"]);
        }
        Self { run, cluster, limit, spare, rng }
    }

    /// Does each task once, in random order.
    pub(super) fn round(&mut self) {
        let mut tasks = vec![Self::back_up, Self::restart_late, Self::move_replicas, Self::split];
        if names().len() == 1 {
            tasks = vec![Self::back_up, Self::split];
        }
        self.rng.shuffle(&mut tasks);
        for task in tasks {
            task(self);
            self.assert_nothing_was_killed();
            self.cluster.poll_json(&["status"], is_whole);
        }
    }

    pub(super) fn assert_nothing_was_killed(&mut self) {
        for (name, host) in names().iter().zip(&self.run.hosts) {
            assert_eq!(host.cgroup.kills(), 0, "the kernel has killed a process of {name}");
            assert!(!self.cluster.has_exited(name), "{name} has exited");
        }
    }

    /// A daemon with data, but not the first, which serves the churn.
    fn choose(&mut self) -> usize {
        let holders: Vec<usize> = (1..names().len()).filter(|daemon| *daemon != self.spare).collect();
        holders[self.rng.below(holders.len() as u64) as usize]
    }

    fn back_up(&mut self) {
        let file = self.cluster.state_dir("backup").display().to_string();
        eprintln!("{}", self.cluster.order(&["backup", &file]).trim_end());
        self.cluster.order(&["backup", "--verify", &file]);
    }

    /// Kills a daemon, and starts it again when so much has changed that it needs a snapshot.
    fn restart_late(&mut self) {
        let daemon = self.choose();
        let name = names()[daemon];
        let is_up = &self.run.hosts[daemon].is_up;
        eprintln!("{name} is away");
        *is_up.write().unwrap() = false;
        self.cluster.kill(name);
        // Each wait has a time limit, so it asks only for progress. A large container needs many minutes in all.
        let written = || self.run.written.load(Ordering::Relaxed);
        let goal = written() + self.limit / 3;
        while written() < goal {
            let step = goal.min(written() + (8 << 20));
            poll("writes", || (written() >= step).then_some(()));
        }
        self.cluster.start_all();
        self.cluster.order(&["rolling-check", "--wait", "--timeout", "120"]);
        *is_up.write().unwrap() = true;
    }

    /// Moves all replicas of one daemon to the spare one.
    fn move_replicas(&mut self) {
        let daemon = self.choose();
        eprintln!("{} replaces {}", names()[self.spare], names()[daemon]);
        self.cluster.order(&["keep", names()[self.spare]]);
        self.cluster.order(&["drain", names()[daemon], "--wait", "--timeout", "300"]);
        self.spare = daemon;
    }

    /// Splits the largest partition.
    fn split(&mut self) {
        let partitions = |answer: &Value| answer["groups"].as_array().cloned().unwrap_or_default();
        let before = partitions(&self.cluster.ask(&["partitions"]));
        if before.len() <= PARTITIONS_MAX {
            let largest =
                before.iter().max_by_key(|group| group["bytes"].as_u64()).unwrap()["group"].to_string();
            eprintln!("partition {largest} splits");
            // The request is refused while an automatic split is running, which serves as well.
            self.cluster.poll_json(&["partitions"], |answer| {
                partitions(answer).len() > before.len()
                    || self.cluster.ctl(&["split", &largest]).status.success()
            });
        }
    }
}
