//! Tells when a log entry was applied, and so when the key with that version was written.

use haystack_wire::ids::LogIndex;
use haystack_wire::message::recency::{MILESTONES_MAX, Milestone, TICK};

/// An age is too low by at most one part in this many.
const PRECISION: i64 = 16;
/// The points that are added between two thinnings.
const THINNING_PERIOD: usize = 128;
/// The entries before the first point are taken to be spread evenly over this many ticks, which is a day. Their order is
/// then right, and no partition loses all of them before another loses any.
const UNKNOWN_SPAN: u128 = 86_400_000 / TICK.as_millis();

/// All entries below `index` had been applied by `tick`. That is negative if it precedes the node's start.
#[derive(Clone, Copy, Debug)]
struct Point {
    index: LogIndex,
    tick: i64,
}

/// Points that rise in both fields. Their number is logarithmic in the time that they span.
#[derive(Clone, Debug, Default)]
pub(super) struct Timeline {
    points: Vec<Point>,
    /// Their number after the last thinning.
    thinned: usize,
}

impl Timeline {
    pub(super) const fn bytes(&self) -> u64 {
        (self.points.capacity() * size_of::<Point>()) as u64
    }

    /// Notes that the entries below `index` are applied.
    pub(super) fn advance(&mut self, now: i64, index: LogIndex) {
        match &mut self.points[..] {
            [.., last] if last.index >= index => {}
            // The first point stays, since it ends the entries of unknown age.
            [_, .., last] if last.tick == now => last.index = index,
            _ => self.points.push(Point { index, tick: now }),
        }
        if self.points.len() >= self.thinned + THINNING_PERIOD {
            self.thin(now);
        }
    }

    /// The ticks since an entry was applied.
    pub(super) fn age(&self, now: i64, entry: LogIndex) -> u64 {
        let at = self.points.partition_point(|point| point.index <= entry);
        let Some(Point { index, tick }) = self.points.get(at) else { return 0 };
        let unknown =
            if at == 0 { UNKNOWN_SPAN * u128::from(index.0 - entry.0) / u128::from(index.0) } else { 0 };
        now.abs_diff(*tick) + unknown as u64
    }

    /// Like [`Self::age`], but without a guess: an entry before the first point is only known to be as old as that.
    pub(super) fn known_age(&self, now: i64, entry: LogIndex) -> u64 {
        self.points
            .get(self.points.partition_point(|it| it.index <= entry))
            .map_or(0, |it| now.abs_diff(it.tick))
    }

    pub(super) fn milestones(&self, now: i64) -> Vec<Milestone> {
        let age = |point: &Point| u32::try_from(now - point.tick).unwrap_or(u32::MAX);
        self.points
            .iter()
            .take(MILESTONES_MAX)
            .map(|point| Milestone { index: point.index, age: age(point) })
            .collect()
    }

    /// Adds another replica's points. A replica can only apply an entry late, so the earlier time is the better one.
    pub(super) fn merge(&mut self, now: i64, milestones: &[Milestone]) {
        self.points
            .extend(milestones.iter().map(|it| Point { index: it.index, tick: now - i64::from(it.age) }));
        self.points.sort_unstable_by_key(|point| (point.tick, point.index));
        self.points.dedup_by(|later, earlier| later.index <= earlier.index);
        self.thin(now);
    }

    /// Drops each point whose neighbors are close together for their age.
    fn thin(&mut self, now: i64) {
        let mut kept: Vec<Point> = Vec::new();
        for point in &self.points {
            if let [.., before, _] = kept[..]
                && (point.tick - before.tick) * PRECISION <= now - point.tick
            {
                kept.pop();
            }
            kept.push(*point);
        }
        self.thinned = kept.len();
        self.points = kept;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const END: i64 = 100_000;

    fn with_one_entry_per_tick() -> Timeline {
        let mut timeline = Timeline::default();
        (0..=END).for_each(|tick| timeline.advance(tick, LogIndex(tick as u64)));
        timeline
    }

    #[test]
    fn few_points_give_all_ages_precisely() {
        let timeline = with_one_entry_per_tick();
        assert!(timeline.points.len() < MILESTONES_MAX / 2);
        for age in 0..END {
            let found = timeline.age(END, LogIndex((END - 1 - age) as u64)) as i64;
            assert!((age - age / PRECISION..=age).contains(&found), "{age}: {found}");
        }
    }

    #[test]
    fn a_restarted_replica_learns_the_ages_of_what_it_has_replayed_and_caught_up_on() {
        let mut restarted = Timeline::default();
        restarted.advance(1, LogIndex(50_000));
        restarted.advance(2, LogIndex(END as u64));
        assert!(restarted.age(2, LogIndex(10)) > restarted.age(2, LogIndex(20)));
        restarted.merge(2, &with_one_entry_per_tick().milestones(END));
        assert!((75_000..=80_000).contains(&restarted.age(2, LogIndex(20_000))));
        assert!((18_700..=20_000).contains(&restarted.age(2, LogIndex(80_000))));
    }
}
