//! The steps of a restore that talk to the target cluster. All use one connection, because during a restore the daemons
//! serve only the client ID that began it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use haystack_client::{
    AdminReply, AdminTarget, Connection, GroupStatus, Maintenance, NodeStatus, SlotRange, Status,
};
use haystack_copy::backup::Header;
use haystack_copy::restore::{Clocks, with_wait_advice};
use haystack_status::awaits_restore;
use haystack_wire::history::{TIMED_MIN, counted_at, covering, first_of};
use haystack_wire::ids::HistoryId;
use haystack_wire::message::admin::ReplicaReport;
use haystack_wire::message::directory::{NodeState, Standing};
use haystack_wire::message::plan::Order;

use super::checks::Sizes;
use super::splits::{Requests, Splits};
use crate::cli::Restore;
use crate::clock::{Limit, now, pause, unix_ms};
use crate::commands::ask::{self, Accepted, Denial};
use crate::commands::status::{Levels, View, counter, look, names, who};
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::meter::Meter;
use crate::output::count;
use crate::signals::stop_after_cleanup;

/// The interval for polling the cluster's status.
const PERIOD: Duration = Duration::from_millis(100);
/// How long to wait for the partitions to make progress before failing, if `--timeout` is not given.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// What a step still waits for, if anything.
type Pending = Option<String>;
type Histories = Vec<(SlotRange, HistoryId)>;

pub(super) struct Target<'a> {
    context: &'a Context,
    pub(super) connection: Connection,
    pub(super) interrupted: Arc<AtomicBool>,
    /// The histories that the records are written to.
    histories: Histories,
}

impl<'a> Target<'a> {
    pub(super) fn connect(context: &'a Context) -> Result<Self, Failure> {
        Ok(Self {
            context,
            connection: context.open_for_restore()?,
            interrupted: stop_after_cleanup()?,
            histories: Vec::new(),
        })
    }

    /// Checks that the cluster can take the backup, without changing it. Returns whether there is an unfinished restore
    /// to resume and, if `may_split` is set, the splits after which the check must be repeated.
    pub(super) fn check(
        &mut self,
        sizes: &Sizes,
        may_split: bool,
    ) -> Result<(bool, Option<Splits>), Failure> {
        let view = self.look()?;
        view.founded().map_err(|why| with_wait_advice(why.into()))?;
        let mut resumed = false;
        let mut splits = None;
        self.wait(self.context.timeout, |target, view| {
            resumed = floor(&view.base).is_some();
            if !resumed && view.keys() > 0 {
                return Err(not_empty(&format!(
                    "the cluster has {}, counting all databases and the locks and internal keys that FLUSHALL keeps \
                     (`haystackctl dump` shows them)",
                    count(view.keys(), "key")
                )));
            }
            let statuses = match target.ask_all(view) {
                Ok(statuses) => statuses,
                Err(pending) => return Ok(Some(pending)),
            };
            // What a node accepts depends on the level that it knows, including the length of values.
            if let Some(behind) = statuses.iter().find(|status| !Levels::current(status).is_served()) {
                return Ok(Some(format!("{} has not learned of the feature level", behind.name)));
            }
            splits = Splits::needed(sizes, view, &statuses).filter(|_| may_split && !resumed);
            let misfit = |status| match splits {
                Some(Splits { spreads: true, .. }) => sizes.oversized_value(status),
                _ => sizes.misfit(view, status, resumed),
            };
            match statuses.iter().find_map(misfit) {
                Some(reason) => Err(refused(&reason)),
                None => Ok(unreplicated(view)),
            }
        })?;
        Ok((resumed, splits))
    }

    /// Halves the partitions until they suit the backup, and spreads them over the nodes.
    pub(super) fn split(&mut self, sizes: &Sizes, splits: Splits) -> Result<(), Failure> {
        // The refusals below are retried, so a dry run first rules out a key without the admin right.
        let admin_target = self.look()?.admin_target();
        ask::order(&mut self.connection, admin_target, Order::Rebalance, true)
            .map_err(|denial| denial.failure(self.context))?;
        say("splitting the partitions to fit the backup");
        let mut requests = Requests::default();
        self.wait(self.stall_timeout(), |target, view| {
            let large =
                || view.partitions().filter(|group| group.slots.is_some_and(|it| splits.includes(sizes, it)));
            for group in large().filter(|group| group.leader.is_some()) {
                if let Some(slots) = group.slots.filter(|slots| requests.is_due(now(), *slots)) {
                    match target.order(view, Order::Split { group: group.group }, false)? {
                        Ok(_) => requests.record(now(), slots),
                        Err(reason) => return Ok(Some(format!("partition {}: {reason}", group.group))),
                    }
                }
            }
            let total = view.partitions().count();
            Ok(names(large())
                .map(|names| format!("{names} of {total}: not split yet"))
                .or_else(|| unreplicated(view)))
        })?;
        if !splits.spreads {
            return Ok(());
        }
        self.wait(self.stall_timeout(), |target, view| {
            Ok(target.order(view, Order::Rebalance, false)?.err())
        })?;
        self.wait(self.stall_timeout(), |target, view| {
            let intended = match target.order(view, Order::Rebalance, true)? {
                Ok(Accepted::Would(plans)) => plans.plans.len(),
                other => return Ok(other.err()),
            };
            let open = ask::plans(&mut target.connection, view.admin_target());
            let is_done = intended == 0 && open.is_ok_and(|open| open.plans.is_empty());
            if !is_done {
                return Ok(Some(format!("replicas are moving (epoch {})", view.base.epoch)));
            }
            // The coordinator also has no plans while rebalancing is postponed, so check the result itself.
            let crowded = match target.ask_all(view) {
                Ok(statuses) => {
                    statuses.into_iter().find(|status| sizes.misfit(view, status, false).is_some())
                }
                Err(pending) => return Ok(Some(pending)),
            };
            let Some(Status { name, .. }) = crowded else { return Ok(None) };
            let refusal = target.order(view, Order::Rebalance, false)?.err();
            Ok(refusal.or_else(|| {
                Some(format!(
                    "{name} has no room for its share of the backup; add nodes, memory or disk space"
                ))
            }))
        })
    }

    /// Connects again before the restore begins, so that the records are bundled by the new partitions. A bundle for several
    /// partitions is slower, and its reply keeps its values in memory, which may then not suffice for the backup.
    pub(super) fn reconnect(&mut self) -> Result<(), Failure> {
        self.connection = self.context.open_for_restore()?;
        Ok(())
    }

    /// Sends an admin request. The inner error is the reason why the coordinator has not accepted it this time.
    fn order(&mut self, view: &View, order: Order, dry: bool) -> Result<Result<Accepted, String>, Failure> {
        match ask::order(&mut self.connection, view.admin_target(), order, dry) {
            Ok(accepted) => Ok(Ok(accepted)),
            Err(Denial::Refused(reason) | Denial::Unknown(reason)) => Ok(Err(reason)),
            Err(denial) => Err(denial.failure(self.context)),
        }
    }

    /// Reads the wall clocks of all nodes.
    pub(super) fn read_clocks(&mut self) -> Result<Clocks, Failure> {
        let mut start = now();
        let mut statuses = Vec::new();
        self.wait(self.context.timeout, |target, view| {
            start = now();
            Ok(target.ask_all(view).map(|all| statuses = all).err())
        })?;
        Ok(Clocks::new(&statuses, unix_ms(), now() - start))
    }

    /// Blocks the cluster for other clients, or takes over its unfinished restore.
    pub(super) fn begin(&mut self, backup: u64, floor: HistoryId) -> Result<(), Failure> {
        let admin_target = self.look()?.admin_target();
        let request = Maintenance::BeginRestore { backup, history: floor };
        let begun = ask::execute(&mut self.connection, |it| it.maintain(admin_target, request));
        begun.map(drop).map_err(|denial| denial.failure_of_order(self.context))
    }

    /// Starts a new history above the floor in every partition, and waits until the partitions are fully replicated.
    pub(super) fn renew_histories(&mut self, tokens_above: Option<u64>) -> Result<(), Failure> {
        let mut agreed = HistoryId(0);
        self.wait(self.context.timeout, |target, view| {
            let Some(own) = floor(&view.base) else { return Ok(Some(unaware(&view.base))) };
            agreed = own;
            Ok(target.ask_all(view).map_or_else(Some, |statuses| {
                statuses.iter().find(|status| floor(status) != Some(own)).map(unaware)
            }))
        })?;
        self.wait(self.stall_timeout(), |target, view| {
            target.histories = histories(view);
            let old = || view.partitions().filter(|group| group.history <= agreed);
            old().try_for_each(|group| target.renew_history(group))?;
            Ok(names(old())
                .map(|names| format!("{names}: not in a new history"))
                .or_else(|| unreplicated(view)))
        })?;
        // A resumed restore keeps the floor of its first run, which may be too low for this run's `--tokens-above`.
        if self.histories.iter().any(|(_, history)| Some(first_of(*history)) <= tokens_above) {
            return Err(Failure::usage(
                "it began with a lower --tokens-above. Omit the flag, or use a new cluster",
            ));
        }
        Ok(())
    }

    fn renew_history(&mut self, group: &GroupStatus) -> Result<(), Failure> {
        let Some(leader) = group.leader else { return Ok(()) };
        self.check_interrupt()?;
        let request = Maintenance::NewHistory { group: group.group };
        match self.connection.maintain(AdminTarget::Node(leader.node), request) {
            Ok(AdminReply::Refused(reason)) => Err(not_empty(&reason)),
            // The next status poll shows whether the request must be repeated.
            Ok(_) => Ok(()),
            Err(error) => Err(self.context.failure(&error, false)),
        }
    }

    /// After a failure, unblocks the cluster for other clients unless records may have been written. Returns whether it
    /// did.
    pub(super) fn release(&mut self) -> bool {
        let Ok(view) = self.look() else { return false };
        let is_old = |group: &GroupStatus| {
            let history = view.facts(group).best.filter(|_| group.leader.is_some()).map(|led| led.history);
            history.zip(floor(&view.base)).is_some_and(|(history, floor)| history <= floor)
        };
        view.partitions().any(is_old)
            && ask::execute(&mut self.connection, |it| {
                it.maintain(view.admin_target(), Maintenance::EndRestore)
            })
            .is_ok()
    }

    /// Waits until every replica has the restored records. `records` is the expected key count, of which up to
    /// `expiring` may have expired already.
    pub(super) fn await_records(&mut self, records: u64, expiring: u64) -> Result<(), Failure> {
        // Key counts differ between replicas while keys expire. In that case, wait instead until each replica has
        // applied the log up to the leader's decided index after the last write.
        let mut written = BTreeMap::new();
        self.wait(self.stall_timeout(), |target, view| {
            // Check for a forced recovery, since the key count cannot distinguish lost keys from expired ones.
            if was_recovered(&target.histories, &histories(view)) {
                return Err(refused("a partition was recovered in the meantime, and may have lost records"));
            }
            let lagging = names(view.partitions().filter(|group| {
                let Some(led) = view.facts(group).best.filter(|_| group.leader.is_some()) else {
                    return true;
                };
                let end = *written.entry(group.group).or_insert(led.decided);
                let has_all = |report: ReplicaReport| {
                    if expiring > 0 { report.applied >= end } else { report.keys == led.keys }
                };
                !group.replicas.iter().all(|replica| replica.report.is_some_and(has_all))
            }));
            let miscounted = (!(records - expiring..=records).contains(&view.keys()))
                .then(|| format!("the cluster has {}, and the backup {records}", count(view.keys(), "key")));
            Ok(unreplicated(view).or(lagging.map(|names| format!("{names}: a replica lags"))).or(miscounted))
        })
    }

    /// Ends the restore, so that the cluster serves other clients again.
    pub(super) fn end(&mut self) -> Result<(), Failure> {
        // Unlike `BeginRestore`, `EndRestore` is safe to repeat.
        self.wait(self.stall_timeout(), |target, view| {
            match ask::execute(&mut target.connection, |it| {
                it.maintain(view.admin_target(), Maintenance::EndRestore)
            }) {
                Ok(_) => Ok(None),
                Err(denial @ Denial::Refused(_)) => Err(denial.failure(target.context)),
                Err(_) => Ok(Some("the coordinator has not confirmed the end of the restore".to_owned())),
            }
        })?;
        // Wait until every daemon knows that the restore has ended, so that the user's next command is not refused. The
        // restore is complete even if this wait fails.
        let _ = self.wait(self.context.timeout, |target, view| {
            let statuses = target.ask_all(view).unwrap_or_default();
            let blocked = statuses.iter().find(|status| floor(status).is_some() || awaits_restore(status));
            Ok(blocked.map(|status| format!("{} still refuses other clients", status.name)))
        });
        Ok(())
    }

    /// Polls the cluster status and runs `step` on it until nothing is pending. Fails if `step` returns no new pending
    /// message for `timeout`.
    fn wait(
        &mut self,
        timeout: Duration,
        mut step: impl FnMut(&mut Self, &View) -> Result<Pending, Failure>,
    ) -> Result<(), Failure> {
        let mut seen = BTreeSet::new();
        let mut limit = Limit::of(timeout);
        let mut meter = Meter::new();
        loop {
            self.check_interrupt()?;
            let pending = match self.look().and_then(|view| Ok(view.founded().map(|()| view)?)) {
                Ok(view) => step(self, &view)?,
                Err(failure) => Some(failure.message),
            };
            let Some(pending) = pending else { return Ok(()) };
            meter.show(|| format!("waiting: {pending}"));
            if seen.insert(pending.clone()) {
                limit = Limit::of(timeout);
            } else if limit.left().is_zero() {
                let message = format!("no progress for {timeout:?}: {pending}; see `haystackctl status`");
                return Err(Failure::new(Exit::Unreachable, message));
            }
            pause(PERIOD);
        }
    }

    /// Fetches the status from every daemon that may serve clients. The error names a daemon that did not answer.
    fn ask_all(&mut self, view: &View) -> Result<Vec<Status>, String> {
        if let Some(down) = view.members().find(|row| !row.up && !view.is_superseded(row)) {
            return Err(format!(
                "{} does not answer: start it, or remove it with `haystackctl remove`",
                who(down)
            ));
        }
        let ask = |row: &NodeStatus| {
            // The client can resolve a node ID only if the node is in the partition map, so reach other nodes by
            // address.
            let mapped = row.node.filter(|_| row.state.is_some());
            let status =
                self.connection.status_of(mapped.map_or(AdminTarget::Address(row.addr), AdminTarget::Node));
            status
                .map_err(|_| format!("{} does not answer this client, which must reach every node", who(row)))
        };
        view.nodes.iter().filter(|row| row.up && row.standing != Some(Standing::Standby)).map(ask).collect()
    }

    fn look(&mut self) -> Result<View, Failure> {
        let view = look(&mut self.connection, self.context.timeout);
        self.connection.set_timeout(self.context.timeout);
        view.map_err(|error| self.context.failure(&error, false))
    }

    fn stall_timeout(&self) -> Duration {
        self.context.limit.unwrap_or(STALL_TIMEOUT)
    }

    fn check_interrupt(&self) -> Result<(), Failure> {
        if self.interrupted.load(Ordering::Relaxed) {
            Err(Failure::new(Exit::No, "interrupted"))
        } else {
            Ok(())
        }
    }
}

/// The floor of the restore that a daemon knows to be in progress.
fn floor(status: &Status) -> Option<HistoryId> {
    counter(status, "restore.history").map(HistoryId)
}

/// Returns a floor such that all later histories lie above both the backup's history and the fencing token `token`.
fn floor_above(backup: HistoryId, token: u64) -> HistoryId {
    match token {
        ..TIMED_MIN => covering(backup, counted_at(token)),
        _ => covering(backup, HistoryId(token)),
    }
}

fn histories(view: &View) -> Histories {
    view.partitions().filter_map(|group| Some((group.slots?, group.history))).collect()
}

/// Whether any slot has moved to a later history.
fn was_recovered(before: &Histories, after: &Histories) -> bool {
    after.iter().any(|(slots, history)| {
        before
            .iter()
            .any(|(old, earlier)| earlier < history && old.first <= slots.last && slots.first <= old.last)
    })
}

/// Describes the partitions that have no leader, or that lack replicas although enough nodes are available.
fn unreplicated(view: &View) -> Pending {
    let nodes = view.members().filter(|row| row.up && row.state != Some(NodeState::Draining)).count();
    let missing = |group: &GroupStatus| {
        let facts = view.facts(group);
        facts.wanted.min(nodes).max(facts.replicas).saturating_sub(facts.there())
    };
    let names = names(view.partitions().filter(|group| group.leader.is_none() || missing(group) > 0))?;
    let missing: usize = view.partitions().map(missing).sum();
    Some(format!(
        "{names}: no leader, or not fully replicated ({} missing)",
        count(missing as u64, "replica")
    ))
}

fn unaware(status: &Status) -> String {
    format!("{} has not learned of the restore", status.name)
}

fn not_empty(evidence: &str) -> Failure {
    refused(&format!(
        "{evidence}. A restore needs a new, empty cluster, or --prefix or --db to add keys to this one; no key was changed"
    ))
}

fn refused(reason: &str) -> Failure {
    Failure::new(Exit::Refused, reason)
}

/// Checks the clocks, and returns the floor: the history ID that every partition's new history must exceed.
pub(super) fn choose_floor(clocks: &Clocks, asked: &Restore, header: &Header) -> Result<HistoryId, Failure> {
    match (asked.tokens_above, clocks.slow_node(header.created_ms), clocks.local_skew()) {
        (None, Some(slow), _) => {
            return Err(refused(&format!(
                "{slow}, so fencing tokens and versions could repeat. Correct the wrong clock, or pass --tokens-above \
                 with the highest token ever issued"
            )));
        }
        (.., Some(skew)) => say(&format!("warning: {skew}. Fencing tokens follow the nodes' clocks")),
        _ => {}
    }
    Ok(floor_above(header.history, asked.tokens_above.unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use haystack_wire::ids::Slot;

    use super::*;

    #[test]
    fn restore_detects_a_forced_recovery_but_ignores_a_split() {
        let part =
            |first, last, history| (SlotRange { first: Slot(first), last: Slot(last) }, HistoryId(history));
        let before = vec![part(0, 9, 1), part(10, 19, 2)];
        assert!(!was_recovered(&before, &vec![part(0, 4, 1), part(5, 9, 1), part(10, 19, 2)]));
        assert!(was_recovered(&before, &vec![part(0, 4, 1), part(5, 9, 2), part(10, 19, 2)]));
    }
}
