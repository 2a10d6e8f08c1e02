//! Measures by how much time the local voters trail their groups. A count of entries says little without their rate.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, HistoryId, LogIndex};
use haystack_wire::message::health::{Concern, Finding};
use haystack_wire::sorted::SortedMap;

use crate::group::Group;

/// A replica that needs this long to catch up would stall its group beyond the clients' timeouts, if another one failed.
const LAG_MAX: Duration = Duration::from_secs(5);
/// A shorter lag is reported once it has lasted this long. Brief drops below it do not interrupt that.
const LAG_MIN: Duration = Duration::from_secs(1);
const PERSISTENCE: Duration = Duration::from_secs(10);
const GAP_MAX: Duration = Duration::from_secs(3);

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
}

impl Lags {
    pub(super) fn measure<'a>(&mut self, now: Instant, groups: impl Iterator<Item = &'a Group>) {
        // A halted replica is reported by itself, and without a leader no replica can catch up.
        let followers =
            groups.filter(|group| !group.is_halted() && !group.leads() && group.leader().is_some());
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
        self.episode.take_if(|(_, latest)| *latest + GAP_MAX < now);
        if self.longest(now) >= LAG_MIN {
            self.episode = Some((self.episode.map_or(now, |(first, _)| first), now));
        }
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
            .then_some(Finding { concern: Concern::Lag, amount: lag.as_secs() })
    }
}
