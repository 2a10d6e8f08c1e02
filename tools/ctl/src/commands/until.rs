//! Waits until what was ordered is true. It is judged by the cluster alone, so that the wait may begin at any time, at any
//! terminal, and go on with whatever daemon answers.

mod goal;
mod progress;

use std::collections::BTreeMap;
use std::time::Duration;

use haystack_client::{Connection, GroupId, LogIndex, NodeId};
use haystack_wire::ids::{ClusterId, Epoch};
use haystack_wire::message::plan::{Order, Plans};
use serde_json::{Value, json};

use super::ask::{self, Denial, Taken};
use super::status::{View, look};
use crate::clock::{Limit, now, pause};
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::output::count;
use crate::signals::on_interrupt;
use crate::units;
pub(crate) use goal::{Goal, Left};
use progress::Progress;

/// Time between two looks (judgement: soon for people, little for the cluster, whose daemons all report each time).
const PERIOD: Duration = Duration::from_millis(500);
/// Most time that one question takes before a person is told that nobody answers.
const LOOK_LIMIT: Duration = Duration::from_secs(1);

/// How a wait ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Waited {
    /// It is so.
    Reached,
    /// It is not so yet, or will not be any more: what is missing.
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

    /// The documented shape.
    pub(crate) fn to_json(&self) -> Value {
        let missing: &[String] = if let Self::Open(missing) = self { missing } else { &[] };
        json!({ "complete": *self == Self::Reached, "missing": missing })
    }
}

/// What one look has shown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Seen {
    /// It is so.
    Reached,
    /// So much is left, and this is under way.
    Left(Left, Plans, (u64, u64)),
    /// Another order has taken its place.
    Revoked(String),
    /// Nothing is known at the moment, and why.
    Nothing(String),
}

/// Waits for a goal: as long as that takes, or as long as `--timeout` says.
///
/// # Errors
/// If Ctrl-C cannot be listened for.
pub(crate) fn wait(goal: &Goal, connection: &mut Connection, context: &Context) -> Result<Waited, Failure> {
    let stop = on_interrupt()?;
    let start = now();
    let limit = context.limit.map(Limit::of);
    let mut watch = Watch::default();
    let mut progress = Progress::new(start);
    loop {
        let missing = match watch.look(goal, connection, context) {
            Seen::Reached => {
                progress.finish();
                say(&format!("{} (waited {})", goal.reached(), units::about_time(now() - start)));
                return Ok(Waited::Reached);
            }
            Seen::Revoked(why) => {
                progress.finish();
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
            progress.finish();
            let why = if is_over { "timed out" } else { "interrupted" };
            say(&format!("{why}: {}. {}", missing.join("; "), goal.goes_on()));
            return Ok(Waited::Open(missing));
        }
        pause(limit.map_or(PERIOD, |limit| limit.left().min(PERIOD)));
    }
}

/// Looks that must show the same leaders until they count as levelled: they move one after the other, within a second or two.
const STEADY_LOOKS: usize = 4;

/// Looks that must show that an order is dropped: the map that says what came of its plan may be on its way.
const DROPPED_LOOKS: usize = 4;

/// What earlier looks have shown.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    /// Who leads each group, and how many looks in a row have shown that.
    leaders: (Vec<Option<NodeId>>, usize),
    /// The newest map that was seen: what an older one says is out of date.
    newest: Option<(ClusterId, Epoch)>,
    /// Whether the order was seen in force.
    was_in_force: bool,
    /// How many looks in a row have shown that it is dropped.
    dropped: usize,
    /// Each group's decided index at the previous look.
    decided: BTreeMap<GroupId, LogIndex>,
}

impl Watch {
    /// Looks at the cluster once.
    pub(crate) fn look(&mut self, goal: &Goal, connection: &mut Connection, context: &Context) -> Seen {
        let view = match look(connection, LOOK_LIMIT) {
            Ok(view) => view,
            Err(error) if error.is_cluster_conflict() => return Seen::Nothing(error.to_string()),
            Err(_) => return Seen::Nothing(format!("no daemon answers at {}", context.addresses.join(", "))),
        };
        connection.set_timeout(LOOK_LIMIT);
        let plans = ask::plans(connection, view.adviser()).and_then(|plans| match goal {
            // What would be done is what is left to be done.
            Goal::Level if plans.plans.is_empty() => {
                match ask::order(connection, view.adviser(), Order::Rebalance, true)? {
                    Taken::Would(plans) => Ok(plans),
                    Taken::Done(_) => Ok(plans),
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

    /// Judges what was seen.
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
        if (self.was_in_force && !is_in_force) || self.dropped >= DROPPED_LOOKS {
            return Seen::Revoked(goal.revoked());
        }
        self.was_in_force = is_in_force;
        let behind = if *goal == Goal::Restart { self.behind(view) } else { Vec::new() };
        match goal.left(view, &plans) {
            Some(left) => {
                let bytes = haystack_status::plans::sum(view, &plans);
                Seen::Left(left, plans, bytes)
            }
            None if *goal == Goal::Level && !self.is_steady(view) => {
                let left = Left { steps: 1, what: vec!["leaders are being rebalanced".to_owned()] };
                Seen::Left(left, plans, (0, 0))
            }
            None if !behind.is_empty() => {
                Seen::Left(Left { steps: behind.len(), what: behind }, plans, (0, 0))
            }
            None => Seen::Reached,
        }
    }

    /// The nodes that have not caught up. A restarted durable node keeps its id and reports its replicas at once, however
    /// old they are. Under load every replica lags a little, so it need only have what was decided at the previous look.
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

    /// Looks at the cluster for a single verdict. A lag at the first look may only be the current load, so it looks again.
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

    /// Whether the same nodes have led for a while.
    fn is_steady(&mut self, view: &View) -> bool {
        let leaders: Vec<_> =
            view.groups.iter().map(|group| group.leader.map(|leader| leader.node)).collect();
        let (known, looks) = &mut self.leaders;
        *looks = if *known == leaders { *looks + 1 } else { 1 };
        *known = leaders;
        *looks >= STEADY_LOOKS && known.iter().all(Option::is_some)
    }
}

#[cfg(test)]
mod tests;
