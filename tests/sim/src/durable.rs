//! Durable daemons: their start, their disk jobs, and the checks on their media.

pub(crate) mod copies;
pub(crate) mod lab;
mod scenario;
pub(crate) mod schedules;
#[cfg(test)]
mod tests;

use haystack_core::config::Config;
use haystack_core::directory::life::Intent;
use haystack_core::mutation::Mutations;
use haystack_core::node::Node;
use haystack_core::storage::{self, DATA, Exit, Lane, Notice};
use haystack_wire::ids::{GroupId, LogIndex, NodeId, ViewId};
use haystack_wire::message::PeerMessage;
use haystack_wire::message::broadcast::BroadcastMessage;
use haystack_wire::message::membership::MemberState;
use haystack_wire::message::view::ViewMessage;
use haystack_wire::rng::Rng;
use haystack_wire::storage::Revocation;

use crate::check::medium::{Claim, Ledger};
use crate::check::{Check, Property, Violation, ensure};
use crate::cluster::{Cluster, Event};
use crate::daemon::Daemon;
use crate::disk::Files;
use crate::scenario::MILLIS;
pub(crate) use scenario::{Storage, add_disks};

/// More modifying calls than most jobs make.
const JOB_CALLS: u64 = 6;

impl Cluster {
    /// Opens a host's state directory. Returns `None` if that fails, and schedules another attempt.
    pub(crate) fn open(&mut self, at: usize, config: Config, rng: Rng) -> Result<Option<Node>, Violation> {
        if self.copies.contains(&at) {
            return Ok(self.open_copy(at, config, rng));
        }
        let (now, who) = (self.queue.now(), config.name.clone());
        let unix_millis = if self.storage().has_clock { now / MILLIS } else { 0 };
        self.aim_at_start(at);
        let dir = &mut self.disks[at];
        let opened =
            storage::open(&mut Files(&mut dir.files), &config, unix_millis, Rng::from_u64(self.dice.u64()));
        let was_cut = dir.files.fuse.take_if(|fuse| *fuse == 0).is_some();
        let opened = match opened {
            Ok(opened) => opened,
            Err(storage::Error::Relocated { .. }) => {
                // It fails only for a fault, and is then repeated.
                let _ = storage::claim(&mut Files(&mut dir.files), storage::Claim::Copy);
                self.coverage.add("storage", "copy_claimed", 1);
                self.start_at(at, now + MILLIS);
                return Ok(None);
            }
            Err(storage::Error::Io { .. }) => {
                if was_cut && self.dice.coin() {
                    dir.files.cut_power();
                }
                self.coverage.add("storage", "start_failed", 1);
                let delay = self.dice.magnitude(MILLIS, 200 * MILLIS);
                self.start_at(at, now + delay);
                return Ok(None);
            }
            Err(storage::Error::Damaged { .. })
                if dir.ledger.as_ref().is_some_and(|ledger| ledger.is_damaged) =>
            {
                // Neither the identity file nor the log says which cluster this is. The message asks the operator to do this.
                self.wipe(at);
                self.coverage.add("storage", "wiped_by_operator", 1);
                self.start_at(at, now + MILLIS);
                return Ok(None);
            }
            Err(error) => {
                return Err(Violation::new(Property::Durable, format!("{who} cannot start: {error}")));
            }
        };
        self.judge_notices(at, opened.node, &opened.notices)?;
        // Such a node waits for a member or an operator, like one that was wiped.
        self.nemesis.wiped |= opened.stored.intent == Intent::Rejoin;
        let (boot, lost) = (opened.boot, opened.stored.lost.clone());
        let retired = opened.stored.metadata().retired.clone();
        let node = Node::durable(config, opened, self.hosts[at].clock.at(now), rng, self.log.clone());
        self.touch(at);
        self.refresh(at)?;
        let gave_up = |group, view| {
            retired.get(&group).and_then(|retired| retired.voted).is_some_and(|voted| voted.view >= view)
                || lost.iter().any(|lost| lost.group == group && lost.view >= view)
        };
        let is_rolled_back = self.rolled_back.contains(&node.id());
        if let Some(ledger) = self.disks[at].ledger.as_mut().filter(|_| !is_rolled_back) {
            ledger.handle_start(&who, &node, boot, gave_up)?;
        }
        Ok(Some(node))
    }

    /// Power cuts alone cost no node its id or a replica.
    fn judge_notices(&mut self, at: usize, node: NodeId, notices: &[Notice]) -> Check {
        let (who, ledger) = (&self.hosts[at].name, &mut self.disks[at].ledger);
        let is_damaged = ledger.as_ref().is_some_and(|ledger| ledger.is_damaged);
        for notice in notices {
            let (name, is_expected) = match notice {
                Notice::IdentityRebuilt(_) => ("identity_rebuilt", is_damaged),
                Notice::Damaged(_) => ("log_damaged", is_damaged),
                Notice::ReplicaLost(..) => ("replica_lost", is_damaged),
                Notice::Revoked(_) => ("revoked", true),
                Notice::Forked(_) => ("forked", false),
                Notice::Quarantined(_) => ("quarantined", true),
            };
            ensure!(is_expected, Durable, "{who} finds {notice:?}, although its disk is sound");
            self.coverage.add("storage", name, 1);
        }
        if ledger.as_ref().is_none_or(|ledger| ledger.node != node)
            && let Some(old) = ledger.replace(Ledger::new(node))
        {
            let has_voted = self
                .record
                .canons
                .all_views()
                .any(|(_, tally)| tally.newest().is_some_and(|view| view.replicas.contains(&old.node)));
            ensure!(
                !has_voted || self.is_lost(old.node),
                Durable,
                "{} has given up the id of a voter",
                self.hosts[at].name
            );
            self.dead.insert(old.node);
        }
        Ok(())
    }

    /// The disk's part of a loop iteration.
    pub(crate) fn drive_disk(&mut self, at: usize, daemon: &mut Daemon) -> Check {
        let local = self.hosts[at].clock.at(self.queue.now());
        for completion in std::mem::take(&mut daemon.completions) {
            daemon.node.handle_disk(local, completion);
        }
        while let Some(job) = daemon.node.poll_disk(local) {
            let lane = job.lane();
            ensure!(
                daemon.jobs[lane as usize].replace(job).is_none(),
                Assertion,
                "two jobs on lane {lane:?}"
            );
            let host = &mut self.hosts[at];
            if lane == Lane::Background && host.stalls_background {
                continue;
            }
            host.suffered.slow_writes += u64::from(host.disk_slowness > 1);
            let takes = self.dice.range(self.scenario.disk.0, self.scenario.disk.1) * host.disk_slowness;
            self.queue
                .push(self.queue.now() + takes, Event::Written { host: at as u16, life: host.life, lane });
            self.aim_at_job(at, lane, takes);
        }
        Ok(())
    }

    /// Checks the replicas after [`Self::drive_disk`] and the events that it caused.
    pub(crate) fn watch_disk(&mut self, at: usize, node: &Node) -> Check {
        let local = self.hosts[at].clock.at(self.queue.now());
        let Some(ledger) = self.disks[at].ledger.as_mut().filter(|_| !self.unjudged) else { return Ok(()) };
        ledger.look(&self.hosts[at].name, local, node, &self.record.canons)?;
        if self.dice.chance(self.storage().replays) {
            for group in node.groups().filter(|group| group.leads()) {
                let decided = group.broadcast().decided();
                if decided > group.broadcast().view_start() {
                    self.majority_holds(at, group.replicas(), (group.id(), group.view()), decided)?;
                }
            }
        }
        Ok(())
    }

    /// A job takes effect.
    pub(crate) fn written(&mut self, at: usize, lane: Lane) -> Check {
        let Some(daemon) = self.hosts[at].daemon_mut() else { return Ok(()) };
        let Some(job) = daemon.jobs[lane as usize].take() else { return Ok(()) };
        daemon.completions.push(job.run(&mut Files(&mut self.disks[at].files)));
        if self.disks[at].files.fuse == Some(0) {
            self.cut_power(&[at]);
        }
        self.schedule_turn(at);
        self.touch(at);
        let is_watched = self.disks[at].ledger.as_ref().is_some_and(Ledger::is_watching);
        if is_watched && lane == Lane::Log || self.dice.chance(self.storage().replays) {
            self.refresh(at)
        } else {
            Ok(())
        }
    }

    /// A durable process ends, in the middle of its jobs. The page cache survives.
    pub(crate) fn end_durable(&mut self, at: usize, daemon: &mut Daemon) {
        let dir = &mut self.disks[at];
        for job in daemon.jobs.iter_mut().filter_map(Option::take) {
            dir.files.fuse = Some(self.dice.below(JOB_CALLS).min(dir.files.fuse.unwrap_or(u64::MAX)));
            job.run(&mut Files(&mut dir.files));
        }
        dir.files.fuse = None;
        let local = self.hosts[at].clock.at(self.queue.now());
        if let Some(ledger) = &mut dir.ledger {
            ledger.handle_exit(local, &daemon.node, !self.scenario.lease.is_zero());
        }
        self.touch(at);
    }

    /// A durable daemon has stopped by itself. One that was drained has left for good.
    pub(crate) fn on_stopped(&mut self, node: &Node) {
        if node.id().is_durable() && node.members().next().is_some_and(|me| me.state == MemberState::Left) {
            self.released.insert(node.id());
        }
    }

    pub(crate) fn on_exit(&mut self, who: &str, node: NodeId, exit: &Exit) -> Check {
        let has_image = self.rolled_back.contains(&node);
        let (name, is_expected) = match exit {
            Exit::Failed(_) => ("exit_failed", true),
            Exit::Stalled(_) => ("exit_stalled", true),
            Exit::Revoked(Revocation::Removed) => ("exit_removed", self.is_lost(node) || self.unjudged),
            Exit::Revoked(_) => ("exit_rolled_back", has_image),
            Exit::Copy(_) => ("exit_copy", false),
            Exit::Superseded => ("exit_superseded", has_image),
        };
        ensure!(is_expected, Durable, "{who} exits without a reason: {exit:?}");
        self.coverage.add("storage", name, 1);
        Ok(())
    }

    /// Checks a message against the media. A replay is costly, so acknowledgements within a round are sampled; the next
    /// replay still has to back them all.
    pub(crate) fn on_sent(&mut self, at: usize, node: &Node, message: &PeerMessage) -> Check {
        match message {
            PeerMessage::Broadcast { group, view, message } => {
                let Some(claim) = Claim::of(*view, message) else { return Ok(()) };
                let who = self.hosts[at].name.clone();
                ensure!(
                    !self.rolled_back.contains(&node.id())
                        || matches!(message, BroadcastMessage::Prepare { .. }),
                    Durable,
                    "{who} votes although its disk was rolled back"
                );
                let votes = node.groups().any(|own| (own.id(), own.view()) == (*group, *view) && own.votes());
                let is_news =
                    self.disks[at].ledger.as_mut().is_some_and(|ledger| ledger.is_news(*group, claim, votes));
                if is_news || self.dice.chance(self.storage().replays) {
                    let is_backed = self.is_on_medium(at, |ledger| ledger.backs(*group, claim))?;
                    ensure!(
                        is_backed,
                        Durable,
                        "{who} sends {message:?} in group {group}, which its medium does not back"
                    );
                }
                Ok(())
            }
            PeerMessage::View(ViewMessage::Begun { start, leader: Some(_) }) if start.view > ViewId(0) => {
                self.majority_holds(at, &start.replicas, (start.group, ViewId(start.view.0 - 1)), start.start)
            }
            _ => Ok(()),
        }
    }

    /// Host `at` relies on a majority of `voters` having the entries below `len`. Lost and memory nodes count.
    fn majority_holds(
        &mut self,
        at: usize,
        voters: &[NodeId],
        (group, view): (GroupId, ViewId),
        len: LogIndex,
    ) -> Check {
        let mut holders = 0;
        for voter in voters {
            let is_home =
                |host: &usize| self.disks[*host].ledger.as_ref().is_some_and(|ledger| ledger.node == *voter);
            holders += usize::from(match self.daemons().find(is_home) {
                Some(host) => self.is_on_medium(host, |ledger| ledger.holds(group, view, len))?,
                None => true,
            });
            if 2 * holders > voters.len() {
                return Ok(());
            }
        }
        let who = &self.hosts[at].name;
        let what = format!(
            "{who} relies on {len} entries of group {group}, which {holders} of {} media hold",
            voters.len()
        );
        Err(Violation::new(Property::Durable, what))
    }

    fn is_on_medium(&mut self, at: usize, test: impl Fn(&Ledger) -> bool) -> Result<bool, Violation> {
        if self.disks[at].ledger.as_ref().is_some_and(|ledger| !test(ledger)) {
            self.refresh(at)?;
        }
        Ok(self.disks[at].ledger.as_ref().is_none_or(test))
    }

    pub(crate) fn touch(&mut self, at: usize) {
        self.disks[at].ledger.iter_mut().for_each(|ledger| ledger.is_stale = true);
    }

    fn refresh(&mut self, at: usize) -> Check {
        let config = Config { mutations: Mutations::none(), ..self.daemon_config(at) };
        let is_down = self.hosts[at].daemon().is_none();
        let dir = &mut self.disks[at];
        let current = dir.life().and_then(|life| life.durable_node());
        let Some(ledger) = &mut dir.ledger else { return Ok(()) };
        // An interrupted start may have begun to replace the node.
        if is_down && current != Some(ledger.node) {
            ledger.is_damaged = true;
        }
        self.coverage.add("storage", "replays", u64::from(ledger.is_stale));
        ledger.refresh(&dir.files, &config)
    }

    /// The files in a host's data directory.
    pub(crate) fn data_files(&self, at: usize) -> Vec<String> {
        let names = self.disks[at].files.list(DATA).unwrap_or_default();
        names.iter().map(|name| format!("{DATA}/{name}")).collect()
    }

    /// Starts the durable daemons that are down, and waits for them.
    pub(crate) fn restore_power(&mut self) -> Check {
        self.nemesis.calm = true;
        let now = self.queue.now();
        for at in self.daemons() {
            let files = &mut self.disks[at].files;
            (files.capacity, files.fails_sync, files.fuse) = (u64::MAX / 2, false, None);
            if self.is_returning(at) {
                self.start_at(at, now);
            }
        }
        let is_back = self.reach(10_000 * MILLIS, |sim| sim.daemons().all(|at| !sim.is_returning(at)))?;
        ensure!(is_back, Live, "durable daemons do not come back: {}", self.scene());
        Ok(())
    }

    /// Whether a host's durable node is down or about to exit, and will start again.
    pub(crate) fn is_returning(&self, at: usize) -> bool {
        self.disks[at].is_durable
            && !self.retired.contains(&at)
            && self.hosts[at].daemon().is_none_or(|daemon| daemon.stopping || daemon.stopped)
    }

    pub(crate) fn storage(&self) -> Storage {
        self.scenario.storage.unwrap_or_default()
    }
}
