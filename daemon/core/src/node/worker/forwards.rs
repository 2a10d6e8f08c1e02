//! Holds forwarded commands while this daemon's executor runs them (docs/internals/redis.md#forwarding).
//!
//! An attempt whose payload is held is never refused afterwards, because its origin would send the payload again.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::arena::detached;
use haystack_wire::ids::{Epoch, GroupId, HistoryId, SessionId};
use haystack_wire::keys::Rights;
use haystack_wire::message::client::{Outcome, Refusal, Reply, Request, RequestBody, RouteHint};
use haystack_wire::message::data::UNCOMMITTED;
use haystack_wire::message::forward::{
    FORWARD_HOLD_MAX_MS, ForwardRequest, Forwarded, Number, PAYLOAD_BYTES_MAX, wrap_reply,
};

use super::Worker;
use super::throttle::has_room;
use crate::group::{Group, Handled, Out, ReplyTo, is_permitted};
use crate::store::Admitted;

/// The maximum number of held commands. Further ones are refused as `Overloaded`.
const HELD_MAX: usize = 16_384;
/// The maximum bytes of the held commands' payloads and keys.
const HELD_BYTES_MAX: usize = 64 << 20;

/// An attempt that waits for its reply.
#[derive(Clone, Copy, Debug)]
struct Waiter {
    to: ReplyTo,
    id: u64,
    group: GroupId,
}

#[derive(Debug)]
struct Held {
    /// The latest attempt, whose route is the most likely to work.
    waiter: Waiter,
    history: HistoryId,
    number: Number,
    /// Empty once the executor has taken it.
    payload: Bytes,
    /// The command that fences the number.
    fence: Bytes,
    bytes: usize,
    deadline: Instant,
}

#[derive(Debug, Default)]
pub(in crate::node) struct Forwards {
    has_executor: bool,
    /// By handle, which is also the order of arrival and of the deadlines.
    held: BTreeMap<u64, Held>,
    handles: BTreeMap<(HistoryId, SessionId, u64), u64>,
    next_handle: u64,
    /// The executor has taken the commands below this handle.
    taken_below: u64,
    bytes: usize,
}

impl Forwards {
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    fn find(&mut self, history: HistoryId, number: Number) -> Option<&mut Held> {
        self.held.get_mut(self.handles.get(&(history, number.session, number.seq))?)
    }

    fn has_room_for(&self, bytes: usize, allowance: u64) -> bool {
        self.held.len() < HELD_MAX && has_room(self.bytes, bytes, allowance.min(HELD_BYTES_MAX as u64))
    }

    fn insert(&mut self, held: Held) {
        self.bytes += held.bytes;
        self.handles.insert((held.history, held.number.session, held.number.seq), self.next_handle);
        self.held.insert(self.next_handle, held);
        self.next_handle += 1;
    }

    fn remove(&mut self, handle: u64) -> Option<Held> {
        let held = self.held.remove(&handle)?;
        self.bytes -= held.bytes;
        self.handles.remove(&(held.history, held.number.session, held.number.seq));
        Some(held)
    }

    /// A command that is overdue, or that no executor will take.
    fn next_abandoned(&self, now: Instant) -> Option<u64> {
        let overdue = self.held.first_key_value().filter(|(_, held)| held.deadline <= now);
        let untaken = self.held.range(self.taken_below..).next().filter(|_| !self.has_executor);
        overdue.or(untaken).map(|(handle, _)| *handle)
    }

    pub(in crate::node) const fn set_executor(&mut self, has_executor: bool) {
        self.has_executor = has_executor;
    }

    pub(in crate::node) fn has_untaken(&self) -> bool {
        self.held.last_key_value().is_some_and(|(handle, _)| *handle >= self.taken_below)
    }

    #[inline]
    pub(in crate::node) fn take(&mut self) -> Option<Forwarded> {
        let Self { held, taken_below, next_handle, .. } = self;
        if taken_below == next_handle {
            return None;
        }
        let (&handle, held) = held.range_mut(*taken_below..).next()?;
        *taken_below = handle + 1;
        let payload = std::mem::take(&mut held.payload);
        Some(Forwarded { handle, group: held.waiter.group, number: held.number, payload })
    }
}

impl Worker {
    /// Handles a request whose `command` has the tag of a [`ForwardRequest`].
    #[inline(never)]
    pub(super) fn on_forward(
        &mut self,
        now: Instant,
        to: ReplyTo,
        rights: Rights,
        request: &Request,
        command: &Bytes,
    ) -> Handled {
        if !is_permitted(rights, request) {
            return self.refuse(to, request, Refusal::Forbidden);
        }
        let Some(forward) = ForwardRequest::of(command) else {
            return self.refuse(to, request, Refusal::Malformed);
        };
        if let Err(refusal) = self.check_disk(request) {
            return self.refuse(to, request, refusal);
        }
        let number = forward.number();
        let fence = forward.fence();
        let history = request.history;
        let waiter = Waiter { to, id: request.id, group: request.group };
        let led = self.groups.get_mut(&request.group).filter(|it| it.leads() && it.history() == history);
        let admitted = led.map(|group| group.admit_forward(now, number.session, &fence));
        if let (Some(admitted), Some(held)) = (&admitted, self.forwards.find(history, number)) {
            held.waiter = waiter;
            let known =
                if let Ok(Admitted::Answer(outcome)) = admitted { outcome.clone() } else { Outcome::Held };
            self.reply_to_origin(waiter, known);
            return Handled::Taken;
        }
        let (Some(admitted), Some(payload)) = (admitted, forward.payload) else {
            // A leader appends the fence. Any other replica refuses it, or has the caller pass on the original request.
            return self.handle_request(
                now,
                to,
                rights,
                &Request { body: RequestBody::Command(fence), ..*request },
            );
        };
        let bytes = payload.len() + fence.len();
        let outcome = match admitted {
            Err(refusal) => Outcome::Refused(refusal),
            Ok(Admitted::Answer(outcome)) => outcome,
            // This needs no fence: all earlier attempts were refused, and no later one has the payload.
            Ok(_) if !self.forwards.has_executor => Outcome::NeverApplies,
            Ok(_) if !self.forwards.has_room_for(bytes, self.allowances.long_waiting) => {
                Outcome::Refused(Refusal::Overloaded)
            }
            Ok(_) => {
                self.load.count(now, &to, request);
                let payload = detached(&payload);
                let deadline = now + Duration::from_millis(FORWARD_HOLD_MAX_MS.into());
                self.forwards.insert(Held { waiter, history, number, payload, fence, bytes, deadline });
                return Handled::Taken;
            }
        };
        self.reply_to_origin(waiter, outcome);
        Handled::Taken
    }

    pub(in crate::node) fn answer_forwarded(&mut self, handle: u64, answer: Option<Bytes>) {
        let Some(Held { waiter, history, number, fence, .. }) = self.forwards.remove(handle) else { return };
        if let Some(answer) = answer.filter(|answer| answer.len() <= PAYLOAD_BYTES_MAX) {
            return self.reply_to_origin(
                waiter,
                Outcome::Executed { at: UNCOMMITTED, decision: wrap_reply(&answer) },
            );
        }
        // In another history, the session's ID may belong to another client.
        let owner = self.map.as_ref().and_then(|map| map.partition_of(number.slot));
        if owner.is_some_and(|owner| owner.history == history) {
            self.outputs.push_back(Out::Call { from: waiter.group, slot: number.slot, call: fence });
        }
        // That fence may be refused or lost, so the origin asks for the result in an attempt of its own.
        self.reply_to_origin(waiter, Outcome::Abandoned);
    }

    pub(super) fn expire_forwards(&mut self, now: Instant) {
        while let Some(handle) = self.forwards.next_abandoned(now) {
            self.answer_forwarded(handle, None);
        }
    }

    fn reply_to_origin(&mut self, Waiter { to, id, group }: Waiter, outcome: Outcome) {
        // Clients take the sender of a reply without a hint for the leader.
        let leader = self.group(group).is_some_and(Group::leads).then_some(self.me);
        let epoch = self.map.as_ref().map_or(Epoch(0), |map| map.epoch);
        let hint = (to.forwarded || leader.is_none()).then_some(RouteHint { epoch, group, leader });
        self.outputs.push_back(Out::Reply { reply_to: to, reply: Reply { id, hint, outcome } });
    }
}
