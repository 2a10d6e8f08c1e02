//! Waits until an admin request has taken full effect. Progress is derived from the cluster's state alone, so a wait
//! can start at any time and continue with any daemon.

mod goal;
pub(super) mod hosts;
mod progress;
mod unused;

use std::collections::BTreeMap;
use std::time::Duration;

use haystack_client::{Connection, GroupId, LogIndex, NodeId};
use haystack_wire::ids::{ClusterId, Epoch};
use haystack_wire::message::plan::{Order, Plans};

use super::ask::{self, Accepted, Denial};
use super::status::{View, look};
use crate::clock::{Limit, now, pause};
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::output::count;
use crate::signals::on_interrupt;
use crate::units;
pub(crate) use goal::{Goal, Left};
use progress::Progress;

/// The polling interval. Every poll makes all daemons report, so it must not be too short.
const PERIOD: Duration = Duration::from_millis(500);
/// The timeout of one poll, after which the user sees that no daemon answers.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// How a wait ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Waited {
    Reached,
    /// The goal was not reached, for these reasons.
    Open(Vec<String>),
}

impl Waited {
    /// The exit status.
    pub(crate) const fn exit(&self) -> Exit {
        match self {
            Self::Reached => Exit::Done,
            Self::Open(_) => Exit::No,
        }
    }

    /// The conditions that are still unmet.
    pub(crate) fn missing(&self) -> &[String] {
        if let Self::Open(missing) = self { missing } else { &[] }
    }
}

/// The result of one poll.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Seen {
    Reached,
    /// The remaining work, the open plans, and the copied and total bytes.
    Left(Left, Plans, (u64, u64)),
    /// The request was cancelled or superseded.
    Revoked(String),
    /// The state is currently unknown, for this reason.
    Nothing(String),
}

/// Waits for a goal, without limit unless `--timeout` was given.
///
/// # Errors
/// If the Ctrl-C handler cannot be installed.
pub(crate) fn wait(goal: &Goal, connection: &mut Connection, context: &Context) -> Result<Waited, Failure> {
    let stop = on_interrupt()?;
    let start = now();
    let limit = context.limit.map(Limit::of);
    let mut watch = Watch::default();
    let mut progress = Progress::new(start);
    loop {
        let missing = match watch.look(goal, connection, context) {
            Seen::Reached => {
                drop(progress);
                let result = watch.shortfall.unwrap_or_else(|| goal.reached());
                say(&format!("{result} (waited {})", units::about_time(now() - start)));
                return Ok(Waited::Reached);
            }
            Seen::Revoked(why) => {
                drop(progress);
                say(&why);
                return Ok(Waited::Open(vec![why]));
            }
            Seen::Left(left, plans, bytes) => {
                progress.show(now(), &left, &plans, bytes);
                left.missing(&plans)
            }
            Seen::Nothing(why) => {
                progress.note(&why);
                vec![why]
            }
        };
        let is_over = limit.is_some_and(|limit| limit.left() <= PERIOD);
        if is_over || stop.load(std::sync::atomic::Ordering::Relaxed) {
            drop(progress);
            let why = if is_over { "timed out" } else { "interrupted" };
            say(&format!("{why}: {}. {}", missing.join("; "), goal.goes_on()));
            return Ok(Waited::Open(missing));
        }
        pause(limit.map_or(PERIOD, |limit| limit.left().min(PERIOD)));
    }
}

/// The number of consecutive polls with unchanged leaders after which a rebalance counts as complete. Several are
/// needed because leaderships are transferred one at a time, over a second or two.
const STEADY_POLLS: usize = 4;

/// The number of consecutive polls that must show neither a request's plan nor its result before the request counts as
/// dropped. A completed plan may disappear before the updated partition map arrives.
const DROPPED_POLLS: usize = 4;

/// State carried from one poll to the next.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    /// Each group's leader, and for how many consecutive polls the leaders have been unchanged.
    leaders: (Vec<Option<NodeId>>, usize),
    /// The newest map seen so far. Statuses with an older map are ignored.
    newest: Option<(ClusterId, Epoch)>,
    /// Whether any poll has shown the request in effect.
    was_in_force: bool,
    /// Consecutive polls that have shown the request as dropped.
    dropped: usize,
    /// Each group's decided index at the previous poll.
    decided: BTreeMap<GroupId, LogIndex>,
    /// What a finished rebalance has not achieved. It replaces the message of the reached goal.
    shortfall: Option<String>,
}

impl Watch {
    /// Polls the cluster.
    pub(crate) fn look(&mut self, goal: &Goal, connection: &mut Connection, context: &Context) -> Seen {
        match self.poll(goal, connection, context) {
            // A plan that completes between the two requests of a poll is in neither answer. The next status shows it.
            Seen::Reached if goal.is_placement() => self.poll(goal, connection, context),
            seen => seen,
        }
    }

    /// Fetches the status and then the plans, and compares them with the goal.
    fn poll(&mut self, goal: &Goal, connection: &mut Connection, context: &Context) -> Seen {
        let view = match look(connection, POLL_TIMEOUT) {
            Ok(view) => view,
            Err(error) if error.is_cluster_conflict() => return Seen::Nothing(error.to_string()),
            Err(_) => return Seen::Nothing(format!("no daemon answers at {}", context.addresses.join(", "))),
        };
        connection.set_timeout(POLL_TIMEOUT);
        let plans = ask::plans(connection, view.admin_target()).and_then(|plans| match goal {
            // A dry run of `rebalance` shows the remaining moves.
            Goal::Balanced if plans.plans.is_empty() => {
                match ask::order(connection, view.admin_target(), Order::Rebalance, true)? {
                    Accepted::Would(plans) => Ok(plans),
                    Accepted::Done(_) => Ok(plans),
                }
            }
            _ => Ok(plans),
        });
        match plans {
            Ok(plans) => self.judge(goal, &view, plans),
            Err(Denial::Refused(why) | Denial::Unknown(why)) => Seen::Nothing(why),
            Err(Denial::Error(_)) => Seen::Nothing("the coordinator does not answer".to_owned()),
        }
    }

    /// Compares the cluster's state with the goal.
    pub(crate) fn judge(&mut self, goal: &Goal, view: &View, plans: Plans) -> Seen {
        let epoch = view.base.cluster.map(|cluster| (cluster, view.base.epoch));
        let is_old = |(cluster, epoch): (ClusterId, Epoch)| {
            self.newest.is_some_and(|(ours, newest)| cluster == ours && epoch < newest)
        };
        if epoch.is_none_or(is_old) {
            return Seen::Nothing(format!("{} does not have the latest partition map yet", view.base.name));
        }
        self.newest = epoch;
        let is_in_force = goal.is_in_force(view);
        self.dropped = if goal.is_dropped(view, &plans) { self.dropped + 1 } else { 0 };
        if (self.was_in_force && !is_in_force) || self.dropped >= DROPPED_POLLS {
            return Seen::Revoked(goal.revoked(view));
        }
        self.was_in_force = is_in_force;
        let behind =
            if matches!(goal, Goal::Restart | Goal::RestartHost(_)) { self.behind(view) } else { Vec::new() };
        match goal.left(view, &plans).or_else(|| goal::unrecorded(view).filter(|_| goal.is_placement())) {
            Some(left) => {
                let bytes = haystack_status::plans::sum(view, &plans);
                Seen::Left(left, plans, bytes)
            }
            None if *goal == Goal::Balanced && !self.is_steady(view) => {
                let left = Left { steps: 1, what: vec!["leaders are being rebalanced".to_owned()] };
                Seen::Left(left, plans, (0, 0))
            }
            None if !behind.is_empty() => {
                Seen::Left(Left { steps: behind.len(), what: behind }, plans, (0, 0))
            }
            None => {
                self.shortfall = unused::explanation(view).filter(|_| *goal == Goal::Balanced);
                Seen::Reached
            }
        }
    }

    /// Describes the nodes whose replicas have not caught up. Reporting is not enough: a restarted durable node reports
    /// its replicas at once, however outdated they are. Since every replica lags a little under load, a replica counts
    /// as caught up once it has applied the entries that were decided at the previous poll.
    fn behind(&mut self, view: &View) -> Vec<String> {
        let mut nodes = BTreeMap::<NodeId, u64>::new();
        for group in &view.groups {
            let reports =
                || group.replicas.iter().filter_map(|replica| Some((replica.node, replica.report?)));
            let Some(decided) = reports().map(|(_, report)| report.decided).max() else { continue };
            let target = self.decided.insert(group.group, decided).unwrap_or(decided).min(decided);
            for (node, _) in reports().filter(|(_, report)| report.applied < target) {
                *nodes.entry(node).or_default() += 1;
            }
        }
        let describe =
            |(node, groups)| format!("{} is catching up in {}", view.name_of(node), count(groups, "group"));
        nodes.into_iter().map(describe).collect()
    }

    /// Checks the goal with at most two polls. If the first shows remaining work, the second rules out replica lag that
    /// is only due to load.
    pub(crate) fn look_twice(goal: &Goal, connection: &mut Connection, context: &Context) -> Seen {
        let mut watch = Self::default();
        match watch.look(goal, connection, context) {
            Seen::Left(..) => {
                pause(PERIOD);
                watch.look(goal, connection, context)
            }
            seen => seen,
        }
    }

    /// Records the current leaders, and returns whether every group has had the same leader for [`STEADY_POLLS`] polls.
    fn is_steady(&mut self, view: &View) -> bool {
        let leaders: Vec<_> =
            view.groups.iter().map(|group| group.leader.map(|leader| leader.node)).collect();
        let (known, looks) = &mut self.leaders;
        *looks = if *known == leaders { *looks + 1 } else { 1 };
        *known = leaders;
        *looks >= STEADY_POLLS && known.iter().all(Option::is_some)
    }
}

#[cfg(test)]
mod tests;
