//! Passes the messages of other nodes to the components that handle them.

use bytes::Bytes;
use haystack_wire::ids::NodeId;
use haystack_wire::keys::Rights;
use haystack_wire::link::LinkId;
use haystack_wire::message::PeerMessage;
use haystack_wire::message::access::Caller;
use haystack_wire::message::client::Request;
use haystack_wire::message::election::ReadVote;
use haystack_wire::message::view::ViewMessage;
use haystack_wire::{Instant, batch};

use crate::group::ReplyTo;
use crate::node::control::Context;
use crate::node::router::Requester;
use crate::node::{Asker, Node};

impl Node {
    /// Handles a delivery on a peer's link: either one message or a batch.
    #[inline(never)]
    pub(in crate::node) fn on_peer_bytes(&mut self, now: Instant, link: LinkId, from: NodeId, bytes: &Bytes) {
        let mut messages = std::mem::take(&mut self.batch);
        if batch::read_into(bytes, &mut messages).is_err() {
            self.transport.count_malformed();
        }
        self.worker.prefetch_messages(&messages);
        for message in messages.drain(..) {
            match message {
                PeerMessage::Broadcast { group, view, message } => {
                    self.worker.handle_broadcast(now, from, group, view, message)
                }
                other => self.on_peer_message(now, link, from, other),
            }
            self.drain_worker(now);
        }
        self.batch = messages;
    }

    /// Handles any message but a `Broadcast`.
    #[inline(never)]
    fn on_peer_message(&mut self, now: Instant, link: LinkId, from: NodeId, message: PeerMessage) {
        match message {
            PeerMessage::Heartbeats(heartbeats) => self.worker.handle_heartbeats(now, from, &heartbeats),
            PeerMessage::CheckLeader(mut checks) => {
                checks.retain(|check| self.worker.confirms(from, check));
                if !checks.is_empty() {
                    self.transport.send_urgent(now, from, &PeerMessage::LeaderConfirmed(checks));
                }
            }
            PeerMessage::LeaderConfirmed(checks) => self.worker.handle_confirmations(now, from, checks),
            PeerMessage::SnapshotPull { group, .. }
            | PeerMessage::SnapshotPiece { group, .. }
            | PeerMessage::SnapshotGone { group, .. }
            | PeerMessage::SnapshotShare { group, .. } => {
                self.worker.handle_snapshot(now, from, group, message)
            }
            PeerMessage::Audit { group, view, index, digest } => {
                self.worker.handle_audit(from, group, view, index, digest)
            }
            PeerMessage::StampAge { group, stamp, age } => {
                self.worker.handle_stamp_age(now, from, group, stamp, age)
            }
            PeerMessage::Vacant { group, view } => self.worker.handle_vacant(now, from, group, view),
            PeerMessage::Memory(report) => self.worker.handle_memory_report(from, report),
            PeerMessage::Caches(report) => self.worker.handle_cache_report(from, *report),
            PeerMessage::Recency(message) => self.worker.handle_recency(now, from, *message),
            PeerMessage::View(message) => self.on_view_message(now, from, message),
            PeerMessage::Forward { token, request } => {
                self.on_forward(
                    now,
                    from,
                    Requester::Peer(link, token).reply_to(now, Caller::TRUSTED),
                    None,
                    &request,
                );
            }
            PeerMessage::VotedForward { token, vote, request } => {
                let to = Requester::Peer(link, token).reply_to(now, Caller::TRUSTED);
                self.on_forward(now, from, to, Some(vote), &request);
            }
            PeerMessage::ForwardFor { token, caller, vote, request } => {
                self.on_forward(
                    now,
                    from,
                    Requester::Peer(link, token).reply_to(now, caller),
                    vote,
                    &request,
                );
            }
            PeerMessage::Forwarded { token, reply } => {
                self.router.handle_forwarded(&mut self.transport, self.control.cluster(), token, reply);
                self.drain_responses(now);
            }
            PeerMessage::Inspect { token, id, is_admin, question } => {
                let cx = &mut Context { now, transport: &mut self.transport, worker: &mut self.worker };
                let asker = Asker { from: Requester::Peer(link, token), id };
                self.inspector.handle(cx, asker, is_admin, *question);
            }
            PeerMessage::Inspected { token, id, findings } => {
                self.answer_inspection(now, Asker { from: Requester::Client(LinkId(token.0)), id }, *findings)
            }
            other => self.with_control(now, |control, cx| control.handle_peer_message(cx, link, from, other)),
        }
    }

    /// Handles a forwarded request. The node that has the client's link has checked its rights and its grant.
    #[inline]
    fn on_forward(
        &mut self,
        now: Instant,
        from: NodeId,
        to: ReplyTo,
        vote: Option<ReadVote>,
        request: &Request,
    ) {
        self.on_request(now, to, Rights::ALL, request);
        if let Some(vote) = vote {
            self.worker.handle_vote(from, vote, to, request);
        }
    }

    #[inline(never)]
    pub(in crate::node) fn on_view_message(&mut self, now: Instant, from: NodeId, message: ViewMessage) {
        match message {
            ViewMessage::Report { report, relayed } => {
                let cx = &mut Context { now, transport: &mut self.transport, worker: &mut self.worker };
                self.control.handle_group_report(cx, report, relayed);
            }
            other => self.worker.handle_view_message(now, from, other),
        }
    }
}
