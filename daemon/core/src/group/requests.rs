//! Client requests at a replica, from admission to reply.

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::codec::decode_whole;
use haystack_wire::keys::Rights;
use haystack_wire::message::backup::BackupRequest;
use haystack_wire::message::broadcast::{Entry, EntryKind};
use haystack_wire::message::client::{
    BorrowedChange, BorrowedWrite, Outcome, Refusal, Reply, Request, RequestBody,
};
use haystack_wire::message::data::{Call, Kind, Query, Response};

use super::blocked::{Waiter, Work};
use super::machine::Machine;
use super::proposals::Proposal;
use super::reads::{self, Read};
use super::watchers::Watch;
use super::{Group, Handled, Out, ReplyTo, Sink};
use crate::broadcast::{ProposeError, Role};
use crate::mutation::mutated;
use crate::store::{Admission, Admitted, Obstacle};

/// Whether a key with these rights may make the request.
pub(crate) fn is_permitted(rights: Rights, request: &Request) -> bool {
    match &request.body {
        RequestBody::Command(bytes) => match Kind::of(bytes) {
            Kind::Command => rights.write,
            Kind::Call => rights.write && (rights.read || !returns_values(bytes)),
            Kind::Query => rights.read && (rights.admin || !BackupRequest::matches(bytes)),
        },
        RequestBody::Get { .. } | RequestBody::Scan { .. } => rights.read,
    }
}

/// Whether a call reads, apart from what any conditional write or counter reveals.
fn returns_values(call: &Bytes) -> bool {
    match decode_whole(call, "call") {
        Ok(Call::Execute { transaction, .. }) => transaction.ops().any(|op| op.action.is_read()),
        Ok(Call::Prepare { keys, .. }) => keys.iter().any(|wanted| wanted.needs_value),
        Ok(Call::Recover { .. } | Call::Subscribe { .. }) => true,
        Ok(Call::Finish { .. } | Call::Tick { .. } | Call::EndSession { .. } | Call::TrimHistory)
        | Err(_) => false,
    }
}

impl Group {
    /// Handles a client request. On [`Handled::NotLeader`], the caller forwards it.
    pub fn on_request(
        &mut self,
        now: Instant,
        reply_to: ReplyTo,
        rights: Rights,
        request: &Request,
        sink: &mut Sink,
    ) -> Handled {
        self.submit(now, reply_to, rights, request, || false, sink)
    }

    /// [`Self::on_request`] with a fault hook: if `forgets_reply`, a retry is appended although its reply is known.
    pub(crate) fn submit(
        &mut self,
        now: Instant,
        reply_to: ReplyTo,
        rights: Rights,
        request: &Request,
        forgets_reply: impl FnMut() -> bool,
        sink: &mut Sink,
    ) -> Handled {
        let id = request.id;
        if request.history != self.history() {
            return self.refuse(reply_to, id, Refusal::HistoryForked { history: self.history() }, sink);
        }
        if !is_permitted(rights, request) {
            return self.refuse(reply_to, id, Refusal::Forbidden, sink);
        }
        let Machine::Data(store) = &self.machine else {
            return self.refuse(reply_to, id, Refusal::Malformed, sink);
        };
        // A replica that is still catching up would report long-existing keys as absent.
        if let RequestBody::Get { key, stale: true } = &request.body
            && self.broadcast.can_lead()
            && !self.halted
        {
            if let Err(refusal) = store.owned_slot(key) {
                return self.refuse(reply_to, id, self.with_epoch(refusal), sink);
            }
            let outcome = Outcome::Stale {
                view: self.view(),
                at: self.broadcast.applied(),
                age_ms: now.saturating_since(self.leader_heard).as_millis() as u64,
                found: store.get(key),
            };
            self.reply(reply_to, id, outcome, sink);
            return Handled::Taken;
        }
        match (self.broadcast.role(), &request.body) {
            (Role::Leader { ready: true, .. }, _) => {}
            // A frozen state outlasts the leadership.
            (_, RequestBody::Command(bytes)) if BackupRequest::matches(bytes) => {
                return self.on_backup(now, reply_to, id, bytes, sink);
            }
            (Role::Follower { .. }, _) => return Handled::NotLeader(self.leader_elsewhere()),
            (Role::Leader { .. }, _) => return self.refuse(reply_to, id, Refusal::NotReady, sink),
        }
        match &request.body {
            RequestBody::Command(query) if Kind::of(query) == Kind::Query => {
                self.on_query(now, reply_to, id, query, sink)
            }
            RequestBody::Command(command) => self.on_command(now, reply_to, id, command, forgets_reply, sink),
            RequestBody::Get { key, .. } => {
                self.on_read(now, reply_to, id, reads::What::Get(key.clone()), sink)
            }
            RequestBody::Scan { slots, after, limit } => {
                let what =
                    reads::What::Page { slots: *slots, after: after.clone(), limit: *limit, list: None };
                self.on_read(now, reply_to, id, what, sink)
            }
        }
    }

    fn on_query(
        &mut self,
        now: Instant,
        reply_to: ReplyTo,
        id: u64,
        query: &Bytes,
        sink: &mut Sink,
    ) -> Handled {
        if BackupRequest::matches(query) {
            return self.on_backup(now, reply_to, id, query, sink);
        }
        match decode_whole(query, "query") {
            Ok(Query::Read { keys }) => {
                return self.on_read(now, reply_to, id, reads::What::Items(keys), sink);
            }
            Ok(Query::Observe { keys }) => {
                return self.on_read(now, reply_to, id, reads::What::Observe(keys), sink);
            }
            Ok(Query::Count { slots }) => {
                return self.on_read(now, reply_to, id, reads::What::Count(slots), sink);
            }
            Ok(Query::List { slots, prefix, after, limit, values }) => {
                let what = reads::What::Page { slots, after, limit, list: Some((prefix, values)) };
                return self.on_read(now, reply_to, id, what, sink);
            }
            Ok(Query::Watch { history, .. }) if history != self.history() => {
                self.reply(reply_to, id, Response::HistoryLost.into(), sink);
            }
            Ok(Query::Watch { slots, pattern, from, wait_ms, .. }) => {
                self.on_watch(now, reply_to, id, Watch { slots, pattern, from, wait_ms }, sink);
            }
            Err(_) => return self.refuse(reply_to, id, Refusal::Malformed, sink),
        }
        Handled::Taken
    }

    pub(super) fn on_command(
        &mut self,
        now: Instant,
        reply_to: ReplyTo,
        id: u64,
        command: &Bytes,
        mut forgets_reply: impl FnMut() -> bool,
        sink: &mut Sink,
    ) -> Handled {
        if self.headroom.is_some_and(|headroom| headroom.total < 0) {
            self.trim_history(now);
        }
        let admission = match self.admit(command) {
            Err(Refusal::Full) if self.trim_history(now) => {
                return self.refuse(reply_to, id, Refusal::Overloaded, sink);
            }
            Ok(Admitted::Append(admission)) => admission,
            Ok(Admitted::Answer(_)) | Err(Refusal::OutOfWindow) if forgets_reply() => Admission::default(),
            Ok(Admitted::Answer(outcome)) => {
                self.reply(reply_to, id, outcome, sink);
                return Handled::Taken;
            }
            Ok(Admitted::Wait(key)) => {
                let (work, obstacle) = (Work::Command(command.clone()), Some(Obstacle::Lock(key)));
                self.block(now, Waiter { reply_to, id, work, obstacle }, sink);
                return Handled::Taken;
            }
            Err(refusal) => return self.refuse(reply_to, id, self.with_epoch(refusal), sink),
        };
        if let Some((answer, needed)) = self.lacks_writers() {
            return self.refuse(reply_to, id, Refusal::TooFewReplicas { answer, needed }, sink);
        }
        let proposed = if self.needs_stamp(command) {
            self.propose_stamped(now, command)
        } else {
            self.broadcast.propose(Entry { kind: EntryKind::Command, body: command })
        };
        match proposed {
            Ok(index) => {
                self.proposals.push(now, Proposal { index, reply_to, id }, admission);
                Handled::Taken
            }
            Err(ProposeError::Overloaded) => self.refuse(reply_to, id, Refusal::Overloaded, sink),
            Err(ProposeError::NotLeader | ProposeError::Stopped) => {
                self.refuse(reply_to, id, Refusal::NotReady, sink)
            }
        }
    }

    /// Whether a command's result may depend on the time. That of a plain PUT never does.
    fn needs_stamp(&self, command: &Bytes) -> bool {
        let is_conditional = || {
            BorrowedWrite::of(command)
                .is_some_and(|write| !matches!(write.change, BorrowedChange::Put { .. }))
        };
        Kind::of(command) == Kind::Call
            || self.store().is_some_and(|store| store.expiring() > 0) && is_conditional()
    }

    pub(super) fn on_read(
        &mut self,
        now: Instant,
        reply_to: ReplyTo,
        id: u64,
        what: reads::What,
        sink: &mut Sink,
    ) -> Handled {
        let read = Read { reply_to, id, what };
        let early = mutated!(self, LeaseCheckedEarly) && self.has_lease(now);
        if mutated!(self, ReadUnconfirmed) || early {
            self.serve(now, reads::Asked { at: self.broadcast.applied(), reads: [read].into() }, sink);
            return Handled::Taken;
        }
        match self.reads.push(read, mutated!(self, ReadNonceReused)) {
            Ok(()) => Handled::Taken,
            Err(_) => self.refuse(reply_to, id, Refusal::Overloaded, sink),
        }
    }

    /// Serves pending reads under the lease, or starts a round to confirm them. `now` must be later than their arrival.
    pub(super) fn start_read_round(&mut self, now: Instant, sink: &mut Sink) {
        let Some(floor) = self.broadcast.read_floor() else { return };
        // Until the inherited entries are decided, the state may lack writes that an earlier leader acknowledged.
        let settled = mutated!(self, ReadBeforeFloor) || self.broadcast.decided() >= floor;
        if !settled || self.is_over() || !self.reads.has_waiting() {
            return;
        }
        if self.has_lease(now) {
            let asked = self.reads.take_waiting(self.broadcast.decided());
            return self.serve(now, asked, sink);
        }
        if !self.reads.wants_round() {
            return;
        }
        let state = self.state(now);
        let Some(election) = &mut self.election else { return };
        let nonce = election.read_round(now, &state);
        self.reads.begin(nonce, self.broadcast.decided());
        self.pump(now, sink);
    }

    fn has_lease(&mut self, now: Instant) -> bool {
        let state = self.state(now);
        self.election.as_mut().is_some_and(|election| election.has_lease(now, &state))
    }

    /// Adds the map's epoch, which the store does not know, to a `WrongGroup` refusal.
    pub(super) fn with_epoch(&self, refusal: Refusal) -> Refusal {
        match refusal {
            Refusal::WrongGroup { slot, .. } => Refusal::WrongGroup { slot, epoch: self.epoch },
            refusal => refusal,
        }
    }

    pub(super) fn refuse(&self, reply_to: ReplyTo, id: u64, refusal: Refusal, sink: &mut Sink) -> Handled {
        self.reply(reply_to, id, Outcome::Refused(refusal), sink);
        Handled::Taken
    }

    pub(super) fn reply(&self, reply_to: ReplyTo, id: u64, outcome: Outcome, sink: &mut Sink) {
        // Only a client that reached the wrong node needs a routing hint.
        let lost = matches!(&outcome, Outcome::Refused(Refusal::NotLeader | Refusal::NotReady));
        let hint = (reply_to.forwarded || lost).then(|| self.hint());
        sink.push_back(Out::Reply { reply_to, reply: Reply { id, hint, outcome } });
    }
}
