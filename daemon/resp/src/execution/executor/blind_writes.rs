//! Sends a lone `HSET`, `SADD`, `ZADD` or push to the replicas without reading its key first
//! (docs/internals/partitions.md#blind-writes).
//!
//! This is only a shortcut. The leader declines it if the store is nearly full, if the hash has deadlines, or if a lock, an
//! optimistic transaction or a blocked pop is using the key. Nothing has changed then, and the unit runs as an optimistic
//! transaction, which also produces every error reply.

use std::time::Duration;

use bytes::Bytes;
use haystack_client_core::data::{self, Answer};
use haystack_commands::family::Request;
use haystack_commands::op::Op;
use haystack_wire::message::blind_write::BlindWrite;
use haystack_wire::message::rows::Type;

use super::Executor;
use super::states::State;
use crate::execution::backend::{Backend, Deadline, Failure, Outcome, Owner};
use crate::execution::unit::{Done, Method, Route, Step, Unit};

/// How long the writes to a key run as optimistic transactions after one of its blind writes was declined.
const DECLINED_TIME: Duration = Duration::from_secs(10);

/// The unit's only command, if that is a function. In [`State::Direct`], such a unit is a blind write.
pub(super) fn sole_request(unit: &Unit) -> Option<&Request> {
    if let [Step::Op(Op::Family(request))] = &unit.steps[..] { Some(request) } else { None }
}

impl Executor {
    pub(super) fn blind_write_for(&self, backend: &Backend, unit: &Unit) -> Option<BlindWrite> {
        let request = sole_request(unit)?;
        // A blind write cannot test a watched key, be pipelined, carry a receipt or post a notification.
        let is_plain = unit.method == Method::Any
            && unit.watches().is_empty()
            && unit.order.name.or(unit.order.after).is_none()
            && matches!(unit.route, Route::Open { .. })
            && !backend.audience.classes().covers_commands();
        if !is_plain {
            return None;
        }
        // An optimistic transaction can serve a blocked pop in the same commit as the push.
        let has_pops = self.waiters.has_lines() || !self.parking.is_empty();
        request.blind_write().filter(|write @ BlindWrite { key, .. }| {
            let may_serve_pop = has_pops && matches!(write.kind(), Type::List | Type::SortedSet);
            !may_serve_pop
                && !self.queues.is_busy(key)
                && self.declined_keys.get(key).is_none_or(|until| *until <= backend.now)
        })
    }

    pub(super) fn start_blind_write(&mut self, backend: &mut Backend, unit: Unit, write: BlindWrite) {
        let deadline = Deadline::new(backend.now, unit.deadline, unit.is_pipeline());
        backend.submit(Owner::Direct(unit.owner), data::Request::Add(write), deadline);
        self.states.set(unit.owner, State::Direct(unit, None));
    }

    pub(super) fn end_blind_write(&mut self, backend: &mut Backend, unit: Unit, outcome: Outcome) {
        let request = sole_request(&unit).expect("the unit has started as a blind write");
        match outcome {
            Ok(Answer::Added(count)) => {
                let reply = request.reply_to_blind_write(count.cast_signed());
                self.finish(backend, unit, Ok(Done::Replies(vec![reply])))
            }
            // These outcomes are definite, so running the unit again cannot apply it twice.
            Ok(Answer::Unsuited) | Err(Failure::Declined(_) | Failure::Refused(_)) => {
                let key = &request.keys[0];
                self.declined_keys.insert(
                    Bytes::copy_from_slice(key),
                    backend.now + DECLINED_TIME,
                    key.len(),
                );
                self.retry(backend, unit.for_txn())
            }
            Ok(_) => self.finish(backend, unit, Err(Failure::Uncertain(None))),
            Err(failure) => self.fail(backend, unit, failure),
        }
        self.resume(backend);
    }
}
