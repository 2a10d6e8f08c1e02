//! Decides when an operation is sent again, and what is known about it when its deadline passes.
//!
//! Retries are safe: a read changes nothing, and a write keeps its session and sequence number, by which its group
//! recognizes a duplicate. Admin requests that change the cluster have neither property, and are sent once.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::GroupId;
use haystack_wire::link::LinkId;
use haystack_wire::rng::Rng;

use crate::config::Timeouts;
use crate::data::Request;
use crate::error::{Error, Wait};
use crate::groups::Groups;
use crate::key::Key;
use crate::ops::{Entry, Ops, State};
use crate::probes::needs_leader;
use crate::servers::Servers;
use crate::stats::{AnswerTime, Stats};
use crate::step::{Backoff, Step};
use crate::work::Work;

/// The minimum back-off, which is the timers' resolution.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// The maximum back-off of a transaction that holds no locks, as a multiple of the initial back-off.
const CALL_BACKOFF_FACTOR: u32 = 5;
/// The number of retries before the timeout starts to double. When a leader dies, no daemon replies until a new one is
/// elected. At 100 ms each, these retries outlast the election, which takes four timeouts of 200 ms
/// (docs/internals/consensus.md#election).
const EAGER_RETRIES: u32 = 10;

pub(super) struct Retries {
    pub(super) timeouts: Timeouts,
    pub(super) answer_time: AnswerTime,
    /// Whether a watch was ever submitted. If not, a change of leader needs no search for long polls.
    pub(super) has_watched: bool,
    rng: Rng,
}

impl Retries {
    pub(super) fn new(timeouts: Timeouts, rng: Rng) -> Self {
        Self { timeouts, answer_time: AnswerTime::default(), has_watched: false, rng }
    }

    /// The timeout of a first attempt: the estimated response time, but at least the configured minimum.
    pub(super) fn first_timeout(&self, round_trip: Duration) -> Duration {
        let Timeouts { retry, retry_most, .. } = self.timeouts;
        self.answer_time.bound().max(round_trip * 4).clamp(retry, retry_most.max(retry))
    }

    /// Backs off exponentially, with jitter.
    pub(super) fn back_off(
        &mut self,
        now: Instant,
        mut entry: Entry<'_>,
        reason: Backoff,
        servers: &Servers,
    ) {
        let Timeouts { backoff, backoff_most, .. } = self.timeouts;
        let op = &mut *entry.op;
        let (least, most) = match (reason, &op.work) {
            // A transaction that found a key locked has already waited at the leader, and a long pause would let newer
            // transactions starve it.
            (Backoff::Overloaded, work) if work.holds_locks() => (PAUSE_MIN, backoff),
            (
                Backoff::Overloaded,
                Work::Commit(_) | Work::LargeStep(_) | Work::Request(Request::Flush(..) | Request::Add(_)),
            ) => (PAUSE_MIN, backoff * CALL_BACKOFF_FACTOR),
            (Backoff::Overloaded | Backoff::Transient, _) => (backoff, backoff_most),
            // A reconfiguration usually takes a few round trips, so the first pause is one round trip.
            (Backoff::Reconfiguring, _) => {
                let round_trip = op.link.map_or(Duration::ZERO, |link| servers.round_trip(link));
                (round_trip.max(PAUSE_MIN).min(backoff), backoff_most)
            }
        };
        op.backoff = (op.backoff * 2).clamp(least, most.max(least));
        op.immediate_retries = 0;
        let half = (op.backoff / 2).as_nanos() as u64;
        entry.back_off_until(now + Duration::from_nanos(half + self.rng.below(half.max(1))));
    }

    /// Handles an attempt, sent at `since`, that has timed out. It stays open, since it may still be appended.
    pub(super) fn on_silence(
        &self,
        now: Instant,
        mut entry: Entry<'_>,
        since: Instant,
        servers: &mut Servers,
        groups: &mut Groups,
        stats: &mut Stats,
    ) -> Step {
        // Mark the daemon as suspect, unless the request is a long poll, for which silence is normal.
        let link = entry.op.link.filter(|_| entry.op.work.wait().is_none());
        if let Some(link) = link {
            servers.suspect(link, since);
        }
        // Such a request has no sequence number, so a daemon could not tell a copy from a new request.
        if !entry.op.work.may_repeat() {
            entry.wake_at(entry.op.deadline);
            return Step::Wait;
        }
        // A healthy leader is silent while its executor works. Only an unanswered inquiry calls for another daemon.
        if matches!(&entry.op.work, Work::Forward(forward) if !forward.is_inquiring) {
            return Step::Reroute;
        }
        let retry = link.map_or(self.timeouts.retry, |link| self.first_timeout(servers.round_trip(link)));
        if needs_leader(entry.op)
            && groups.get_or_default(entry.op.group).probing.defers(now, &mut entry, retry)
        {
            return Step::Wait;
        }
        let op = entry.op;
        op.switch_daemon();
        op.silences += 1;
        if op.silences > EAGER_RETRIES {
            op.retry = (op.retry * 2).min(self.timeouts.retry_most.max(self.answer_time.bound()));
        }
        stats.retries += 1;
        Step::Reroute
    }

    /// Resends a group's long polls soon, because its former leader may never answer them. Skips the operation whose
    /// reply revealed the new leader.
    pub(super) fn redirect_long_polls(
        &self,
        now: Instant,
        group: GroupId,
        leader: Option<LinkId>,
        except: Key,
        ops: &mut Ops,
    ) {
        ops.for_each(|mut entry| {
            if let State::Sent(since) = entry.op.state
                && entry.op.group == group
                && entry.op.work.wait().is_some()
                && entry.op.link != leader
                && entry.key != except
            {
                // Back off first: two nodes may each name the other as leader.
                entry.op.turns = 0;
                entry.back_off_until(now.max(since + self.timeouts.backoff));
            }
        });
    }
}

/// Fails an operation whose deadline has passed.
pub(super) fn expire(key: Key, ops: &Ops, groups: &Groups) -> Step {
    let Some(op) = ops.get(key) else { return Step::Wait };
    let (wait, refusal) = match op.state {
        State::Parked(wait) => (wait, None),
        State::Queued => groups.queued_for(op.group, ops),
        State::Deferred => (Wait::Window(op.group), None),
        State::Blocked(_) => (Wait::Link, None),
        State::Idle => (Wait::Nothing, None),
        _ if matches!(op.work, Work::Request(Request::Admin(..))) => (Wait::Daemon, None),
        State::Sent(_) | State::BackingOff | State::Waiting | State::Downloading => {
            (Wait::Answer(op.group), None)
        }
    };
    Step::Fail(match (op.may_be_appended(), op.refusal.clone().or(refusal)) {
        // An unanswered attempt may still be appended, whatever the other attempts were told.
        (true, _) => op.session.and_then(|_| op.ticket()).map_or(Error::Timeout(wait), Error::Unknown),
        // Every attempt was refused and had no effect, or none was sent. No more will be, so the failure is definite.
        (false, Some(refusal)) => Error::Refused(refusal),
        (false, None) => Error::Unreachable(wait),
    })
}
