//! Delays a busy key's next job until the clients of the last one have returned (docs/internals/redis.md#batching).
//!
//! Otherwise the clients form two groups that alternate, and each waits for the other's commit.

use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;

use super::queues::Queues;
use super::unit::Unit;

/// The clients of fewer commands gain more from working while another's job runs.
const COMMANDS_MIN: usize = 8;
/// The driver's timers cannot end the wait after a shorter job in time.
const JOB_TIME_MIN: Duration = Duration::from_millis(2);
/// A job that has stalled says nothing about its clients.
const WAIT_MAX: Duration = Duration::from_millis(10);
/// After a wait in vain, this many jobs are followed by none.
const SKIPPED_JOBS: u32 = 32;
/// The most keys that wait at a time.
const WAITS_MAX: usize = 8;

#[derive(Debug)]
struct Wait {
    key: Bytes,
    /// The number of clients that were answered, and the length of the key's queue once they are all back.
    answered: usize,
    full_len: usize,
    until: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Gathering {
    waits: Vec<Wait>,
    skips: u32,
}

impl Gathering {
    /// Holds the key of a job that has just committed, if that is likely to pay. Its units must still be in the queues.
    pub(super) fn start(
        &mut self,
        now: Instant,
        queues: &mut Queues,
        key: &[u8],
        units: &[Unit],
        job_time: Duration,
    ) {
        let answered = units.len();
        if units.iter().map(Unit::independent_commands).sum::<usize>() < COMMANDS_MIN
            || queues.len(key) < answered
            || job_time < JOB_TIME_MIN
            || self.waits.len() == WAITS_MAX
        {
            return;
        }
        if self.skips > 0 {
            return self.skips -= 1;
        }
        let key = Bytes::copy_from_slice(key);
        queues.hold(&key);
        self.waits.push(Wait {
            answered,
            full_len: queues.len(&key),
            until: now + (job_time * 2 / 3).min(WAIT_MAX),
            key,
        });
    }

    /// Releases the keys whose clients have returned, or whose time is up.
    #[inline]
    pub(super) fn release(&mut self, now: Instant, queues: &mut Queues) {
        if self.waits.is_empty() {
            return;
        }
        self.waits.retain(|wait| {
            let missing = wait.full_len.saturating_sub(queues.len(&wait.key));
            if missing > 0 && now < wait.until {
                return true;
            }
            if 2 * missing > wait.answered {
                self.skips = SKIPPED_JOBS;
            }
            queues.release(&wait.key);
            false
        });
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.waits.iter().map(|wait| wait.until).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::execution::backend::ConnectionId;
    use crate::execution::unit::Step;
    use crate::protocol::reply::OK;

    #[test]
    fn a_key_is_held_until_its_clients_return_and_not_again_after_they_stayed_away() {
        let mut queues = Queues::default();
        let mut gathering = Gathering::default();
        let now = Instant::ZERO;
        let arrive = |queues: &mut Queues| {
            for owner in 1..=COMMANDS_MIN as u64 {
                let unit = Unit {
                    hot_keys: [("k".into(), Default::default())].into(),
                    ..Unit::new(ConnectionId(owner), Vec::new(), now)
                };
                queues.enter(unit).into_iter().for_each(|unit| queues.put_back(unit));
            }
        };
        let run_job = |queues: &mut Queues, gathering: &mut Gathering| {
            let units = queues.next_batch(|_| true).unwrap();
            gathering.start(now, queues, b"k", &units, JOB_TIME_MIN);
            units.iter().for_each(|unit| queues.leave(unit));
            gathering.poll_timeout()
        };
        arrive(&mut queues);
        assert!(run_job(&mut queues, &mut gathering).is_some());
        arrive(&mut queues);
        assert!(queues.next_batch(|_| true).is_none());
        gathering.release(now, &mut queues);
        let until = run_job(&mut queues, &mut gathering).unwrap();
        gathering.release(until, &mut queues);
        arrive(&mut queues);
        assert_eq!((run_job(&mut queues, &mut gathering), queues.len(b"k")), (None, 0));
    }

    #[test]
    fn the_commands_of_a_pipeline_count_as_clients_but_those_of_a_transaction_do_not() {
        for is_pipeline in [false, true] {
            let mut queues = Queues::default();
            let mut gathering = Gathering::default();
            let now = Instant::ZERO;
            let unit = Unit {
                hot_keys: [("k".into(), Default::default())].into(),
                is_pipeline,
                ..Unit::new(ConnectionId(1), vec![Step::Reply(OK); COMMANDS_MIN], now)
            };
            let units = [queues.enter(unit).unwrap()];
            gathering.start(now, &mut queues, b"k", &units, JOB_TIME_MIN);
            assert_eq!(gathering.poll_timeout().is_some(), is_pipeline);
        }
    }
}
