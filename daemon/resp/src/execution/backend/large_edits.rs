//! Paces the commits that change many rows.
//!
//! Sent together, such commits would delay all other requests on their links, and time out with unknown outcomes.
//!
//! A leader protects itself too: it refuses such commits as `Overloaded` while it has many unapplied rows. It also bounds
//! each answer to 1 MiB or 16,384 rows, and large reads share a work budget in each iteration of its loop. It searches a
//! long list within that budget, so that the gateway need not read the list.

use std::collections::VecDeque;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::GroupId;

/// A commit with fewer rows never waits.
pub(super) const LARGE_ROWS_MIN: usize = 1024;
/// Further commits wait while this many rows are in flight.
const RUNNING_ROWS_MAX: usize = 16_384;
/// After this time per row in flight, a commit delays only its own partition, which may be unavailable.
const TIME_PER_ROW: Duration = Duration::from_micros(20);

struct Commit<Owner> {
    owner: Owner,
    primary: Option<GroupId>,
    rows: usize,
    /// When the commit stops waiting, or stops delaying other partitions.
    until: Instant,
}

pub(super) struct LargeEdits<Owner, T> {
    running: Vec<Commit<Owner>>,
    /// The running commits that delay only their own partition.
    overdue: Vec<Commit<Owner>>,
    /// In the order of arrival. Each optimistic transaction or connection has at most one commit here.
    waiting: VecDeque<(Commit<Owner>, T)>,
}

impl<Owner: Copy + Eq, T> LargeEdits<Owner, T> {
    pub(super) const fn new() -> Self {
        Self { running: Vec::new(), overdue: Vec::new(), waiting: VecDeque::new() }
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Queues a commit, which may wait until `until`.
    pub(super) fn push(
        &mut self,
        owner: Owner,
        primary: Option<GroupId>,
        rows: usize,
        until: Instant,
        request: T,
    ) {
        self.waiting.push_back((Commit { owner, primary, rows, until }, request));
    }

    /// Lets the waiting commits wait this much longer.
    pub(super) fn postpone(&mut self, delay: Duration) {
        self.waiting.iter_mut().for_each(|(commit, _)| commit.until += delay);
    }

    /// The next commit to send. Its request is `None` if the commit has waited too long.
    pub(super) fn poll(&mut self, now: Instant) -> Option<(Owner, Option<T>)> {
        if let Some(at) = self.waiting.iter().position(|(commit, _)| commit.until <= now) {
            return self.waiting.remove(at).map(|(commit, _)| (commit.owner, None));
        }
        self.overdue.extend(self.running.extract_if(.., |commit| commit.until <= now));
        let running: usize = self.running.iter().map(|commit| commit.rows).sum();
        if running >= RUNNING_ROWS_MAX {
            return None;
        }
        let has_room = |(commit, _): &(Commit<Owner>, T)| {
            let overdue = self.overdue.iter().filter(|other| other.primary == commit.primary);
            running + overdue.map(|other| other.rows).sum::<usize>() < RUNNING_ROWS_MAX
        };
        let (Commit { owner, primary, rows, .. }, request) =
            self.waiting.remove(self.waiting.iter().position(has_room)?)?;
        self.running.push(Commit {
            owner,
            primary,
            rows,
            until: now + TIME_PER_ROW * (running + rows) as u32,
        });
        Some((owner, Some(request)))
    }

    /// Notes that the owner's request has ended, and returns whether that has made room.
    pub(super) fn finish(&mut self, owner: Owner) -> bool {
        [&mut self.running, &mut self.overdue].into_iter().any(|commits| {
            let at = commits.iter().position(|commit| commit.owner == owner);
            at.map(|at| commits.swap_remove(at)).is_some()
        })
    }

    /// Drops the owner's waiting commit, and returns whether it had one.
    pub(super) fn cancel(&mut self, owner: Owner) -> bool {
        let at = self.waiting.iter().position(|(commit, _)| commit.owner == owner);
        at.and_then(|at| self.waiting.remove(at)).is_some()
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let first = self.waiting.iter().map(|(commit, _)| commit.until).min()?;
        self.running.iter().map(|commit| commit.until).chain([first]).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commits_wait_for_a_limited_time_and_an_overdue_one_delays_only_its_partition() {
        let at = |ms| Instant::ZERO + Duration::from_millis(ms);
        let mut edits = LargeEdits::new();
        let owner = |id: u32| id + 100;
        for (id, primary, until) in [(1, 1, 900), (2, 1, 900), (3, 1, 900), (4, 1, 500), (5, 2, 900)] {
            edits.push(owner(id), Some(GroupId(primary)), 20_000, at(until), id);
        }
        assert_eq!([edits.poll(at(0)), edits.poll(at(0))], [Some((owner(1), Some(1))), None]);
        assert!(!edits.cancel(owner(1)) && edits.cancel(owner(2)));
        assert!(edits.finish(owner(1)));
        for (ms, id, request, next) in
            [(10, 3, Some(3), Some(410)), (410, 5, Some(5), Some(500)), (500, 4, None, None)]
        {
            assert_eq!([edits.poll(at(ms)), edits.poll(at(ms))], [Some((owner(id), request)), None]);
            assert_eq!(edits.poll_timeout(), next.map(at));
        }
        assert!(edits.finish(owner(3)) && !edits.finish(owner(4)));
    }
}
