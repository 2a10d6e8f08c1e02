//! Clients of a node: requests, forwarding, answers, the map, administrators.

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::batch;
use haystack_wire::codec::{DecodeError, decode_whole};
use haystack_wire::frame::Class;
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::keys::Rights;
use haystack_wire::link::LinkId;
use haystack_wire::message::admin::{AdminReply, AdminRequest};
use haystack_wire::message::client::{Outcome, Refusal, Reply, Request, RequestBody, RouteHint};
use haystack_wire::message::{ClientMessage, ForwardToken, PeerMessage, ReplyMessage, ServerMessage};
use slog::warn;

use super::orders::Asker;
use super::{Node, relay};
use crate::group::{Group, Handled, Origin, Out};

impl Node {
    /// What a client's link delivers: a message, or a batch of requests.
    pub(super) fn on_client_bytes(&mut self, now: Instant, link: LinkId, rights: Rights, bytes: &Bytes) {
        let is_batch = batch::is_batch(bytes);
        if is_batch && !self.allowance.take_batch(bytes.len()) {
            self.stats.drop_excess += 1;
            return;
        }
        let read = batch::read(bytes, |message| {
            if is_batch && !matches!(message, ClientMessage::Request(_)) {
                return Err(DecodeError::Invalid("batch"));
            }
            self.on_client_message(now, link, rights, message);
            Ok(())
        });
        match read {
            Ok(()) => {}
            Err(_) if decode_whole::<PeerMessage>(bytes, "peer message").is_ok() => {
                self.stats.drop_not_a_peer += 1
            }
            Err(_) => self.stats.drop_malformed += 1,
        }
    }

    fn on_client_message(&mut self, now: Instant, link: LinkId, rights: Rights, message: &ClientMessage) {
        match *message {
            ClientMessage::Request(ref request) => {
                self.stats.requests += 1;
                self.on_request(now, Origin { link, token: None, since: now }, rights, request);
            }
            // Who may administer is trusted, and does not say an order twice.
            _ if !(rights.admin && is_order(message) || self.allowance.take_question()) => {
                self.stats.drop_excess += 1
            }
            ClientMessage::MapRequest { id, held } => {
                let map = self.map.as_ref().filter(|map| map.epoch > held).cloned();
                self.send_server(link, &ServerMessage::Map { id, map });
            }
            ClientMessage::Admin { id, ref request } => match request {
                AdminRequest::Status => self.gather(now, link, id),
                AdminRequest::Order { .. } if !rights.admin => {
                    self.send_server(link, &ServerMessage::Admin { id, reply: forbidden() });
                }
                AdminRequest::Order { .. } | AdminRequest::Plans | AdminRequest::Settings => {
                    self.on_order(now, Asker::Client { link, id }, request);
                }
                _ => {
                    let reply = self.on_admin(now, rights, request);
                    self.send_server(link, &ServerMessage::Admin { id, reply });
                }
            },
        }
    }

    /// A request, from a client of ours or forwarded. A forwarded one is forwarded once more at most, and only to a
    /// leader that this node hears.
    pub(super) fn on_request(&mut self, now: Instant, origin: Origin, rights: Rights, request: &Request) {
        self.note_served(now);
        let (id, group_id) = (request.id, request.group);
        let is_command = matches!(request.body, RequestBody::Command(_));
        let headroom = if is_command { self.limiter.headroom(&self.groups, group_id) } else { None };
        let leader = match self.groups.get_mut(&group_id) {
            Some(group) => {
                self.dirty.insert(group_id);
                group.set_headroom(headroom);
                let reserved = group.reserved_bytes();
                let gremlin = self.outbox.gremlin.as_mut();
                let handled = match gremlin.and_then(|gremlin| gremlin.forgets().then_some(gremlin)) {
                    None => group.on_request(now, origin, rights, request, &mut self.sink),
                    Some(gremlin) => {
                        group.forget_an_answer(true);
                        let handled = group.on_request(now, origin, rights, request, &mut self.sink);
                        gremlin.done.answer_forgotten += u64::from(!group.forget_an_answer(false));
                        handled
                    }
                };
                if group.reserved_bytes() > reserved {
                    self.limiter.handle_admitted(group, group.reserved_bytes() - reserved);
                } else if headroom.is_some() && self.sink.back().is_some_and(is_refused_as_full) {
                    self.stats.writes_refused_full += 1;
                    self.limiter.handle_refused(now, group, self.map.as_ref());
                }
                match handled {
                    Handled::Taken if self.sink.is_empty() => return,
                    Handled::Taken => {
                        self.drain_sink(now);
                        return;
                    }
                    Handled::NotLeader(leader) => leader,
                }
            }
            None => self.any_replica(now, group_id),
        };
        let hint = self.hint(group_id, leader);
        let reached = leader.filter(|leader| self.reaches(now, *leader));
        let to = match origin.token {
            // Perhaps another replica reaches a leader that this node does not.
            None => {
                let other = || self.any_reached(now, self.replicas_of(group_id).to_vec());
                reached.or_else(other).or(leader)
            }
            Some(token) => reached.filter(|_| relay::may_go_on(token)),
        };
        let refusal = match to {
            Some(to) if origin.token.is_some() || may(rights, request) => {
                match self.forward(now, origin, to, request) {
                    Ok(()) => return,
                    Err(refusal) => refusal,
                }
            }
            Some(_) => Refusal::Forbidden,
            None if leader.is_some() => Refusal::NotLeader,
            None => Refusal::NotReady,
        };
        self.send_reply(now, origin, Reply { id, hint: Some(hint), outcome: Outcome::Refused(refusal) });
    }

    fn hint(&self, group: GroupId, leader: Option<NodeId>) -> RouteHint {
        RouteHint { epoch: self.epoch(), group, leader }
    }

    /// A replica to ask where this node has none: the leader that an answer named last, else one that answers. A link alone
    /// says nothing, since it outlives its process; nor does an answer that names who has left the group since, as two
    /// that left may name each other for ever.
    pub(super) fn any_replica(&mut self, now: Instant, group: GroupId) -> Option<NodeId> {
        let replicas = self.replicas_of(group);
        let named = self.routes.get(&group).copied();
        let named = named.filter(|node| replicas.contains(node) && self.answers(now, *node));
        named.or_else(|| {
            let replicas = self.replicas_of(group).to_vec();
            let far = replicas.iter().copied().find(|node| *node != self.id() && self.answers(now, *node));
            self.any_reached(now, replicas).or(far)
        })
    }

    fn forward(
        &mut self,
        now: Instant,
        origin: Origin,
        to: NodeId,
        request: &Request,
    ) -> Result<(), Refusal> {
        let Some(link) = self.endpoint.link_to(to) else { return Err(Refusal::NotLeader) };
        let token = match origin.token {
            None => ForwardToken(origin.link.0),
            Some(token) => self.relays.open(origin.link, token),
        };
        let bytes = self.outbox.encode(&PeerMessage::Forward { token, request: request.clone() });
        // A full link took nothing: the refusal is definite.
        self.endpoint.send(now, link, Class::Client, bytes).map_err(|_| Refusal::Overloaded)?;
        self.stats.forwarded += 1;
        Ok(())
    }

    /// Sends the replies to this node's own clients that are first in the sink, from where they lie: they come by the hundred.
    pub(super) fn drain_replies(&mut self, now: Instant) {
        let mut sent = 0;
        for out in &self.sink {
            let Out::Reply { origin: Origin { link, token: None, since }, reply } = out else { break };
            self.served.note(now.saturating_since(*since), &reply.outcome);
            if self.endpoint.send_batched(*link, &ReplyMessage(reply)).is_err() {
                self.stats.drop_reply += 1;
            }
            sent += 1;
        }
        if sent > 0 {
            self.sink.drain(..sent);
        }
    }

    pub(super) fn send_reply(&mut self, now: Instant, origin: Origin, reply: Reply) {
        match origin.token {
            None => self.send_server(origin.link, &ServerMessage::Reply(reply)),
            // A client may ask for gigabytes at once: what the link will not take is not even written down.
            Some(_) if reply.outcome.payload() > self.endpoint.capacity(origin.link, Class::Client) => {
                self.stats.drop_reply += 1;
            }
            Some(token) => {
                let bytes = self.outbox.encode(&PeerMessage::Forwarded { token, reply });
                if self.endpoint.send(now, origin.link, Class::Client, bytes).is_err() {
                    self.stats.drop_reply += 1;
                }
            }
        }
    }

    /// The answer to a request that this node forwarded goes to whoever sent that, if it is still there.
    pub(super) fn on_forwarded(&mut self, now: Instant, token: ForwardToken, reply: Reply) {
        if let Some(RouteHint { group, leader, .. }) = reply.hint
            && self
                .map
                .as_ref()
                .is_some_and(|map| map.partitions.iter().any(|partition| partition.group == group))
        {
            // Who knows no leader may be cut off from it, and is not the one to ask next.
            match leader {
                Some(leader) => self.routes.insert(group, leader),
                None => self.routes.remove(&group),
            };
        }
        if !relay::may_go_on(token) {
            if let Some((link, token)) = self.relays.close(token) {
                self.send_reply(now, Origin { link, token: Some(token), since: now }, reply);
            }
            return;
        }
        self.send_server(LinkId(token.0), &ServerMessage::Reply(reply));
    }

    pub(super) fn send_server(&mut self, link: LinkId, message: &ServerMessage) {
        if self.endpoint.send_batched(link, message).is_err() {
            self.stats.drop_reply += 1;
        }
    }

    /// What this daemon answers by itself.
    pub(super) fn on_admin(&mut self, now: Instant, rights: Rights, request: &AdminRequest) -> AdminReply {
        match request {
            AdminRequest::Status => AdminReply::Status(Box::new(self.status(now))),
            AdminRequest::Events { from } => AdminReply::Events(self.feed.from(now, *from)),
            // Only the coordinator answers these.
            AdminRequest::Order { .. } | AdminRequest::Plans | AdminRequest::Settings => {
                self.no_coordinator(now)
            }
            AdminRequest::AbandonOldData | AdminRequest::Recover { .. } if !rights.admin => forbidden(),
            AdminRequest::Recover { group, history } => self.recover(now, *group, *history),
            AdminRequest::AbandonOldData if let Some(why) = self.holds_what_is_left() => {
                AdminReply::Refused(why)
            }
            AdminRequest::AbandonOldData => {
                let old = self.founding.has_old_data();
                match self.founding.abandon(now) {
                    Ok(done) => {
                        if old {
                            warn!(self.log, "old data is abandoned by an administrator");
                        }
                        self.settle(now);
                        AdminReply::Done(done)
                    }
                    Err(why) => AdminReply::Refused(why),
                }
            }
        }
    }
}

impl Node {
    /// Groups here of which no majority answers are as good as lost, but only an administrator can know whether for
    /// good, and this process must end before it can be part of anything new.
    fn holds_what_is_left(&self) -> Option<String> {
        let silent = |group: &&Group| group.live() < group.replicas().len() / 2 + 1;
        let all = self.groups.len();
        let lost = self.groups.values().filter(silent).count();
        (lost > 0).then(|| {
            format!(
                "this daemon holds its part of the cluster's data, and of {lost} of its {all} partitions no majority of \
                 replicas answers. If the other daemons are only cut off, nothing is lost: let them reach each other. If \
                 they are gone for good, DO NOT STOP THIS DAEMON: `haystackctl recover` lets it go on with what it has. \
                 Only if all data is to be given up, stop or restart this daemon and all others of the cluster that \
                 still run, and ask again"
            )
        })
    }
}

/// Whether a message is to change the cluster.
const fn is_order(message: &ClientMessage) -> bool {
    let ClientMessage::Admin { request, .. } = message else { return false };
    matches!(
        request,
        AdminRequest::Order { .. } | AdminRequest::AbandonOldData | AdminRequest::Recover { .. }
    )
}

const fn is_refused_as_full(out: &Out) -> bool {
    matches!(out, Out::Reply { reply: Reply { outcome: Outcome::Refused(Refusal::Full), .. }, .. })
}

fn forbidden() -> AdminReply {
    AdminReply::Refused("this key has no right to administer the cluster".to_owned())
}

/// Rights end where the client's link ends: the leader trusts the forwarder's judgement.
const fn may(rights: Rights, request: &Request) -> bool {
    match request.body {
        RequestBody::Command(_) => rights.write,
        RequestBody::Get { .. } | RequestBody::Scan { .. } => rights.read,
    }
}
