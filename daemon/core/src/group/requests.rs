//! Requests at a replica: admitted, proposed, read, refused, answered.

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::keys::Rights;
use haystack_wire::message::broadcast::{Entry, EntryKind};
use haystack_wire::message::client::{Outcome, Refusal, Reply, Request, RequestBody};

use super::machine::Machine;
use super::proposals::Proposal;
use super::reads::{self, Read};
use super::{Group, Handled, Out, ReplyTo, Sink};
use crate::broadcast::{ProposeError, Role};
use crate::mutation::mutated;
use crate::store::{Admission, Admitted};

/// Whether a key with these rights may make the request.
pub(crate) const fn is_permitted(rights: Rights, request: &Request) -> bool {
    match request.body {
        RequestBody::Command(_) => rights.write,
        RequestBody::Get { .. } | RequestBody::Scan { .. } => rights.read,
    }
}

impl Group {
    /// A request. The caller forwards what this replica does not lead.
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
        // A learner that has not got everything yet would call keys absent that are years old.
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
        match self.broadcast.role() {
            Role::Follower { .. } => return Handled::NotLeader(self.leader_elsewhere()),
            Role::Leader { ready: false, .. } => return self.refuse(reply_to, id, Refusal::NotReady, sink),
            Role::Leader { ready: true, .. } => {}
        }
        match &request.body {
            RequestBody::Command(command) => self.on_command(now, reply_to, id, command, forgets_reply, sink),
            RequestBody::Get { key, .. } => {
                self.on_read(now, reply_to, id, reads::What::Get(key.clone()), sink)
            }
            RequestBody::Scan { slots, after, limit } => {
                let what = reads::What::Scan { slots: *slots, after: after.clone(), limit: *limit };
                self.on_read(now, reply_to, id, what, sink)
            }
        }
    }

    fn on_command(
        &mut self,
        now: Instant,
        reply_to: ReplyTo,
        id: u64,
        command: &Bytes,
        mut forgets_reply: impl FnMut() -> bool,
        sink: &mut Sink,
    ) -> Handled {
        let admission = match self.admit(command) {
            Ok(Admitted::Append(admission)) => admission,
            Ok(Admitted::Answer(_)) | Err(Refusal::OutOfWindow) if forgets_reply() => Admission::default(),
            Ok(Admitted::Answer(outcome)) => {
                self.reply(reply_to, id, outcome, sink);
                return Handled::Taken;
            }
            Err(refusal) => return self.refuse(reply_to, id, self.with_epoch(refusal), sink),
        };
        if let Some((answer, needed)) = self.lacks_writers() {
            return self.refuse(reply_to, id, Refusal::TooFewReplicas { answer, needed }, sink);
        }
        match self.broadcast.propose(Entry { kind: EntryKind::Command, body: command }) {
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

    fn on_read(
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
            self.serve(reads::Asked { at: self.broadcast.applied(), reads: [read].into() }, sink);
            return Handled::Taken;
        }
        match self.reads.push(read, mutated!(self, ReadNonceReused)) {
            Ok(()) => Handled::Taken,
            Err(_) => self.refuse(reply_to, id, Refusal::Overloaded, sink),
        }
    }

    /// Serves what waits if this leader has a lease, and else begins a round for it. `now` is later than any of it came.
    pub(super) fn start_read_round(&mut self, now: Instant, sink: &mut Sink) {
        let Some(floor) = self.broadcast.read_floor() else { return };
        let settled = mutated!(self, ReadBeforeFloor) || self.broadcast.decided() >= floor;
        if !settled || self.is_over() || !self.reads.has_waiting() {
            return;
        }
        if self.has_lease(now) {
            let asked = self.reads.take_waiting(self.broadcast.decided());
            return self.serve(asked, sink);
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

    /// The state machine knows its slots, but not the map.
    fn with_epoch(&self, refusal: Refusal) -> Refusal {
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
        // Only a forwarded or refused request needs to learn the way.
        let lost = matches!(&outcome, Outcome::Refused(Refusal::NotLeader | Refusal::NotReady));
        let hint = (reply_to.forwarded || lost).then(|| self.hint());
        sink.push_back(Out::Reply { reply_to, reply: Reply { id, hint, outcome } });
    }

    /// Serves reads whose round proved that this leader was the leader after they arrived.
    pub(super) fn serve(&mut self, asked: reads::Asked, sink: &mut Sink) {
        if self.is_over() {
            // Others may write in the next view already.
            for read in asked.reads {
                self.refuse(read.reply_to, read.id, Refusal::NotReady, sink);
            }
            return;
        }
        assert!(self.broadcast.applied() >= asked.at, "a decided prefix is applied at once");
        let at = self.broadcast.applied();
        let Machine::Data(store) = &self.machine else { return };
        for read in asked.reads {
            let outcome = match read.what {
                // A key of another group is not absent: it is not ours to say.
                reads::What::Get(key) => match store.owned_slot(&key) {
                    Ok(_) => Outcome::Read { at, found: store.get(&key) },
                    Err(refusal) => Outcome::Refused(self.with_epoch(refusal)),
                },
                reads::What::Scan { slots, after, limit } if slots == store.slots() => {
                    let (pairs, more) = store.scan(after.as_deref(), limit as usize);
                    Outcome::Page { at, pairs, more }
                }
                // A page would leave out what was given away, and nobody would notice.
                reads::What::Scan { slots, .. } => {
                    let slot = if slots.first == store.slots().first { slots.last } else { slots.first };
                    Outcome::Refused(Refusal::WrongGroup { slot, epoch: self.epoch })
                }
            };
            self.reply(read.reply_to, read.id, outcome, sink);
        }
    }
}
