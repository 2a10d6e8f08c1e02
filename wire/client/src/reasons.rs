//! Undoes [`Outcome::without_reasons`], for replies that a daemon of 0.6.0 has sent or passed on.
//!
//! The link's level cannot tell which replies those are, since a newer daemon may relay the reply of an older leader.
//!
//! Only the gateway sends requests that a leader may decline. It has all rights, so `Forbidden` has no other meaning for
//! them. If several reasons are possible, a wrong choice costs another attempt, since none of them has any effect.

use haystack_wire::message::client::{Decline, Outcome, Refusal};
use haystack_wire::message::data::Response;
use haystack_wire::message::fetch::KeyRequest;
use haystack_wire::message::latch::CommitOptions;

use crate::data::Request;
use crate::work::Work;

#[inline]
pub(super) fn restore(work: &Work, outcome: &mut Outcome) {
    match (work, outcome) {
        (_, Outcome::Refused(refusal @ Refusal::Forbidden)) => {
            *refusal = decline_of(work).map_or(Refusal::Forbidden, Refusal::Declined);
        }
        (Work::Request(request), Outcome::Response(response)) => match (request, &**response) {
            (Request::Keys(KeyRequest::Progress(_)), &Response::Count(count)) => {
                **response = Response::Progress(count > 0);
            }
            (Request::Track(_), &Response::Count(token)) => **response = Response::Tracker(token),
            (Request::Track(_), Response::HistoryLost) => **response = Response::Ended,
            _ => {}
        },
        _ => {}
    }
}

#[cold]
fn decline_of(work: &Work) -> Option<Decline> {
    let of_options = |options: CommitOptions, is_guarded: bool| {
        if !options.no_unacked.is_empty() {
            Some(Decline::Unacked)
        } else if options.is_merged && (!is_guarded || options.latch.is_some()) {
            // A guard is unlikely to fail under a latch.
            Some(Decline::Watched)
        } else {
            is_guarded.then_some(Decline::Guard)
        }
    };
    match work {
        Work::Request(Request::Add(_)) => Some(Decline::BlindWrite),
        Work::Part(part) => of_options(part.options, part.guard.is_some()),
        Work::Commit(coordinator) => {
            let commit = &coordinator.commit;
            of_options(commit.options, !commit.absences.is_empty())
                .or(commit.options.is_immediate.then_some(Decline::Contended))
                .or((!commit.after.is_empty()).then_some(Decline::Predecessors))
        }
        _ => None,
    }
}
