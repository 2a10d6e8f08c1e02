//! Measures by how much time the local voters trail their groups. A count of entries says little without their rate.
//!
//! A replica is reported if it needs long to catch up. The report gives its [age](haystack_wire::message::ages), which is
//! higher after an outage.

mod timeline;

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, HistoryId, LogIndex, NodeId};
use haystack_wire::message::ages::Ages;
use haystack_wire::message::details::Details;
use haystack_wire::message::health::{Concern, Finding};
use haystack_wire::message::report::NodeReport;
use haystack_wire::sorted::SortedMap;

use super::Worker;
use crate::group::Group;
use timeline::Timeline;

/// A replica that needs this long to catch up would stall its group beyond the clients' timeouts, if another one failed.
const LAG_MAX: Duration = Duration::from_secs(5);
/// A shorter lag is reported once it has lasted this long. Brief drops below it do not interrupt that.
const LAG_MIN: Duration = Duration::from_secs(1);
const PERSISTENCE: Duration = Duration::from_secs(10);
const GAP_MAX: Duration = Duration::from_secs(3);
/// After a longer pause of the process, what a replica has last heard from its leader is no news.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// A position that a replica has yet to reach.
#[derive(Clone, Copy, Debug)]
struct Target {
    history: HistoryId,
    index: LogIndex,
    /// When the position was known to be decided.
    since: Instant,
    /// How long the previous target took.
    previous: Duration,
}

#[derive(Debug, Default)]
pub(in crate::node) struct Lags {
    targets: SortedMap<GroupId, Target>,
    /// The first and the latest time at which some replica had [`LAG_MIN`].
    episode: Option<(Instant, Instant)>,
    timelines: SortedMap<GroupId, (HistoryId, Timeline)>,
    measured_at: Instant,
    /// The highest age among the replicas that have a target, as of the latest measurement.
    age: Duration,
}

impl Lags {
    pub(super) fn measure(&mut self, now: Instant, groups: &SortedMap<GroupId, Group>) {
        self.extend_timelines(now, groups);
        // A halted replica is reported by itself, and one that is cut off cannot catch up. The catch-up itself can saturate
        // a slow link, so that the leader's heartbeats come too late, while those of the other replicas arrive.
        let is_in_touch =
            |group: &Group| group.leader().is_some() || 2 * group.live() > group.replicas().len();
        let followers =
            groups.values().filter(|group| !group.is_halted() && !group.leads() && is_in_touch(group));
        let target = |group: &Group| {
            let log = group.broadcast();
            let reached = log.applied().min(log.synced_len().unwrap_or_default());
            let known = self.targets.get(&group.id()).filter(|it| it.history == group.history());
            let index = group.election()?.decided_anywhere();
            let target = match known {
                Some(known) if reached < known.index => *known,
                _ if reached >= index => return None,
                _ => {
                    let previous = known.map_or(Duration::ZERO, |it| now.saturating_since(it.since));
                    Target { history: group.history(), index, since: now, previous }
                }
            };
            Some((group.id(), target))
        };
        self.targets = followers.filter_map(target).collect();
        let behind = self.targets.keys().filter_map(|id| groups.get(id));
        self.age = behind.filter_map(|group| self.own_age(now, group)).max().unwrap_or_default();
        self.episode.take_if(|(_, latest)| *latest + GAP_MAX < now);
        if self.longest(now) >= LAG_MIN {
            self.episode = Some((self.episode.map_or(now, |(first, _)| first), now));
        }
    }

    fn extend_timelines(&mut self, now: Instant, groups: &SortedMap<GroupId, Group>) {
        self.timelines.retain(|id, (history, _)| groups.get(id).is_some_and(|it| it.history() == *history));
        if std::mem::replace(&mut self.measured_at, now) + PAUSE_MAX < now {
            return;
        }
        for group in groups.values() {
            // Only the leader knows how much is decided, so a replica that does not hear it learns nothing.
            if let Some((election, leader)) = group.election().zip(group.leader())
                && election.answers(leader.node)
            {
                let new = || (group.history(), Timeline::default());
                let (_, timeline) = self.timelines.entry(group.id()).or_insert_with(new);
                timeline.record(now, election.decided_anywhere().max(group.broadcast().decided()));
            }
        }
    }

    fn timeline(&self, group: &Group) -> Option<&Timeline> {
        let (history, timeline) = self.timelines.get(&group.id())?;
        (*history == group.history()).then_some(timeline)
    }

    /// A forced recovery keeps a replica's whole log, whether or not it is decided.
    fn own_age(&self, now: Instant, group: &Group) -> Option<Duration> {
        self.timeline(group)?.age(now, group.broadcast().len())
    }

    fn longest(&self, now: Instant) -> Duration {
        self.targets
            .values()
            .map(|it| now.saturating_since(it.since).max(it.previous))
            .max()
            .unwrap_or_default()
    }

    pub(in crate::node) fn finding(&self, now: Instant) -> Option<Finding> {
        let lag = self.longest(now);
        let persists = self.episode.is_some_and(|(first, _)| first + PERSISTENCE <= now);
        (lag >= if persists { LAG_MIN } else { LAG_MAX })
            .then_some(Finding { concern: Concern::Lag, amount: lag.max(self.age).as_secs() })
    }
}

impl Worker {
    /// The ages of the local replicas that have no leader, and of the followers of the local leaders.
    pub(in crate::node) fn ages(&self, now: Instant) -> Ages {
        let millis = |age: Duration| age.as_millis() as u64;
        let leaderless = self.groups().filter(|group| group.votes() && group.leader().is_none());
        let own: Option<Vec<Duration>> = leaderless.map(|group| self.lags.own_age(now, group)).collect();
        let mut followers: SortedMap<NodeId, u64> = SortedMap::new();
        let mut is_lower_bound = false;
        let led = self.groups().filter(|group| group.leads());
        for (election, timeline) in led.filter_map(|group| group.election().zip(self.lags.timeline(group))) {
            for (node, decided) in election.decided_by_peers() {
                let highest = followers.entry(node).or_default();
                *highest = millis(timeline.age_at_least(now, decided)).max(*highest);
                is_lower_bound |= timeline.age(now, decided).is_none();
            }
        }
        Ages {
            leaderless_ms: own.into_iter().flatten().max().map(millis),
            followers_ms: followers.into_iter().collect(),
            is_lower_bound,
        }
    }
}

/// Adds the ages that the nodes have `reported` to a status.
///
/// A leader's figure replaces a follower's own. The follower cannot tell when the first write of an outage came, and forgets
/// its age when it restarts. Its figure stays if only its disk lags, which the leaders do not see, and if it exceeds a
/// leader's lower bound.
pub(in crate::node) fn apply_ages(reported: &SortedMap<NodeId, NodeReport>, details: &mut Details) {
    for (node, about) in &mut details.nodes {
        about.leaderless_age_ms = reported.get(node).and_then(|report| report.ages.leaderless_ms);
        let Some(lag) = about.findings.iter_mut().find(|it| it.concern == Concern::Lag) else { continue };
        let followers = reported.values().flat_map(|report| &report.ages.followers_ms);
        let ages = followers.filter(|(id, _)| id == node).map(|(_, ms)| Duration::from_millis(*ms));
        if let Some(age) = ages.max().filter(|age| *age >= LAG_MIN) {
            let is_bound = reported.values().any(|report| report.ages.is_lower_bound);
            lag.amount = age.as_secs().max(if is_bound { lag.amount } else { 0 });
        }
    }
}
