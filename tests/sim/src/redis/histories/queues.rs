//! The history of the job queues, checked for losses, duplicates and order.

use std::cell::RefCell;
use std::rc::Rc;

use crate::check::{Check, ensure};
use crate::redis::Gateways;
use crate::redis::call::{Call, WriteOutcome, check_real_time};
use crate::redis::socket::{Death, Socket};

/// The queues that one kind of consumer reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::redis) enum Source {
    Lists,
    /// A job's score is its ID.
    SortedSet,
    /// A list whose jobs are moved to the list `done`.
    Moves,
}

pub(in crate::redis) const QUEUES: [(&str, Source); 4] =
    [("high", Source::Lists), ("low", Source::Lists), ("ranked", Source::SortedSet), ("todo", Source::Moves)];
/// The index of the queue that is sometimes deleted.
pub(in crate::redis) const PURGED: usize = 1;

#[derive(Debug)]
pub(in crate::redis) struct Job {
    /// An index into [`QUEUES`].
    pub(in crate::redis) queue: usize,
    pub(in crate::redis) push: Call,
    /// The pops that returned the job, in the order of their replies.
    pub(in crate::redis) pops: Vec<usize>,
}

#[derive(Debug)]
pub(in crate::redis) struct Pop {
    pub(in crate::redis) source: Source,
    pub(in crate::redis) call: Call,
    /// The most jobs that the pop takes.
    pub(in crate::redis) count: usize,
    /// When the reply arrived, even if it was `UNCERTAIN`.
    pub(in crate::redis) answered: Option<u64>,
    /// How long the pop may run on at an executor or in the bulk lane after its connection has closed.
    pub(in crate::redis) grace: u64,
    /// Whether the client lived to send another command.
    pub(in crate::redis) is_confirmed: bool,
    pub(in crate::redis) socket: Rc<RefCell<Socket>>,
    pub(in crate::redis) gateway_death: Death,
}

#[derive(Debug, Default)]
pub(in crate::redis) struct History {
    pub(in crate::redis) jobs: Vec<Job>,
    pub(in crate::redis) pops: Vec<Pop>,
    /// The deletions of [`PURGED`].
    pub(in crate::redis) purges: Vec<Call>,
}

impl Pop {
    /// The time by which the gateway cancels the pop, if its connection has closed without a reply.
    fn cancelled_by(&self) -> Option<u64> {
        self.socket.borrow().closed.filter(|_| self.answered.is_none()).map(|closed| closed + self.grace)
    }

    /// Whether the gateway died before it had to cancel the pop. Nobody else cancels a forwarded pop, so a stalled executor
    /// still runs it when it resumes. That also holds after `UNCERTAIN`, which says that the pop may be applied later. A
    /// later death changes nothing, because the pop has ended by then.
    fn is_orphaned(&self) -> bool {
        let due = self.answered.map(|answered| answered + self.grace).or(self.cancelled_by());
        self.gateway_death.get().zip(due).is_some_and(|(death, due)| death <= due)
    }

    /// Whether the pop may have taken a job that its client never saw.
    fn may_have_taken(&self, job: &Job) -> bool {
        self.call.outcome == WriteOutcome::Unknown
            && self.source == QUEUES[job.queue].1
            && (self.is_orphaned()
                || self.answered.or(self.cancelled_by()).is_none_or(|end| job.push.start <= end))
    }
}

impl History {
    /// Counts the unanswered pops of dead gateways: those that may run at any time, and those that keep their bound.
    pub(in crate::redis) fn counters(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let count = |is_orphaned| {
            let pops =
                self.pops.iter().filter(|pop| pop.answered.is_none() && pop.gateway_death.get().is_some());
            pops.filter(|pop| pop.is_orphaned() == is_orphaned).count() as u64
        };
        [("pops_orphaned", count(true)), ("pops_cancelled_before_death", count(false))].into_iter()
    }

    fn jobs_of(&self, source: Source) -> impl Iterator<Item = (usize, &Job)> {
        self.jobs.iter().enumerate().filter(move |(_, job)| QUEUES[job.queue].1 == source)
    }

    /// Moves lose nothing, so the two lists together hold every job in order.
    pub(in crate::redis) fn check_moves(&self, done: &[usize], todo: &[usize]) -> Check {
        let all = [done, todo].concat();
        for (id, job) in self.jobs_of(Source::Moves) {
            job.push.check_effects(job, all.iter().filter(|stored| **stored == id).count())?;
        }
        let unreported = done.iter().filter(|id| self.jobs[**id].pops.is_empty());
        self.explain("moved", unreported.copied(), |_| true)?;
        check_real_time("the moved jobs", all.iter().map(|id| self.jobs[*id].push))
    }

    fn may_be_purged(&self, job: &Job) -> bool {
        job.queue == PURGED
            && self
                .purges
                .iter()
                .any(|purge| purge.outcome != WriteOutcome::Never && !purge.precedes(job.push))
    }

    /// Checks that no job has outlived a deletion of its queue, even if it was unacknowledged then.
    pub(in crate::redis) fn check_purges(&self, waiting: &[usize]) -> Check {
        for (id, job) in self.jobs.iter().enumerate().filter(|(_, job)| job.queue == PURGED) {
            for purge in
                self.purges.iter().filter(|purge| purge.is_acknowledged() && job.push.precedes(**purge))
            {
                let is_back =
                    waiting.contains(&id) || job.pops.iter().any(|pop| purge.precedes(self.pops[*pop].call));
                ensure!(!is_back, Queue, "job {id} outlived the deletion {purge:?}: {job:?}");
            }
        }
        Ok(())
    }

    pub(in crate::redis) fn check_losses(&self, settings: &Gateways, waiting: &[usize]) -> Check {
        let is_delivered =
            |job: &Job| job.pops.iter().any(|id| self.pops[*id].is_confirmed || !settings.redelivers);
        let jobs = self.jobs_of(Source::Lists).chain(self.jobs_of(Source::SortedSet));
        let lost = jobs
            .filter(|(_, job)| !self.may_be_purged(job))
            .filter(|(id, job)| job.push.is_acknowledged() && !is_delivered(job) && !waiting.contains(id));
        // A death at any time can lose what a pop has taken, since putting it back waits for as long as a fault lasts.
        self.explain("lost", lost.map(|(id, _)| id), |pop| {
            !settings.redelivers && (pop.gateway_death.get().is_some() || settings.forgets_outcomes)
        })
    }

    /// Checks that the eligible pops of unknown outcome can account for all these jobs.
    fn explain(
        &self,
        fate: &str,
        jobs: impl Iterator<Item = usize>,
        is_eligible: impl Fn(&Pop) -> bool,
    ) -> Check {
        let mut room: Vec<_> =
            self.pops.iter().filter(|pop| is_eligible(pop)).map(|pop| (pop, pop.count)).collect();
        let mut jobs: Vec<usize> = jobs.collect();
        jobs.sort_unstable();
        // A pop that can account for a job can also account for any older one, so the newest job chooses first.
        for (id, job) in jobs.into_iter().rev().map(|id| (id, &self.jobs[id])) {
            let found = room.iter_mut().find(|(pop, room)| *room > 0 && pop.may_have_taken(job));
            ensure!(
                found.is_some(),
                Queue,
                "job {id} was {fate}, and no interrupted pop explains that: {job:?}"
            );
            found.into_iter().for_each(|(_, room)| *room -= 1);
        }
        Ok(())
    }

    pub(in crate::redis) fn check_duplicates(&self, settings: &Gateways, waiting: &[usize]) -> Check {
        for (id, job) in self.jobs.iter().enumerate() {
            let stored = waiting.iter().filter(|waiting| **waiting == id).count();
            let times = stored + job.pops.len();
            ensure!(
                times == 0 || job.push.outcome != WriteOutcome::Never,
                Definite,
                "the failed job {id} exists"
            );
            let may_repeat =
                settings.redelivers && settings.has_faults && QUEUES[job.queue].1 != Source::Moves;
            ensure!(times <= 1 || may_repeat && stored <= 1, Queue, "job {id} exists {times} times: {job:?}");
        }
        Ok(())
    }

    /// Checks that no pop skipped an older job, unless that job may have been on its way back to the queue.
    pub(in crate::redis) fn check_order(&self, settings: &Gateways, waiting: &[usize]) -> Check {
        // A gateway requeues the unacknowledged deliveries of a pop whose outcome is forgotten, without telling the client.
        if settings.redelivers && settings.forgets_outcomes {
            return Ok(());
        }
        let pops = |job: &Job| job.pops.iter().map(|id| self.pops[*id].call).collect::<Vec<_>>();
        let delivered: Vec<_> = self.jobs.iter().filter_map(|job| Some((job, *pops(job).first()?))).collect();
        for (id, job) in
            self.jobs.iter().enumerate().filter(|(id, job)| !job.pops.is_empty() || waiting.contains(id))
        {
            let interrupted = self.pops.iter().filter(|pop| pop.may_have_taken(job)).map(|pop| pop.call);
            let queued_until = interrupted.chain(pops(job)).map(|pop| pop.start).min().unwrap_or(u64::MAX);
            let overtaker = delivered.iter().find(|(later, pop)| {
                later.queue == job.queue && job.push.precedes(later.push) && pop.end < queued_until
            });
            ensure!(overtaker.is_none(), Queue, "{overtaker:?} overtook job {id}: {job:?}");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the checker accepts that a job was moved by a pop whose connection closed at 10, with a grace of 5.
    fn accepts_move(pushed: u64, gateway_death: Option<u64>) -> bool {
        accepts_answered_move(None, pushed, gateway_death)
    }

    /// The same, if the pop may have got `UNCERTAIN` before.
    fn accepts_answered_move(answered: Option<u64>, pushed: u64, gateway_death: Option<u64>) -> bool {
        let pop = Pop {
            source: Source::Moves,
            call: Call::new(0),
            count: 1,
            answered,
            grace: 5,
            is_confirmed: false,
            socket: Rc::new(RefCell::new(Socket { closed: Some(10), ..Socket::default() })),
            gateway_death: Rc::new(gateway_death.into()),
        };
        let job = Job { queue: 3, push: Call::new(pushed), pops: Vec::new() };
        History { jobs: vec![job], pops: vec![pop], purges: Vec::new() }.check_moves(&[0], &[]).is_ok()
    }

    #[test]
    fn pop_may_run_late_only_if_its_gateway_died_before_it_had_to_cancel_it() {
        assert!(accepts_move(15, None) && accepts_move(15, Some(16)));
        assert!(accepts_move(100, Some(10)) && accepts_move(100, Some(15)));
        assert!(!accepts_move(16, None) && !accepts_move(16, Some(16)) && !accepts_move(16, Some(100)));
        assert!(accepts_answered_move(Some(8), 100, Some(13)));
        assert!(!accepts_answered_move(Some(8), 9, None) && !accepts_answered_move(Some(8), 9, Some(14)));
    }
}
