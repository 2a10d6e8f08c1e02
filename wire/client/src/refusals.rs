//! Decides what follows a refusal: a retry, a fence, or a failure.
//!
//! A refusal shows only that its own attempt had no effect. A write fails definitely only once that is known of all
//! its attempts.

use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::grant::Denial;
use haystack_wire::ids::Epoch;
use haystack_wire::link::LinkId;
use haystack_wire::message::client::Refusal;
use haystack_wire::message::download::LONG_VALUE;
use haystack_wire::unlisted_variant;

use crate::error::Error;
use crate::groups::Groups;
use crate::ops::{Bound, Op, State};
use crate::routing::partition_for;
use crate::servers::{Servers, Suitability};
use crate::stats::Stats;
use crate::step::{Backoff, Step};
use crate::work::Work;

/// Immediate retries after refusals, before backing off. Enough to follow hints to the leader, but too few to spin
/// between two daemons that point at each other.
const IMMEDIATE_RETRIES: u32 = 3;
/// A latch that is refused sooner than this did not wait in the leader's queue, where the wait is 50 ms.
const QUEUED_TAKE_MIN: Duration = Duration::from_millis(25);
/// How often a daemon that knows no leader is asked for its map.
const LEADERLESS_MAP_PERIOD: Duration = Duration::from_secs(1);
const PAUSE: Step = Step::BackOff(Backoff::Reconfiguring);

/// Handles the first refusal of an attempt, which has arrived on `link`.
pub(super) fn on_refused(
    now: Instant,
    (link, attempt): (LinkId, u32),
    op: &mut Op,
    refusal: Refusal,
    servers: &mut Servers,
    groups: &mut Groups,
    stats: &mut Stats,
) -> Step {
    op.refusal = Some(refusal.clone());
    // A retry would be refused again, so one lost attempt would leave the outcome unknown at the deadline. Only a fence
    // can show that such an attempt never applies.
    let starts_fencing =
        refusal.is_final() && op.may_be_appended() && op.work.may_be_fenced() && !op.is_fencing;
    if starts_fencing {
        op.is_fencing = true;
        op.fenced_for = Some(refusal.clone());
    }
    // The refusal of an earlier attempt says nothing about the attempt in flight.
    let is_current = op.is_last(attempt) && matches!(op.state, State::Sent(_));
    if !is_current {
        return Step::Wait;
    }
    stats.refusals += 1;
    if matches!(refusal, Refusal::NotLeader | Refusal::NotReady) && !op.backoff.is_zero() {
        // The key may have moved in an unpublished split, which a group without a leader cannot say.
        servers.refresh(now, link, LEADERLESS_MAP_PERIOD);
    }
    match refusal {
        _ if starts_fencing => Step::Reroute,
        Refusal::NotLeader => on_not_leader(link, op, servers, groups),
        Refusal::WrongGroup { epoch, .. } => {
            // The retry keeps its sequence number, which is safe because a split hands the cached replies on with the keys.
            servers.note_epoch(now, link, epoch);
            let Some(map) = &servers.map else { return Step::Wait };
            // If the newer map has arrived before this refusal, retry at once.
            if partition_for(map, op).is_none_or(|partition| partition.group != op.group) {
                retry_or_pause(op)
            } else {
                // Ask whatever the epoch, since an unpublished split does not change it.
                servers.ask(now, link);
                // A daemon that has only passed the refusal on may never learn of that split.
                op.switch_daemon();
                PAUSE
            }
        }
        Refusal::NotReady => {
            op.switch_daemon();
            retry_or_pause(op)
        }
        Refusal::Overloaded => match (&op.work, op.state) {
            // The leader keeps the request's place in the queue, and a pause would leave the keys unused.
            (work, State::Sent(since)) if work.takes_latch() && now - since >= QUEUED_TAKE_MIN => {
                Step::Reroute
            }
            // A parallel `Prepare` must not wait for a key, because its try may hold locks in later partitions.
            (Work::Part(part), _) if part.options.is_immediate => Step::Fail(Error::Refused(refusal)),
            _ => Step::KeyBusy,
        },
        // Retry later, since the cluster may be replacing the missing replicas.
        Refusal::TooFewReplicas { .. } => Step::BackOff(Backoff::Transient),
        Refusal::HistoryForked { history } => {
            servers.ask_above(now, link, Epoch(0));
            if op.history < history
                && op.bound.is_some_and(|bound| bound != Bound::any_history(bound.cluster))
            {
                // The new history may lack the cached reply, so a retry there could apply the write twice.
                groups.drop_sessions_of(op.group);
                return Step::Fail(op.forked(history));
            }
            // This daemon may be isolated and unaware of the current history, so try another one.
            op.switch_daemon();
            PAUSE
        }
        // The client enforces the session window, so this happens only if its key was replaced by another user's. Recover
        // with a new session.
        _ if refusal == Refusal::OutOfWindow
            || matches!(&refusal, Refusal::Denied(it) if **it == Denial::Session) =>
        {
            if let Some((session, _)) = op.session {
                groups.drop_session(session);
            }
            end_refused(op, refusal, groups)
        }
        _ if refusal == LONG_VALUE => Step::LongValue,
        _ if refusal.is_final() => end_refused(op, refusal, groups),
        _ => unlisted_variant(),
    }
}

fn on_not_leader(link: LinkId, op: &mut Op, servers: &Servers, groups: &mut Groups) -> Step {
    let group = groups.get_or_default(op.group);
    if group.leader == servers.get(link).map(|server| server.node) {
        group.leader = None;
    }
    let Some(leader) = group.leader else {
        op.switch_daemon();
        return PAUSE;
    };
    if servers.endpoint.link_to(leader).is_some_and(|link| servers.suitability(link) == Suitability::Good) {
        op.turns = 0;
    } else {
        // There is no usable link to the leader, so try another daemon, which may forward the request.
        op.switch_daemon();
    }
    retry_or_pause(op)
}

/// Retries at once up to [`IMMEDIATE_RETRIES`] times, and then with back-off.
const fn retry_or_pause(op: &mut Op) -> Step {
    if op.immediate_retries >= IMMEDIATE_RETRIES {
        return PAUSE;
    }
    op.immediate_retries += 1;
    Step::Reroute
}

/// Handles a refusal that a retry cannot fix.
pub(super) fn end_refused(op: &Op, refusal: Refusal, groups: &Groups) -> Step {
    match op.work {
        // The queued writes can wait for the group's other sessions.
        Work::Open if groups.has_sessions(op.group) => Step::BackOff(Backoff::Transient),
        // Safe to fail: if an unanswered attempt did open a session, that session simply expires unused.
        Work::Open => Step::OpenRefused(refusal),
        // Another attempt may still apply, so reporting the refusal would claim too much. Ask again until the deadline.
        _ if op.may_be_appended() && !op.work.is_idempotent() => Step::BackOff(Backoff::Transient),
        _ => Step::Fail(Error::Refused(refusal)),
    }
}
