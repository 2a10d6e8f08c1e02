//! Passes the messages of clients to the components that serve them.

use bytes::Bytes;
use haystack_wire::codec::{DecodeError, decode_whole};
use haystack_wire::database::Database;
use haystack_wire::ids::{GroupId, Slot};
use haystack_wire::keys::Rights;
use haystack_wire::level::{Feature, Level};
use haystack_wire::link::LinkId;
use haystack_wire::message::access::Caller;
use haystack_wire::message::admin::AdminReply;
use haystack_wire::message::client::{Refusal, Reply, Request, RequestBody};
use haystack_wire::message::directory::Partition;
use haystack_wire::message::download::DownloadRequest;
use haystack_wire::message::{ClientMessage, ServerMessage};
use haystack_wire::{Instant, batch};

use crate::group::{Handled, ReplyTo};
use crate::node::Node;
use crate::node::accounts::Access;
use crate::node::control::{self, Context};
use crate::node::router::Requester;

impl Node {
    /// Handles a delivery on a client's link: either one message or a batch of requests.
    #[inline(never)]
    pub(in crate::node) fn on_client_bytes(
        &mut self,
        now: Instant,
        link: LinkId,
        access: &Access,
        bytes: &Bytes,
    ) {
        let is_batch = batch::is_batch(bytes);
        if is_batch && !self.router.admits_batch(bytes.len()) {
            return;
        }
        let refusal = self.transport.id_of(link).and_then(|client| self.worker.restore_refusal(client));
        let decoded = batch::read(bytes, |message| {
            match message {
                ClientMessage::Request(request) => {
                    self.router.count_request();
                    let from = Requester::Client(link);
                    match refusal.clone().map_or_else(|| access.admit(request), Err) {
                        Ok((rights, caller)) => {
                            self.on_request(now, from.reply_to(now, caller), rights, request)
                        }
                        Err(refusal) => {
                            self.refuse(now, from.reply_to(now, Caller::default()), request, refusal)
                        }
                    }
                }
                _ if is_batch => return Err(DecodeError::Invalid("batch")),
                _ if !self.router.admits_query(
                    &mut self.transport,
                    link,
                    access.cluster_rights(),
                    message,
                ) => {}
                ClientMessage::MapRequest { id, held } => {
                    self.transport
                        .reply_to_client(link, &ServerMessage::TakesVotes(self.worker.takes_votes()));
                    // A client of the previous release would drop the rest of the batch with an unknown message.
                    let level = self.transport.endpoint().common_level(link).map(Level::new);
                    if level.is_some_and(|level| level.has(Feature::Reservations)) {
                        self.transport.reply_to_client(link, &ServerMessage::Level(self.worker.mode().level));
                    }
                    self.control.handle_map_request(&mut self.transport, &self.worker, link, *id, *held);
                }
                ClientMessage::Maintain { id, request } => {
                    self.with_control(now, |control, cx| control.handle_maintenance(cx, link, *id, *request));
                }
                ClientMessage::SetMode { id, setting } => {
                    let change = control::Request::SetMode(*setting);
                    self.with_control(now, |control, cx| control.handle_change(cx, link, *id, change));
                }
                ClientMessage::Configure { id, change } => {
                    let change = control::Request::Configure(change);
                    self.with_control(now, |control, cx| control.handle_change(cx, link, *id, change));
                }
                ClientMessage::ReadConfig { id } => self.on_read_config(link, *id),
                ClientMessage::ReadActions { id, from } => {
                    self.with_control(now, |control, cx| control.handle_read_actions(cx, link, *id, *from));
                }
                ClientMessage::DeletesPrefix { id, prefix } => self.on_deletes_prefix(now, link, *id, prefix),
                ClientMessage::ReadQuarantine { id } => {
                    self.with_control(now, |control, cx| control.handle_read_quarantine(cx, link, *id));
                }
                ClientMessage::Inspect { id, node, question } => {
                    let cx = &mut Context { now, transport: &mut self.transport, worker: &mut self.worker };
                    let cluster = self.control.cluster();
                    let question = (**question).clone();
                    let rights = access.cluster_rights();
                    self.inspector.handle_client(cx, cluster, (link, *id), rights, *node, question);
                }
                ClientMessage::Admin { id, request } => {
                    let reply =
                        self.with_control(now, |control, cx| control.handle_admin(cx, link, *id, request));
                    if let Some(reply) = reply {
                        self.transport.reply_to_client(link, &ServerMessage::Admin { id: *id, reply });
                    }
                }
            }
            Ok(())
        });
        if decoded.is_err() {
            self.router.count_undecodable(bytes);
        }
    }

    #[cold]
    fn on_read_config(&mut self, link: LinkId, id: u64) {
        let reading = Box::new(self.control.cluster().shared().reading());
        self.transport.reply_to_client(link, &ServerMessage::Config { id, reading });
    }

    #[cold]
    fn on_deletes_prefix(&mut self, now: Instant, link: LinkId, id: u64, prefix: &[u8]) {
        let (database, name) = Database::split(prefix);
        let description =
            format!("delete --db {} --prefix {:?}", database.number(), String::from_utf8_lossy(name));
        self.with_control(now, |control, cx| control.record_client_action(cx, link, &description));
        self.transport
            .reply_to_client(link, &ServerMessage::Admin { id, reply: AdminReply::Done(String::new()) });
    }

    pub(in crate::node) fn on_request(
        &mut self,
        now: Instant,
        to: ReplyTo,
        rights: Rights,
        request: &Request,
    ) {
        match &request.body {
            RequestBody::Command(command) if DownloadRequest::matches(command) => {
                self.on_download_request(now, to, rights, request, command);
            }
            _ => self.serve(now, to, rights, request, request),
        }
    }

    /// Serves `request` if a local replica can, and otherwise forwards it in the form in which it was `received`.
    #[inline]
    fn serve(&mut self, now: Instant, to: ReplyTo, rights: Rights, request: &Request, received: &Request) {
        if self.control.cluster().fences(request) {
            return self.refuse(now, to, request, Refusal::NotReady);
        }
        match self.worker.handle_request(now, to, rights, request) {
            Handled::Taken => self.drain_worker(now),
            Handled::NotLeader(leader) => {
                let cx = &mut Context { now, transport: &mut self.transport, worker: &mut self.worker };
                self.router.forward(cx, self.control.cluster(), to, rights, received, leader);
            }
        }
    }

    #[cold]
    fn on_download_request(
        &mut self,
        now: Instant,
        to: ReplyTo,
        rights: Rights,
        request: &Request,
        command: &Bytes,
    ) {
        match decode_whole(command, "download request") {
            Ok(DownloadRequest::Wrapped(body)) => {
                let to = ReplyTo { downloads: true, ..to };
                self.serve(now, to, rights, &Request { body, ..*request }, request);
            }
            Ok(DownloadRequest::Piece { token, .. } | DownloadRequest::End(token))
                if token.node != self.id() =>
            {
                let cx = &mut Context { now, transport: &mut self.transport, worker: &mut self.worker };
                self.router.forward_to(cx, self.control.cluster(), to, rights, request, Some(token.node));
            }
            Ok(DownloadRequest::Piece { token, number }) => {
                let reply = Reply {
                    id: request.id,
                    hint: None,
                    outcome: self.downloads.piece(now, token, number).into(),
                };
                self.router.handle_reply(now, &mut self.transport, to, reply);
            }
            Ok(DownloadRequest::End(token)) => self.downloads.end(token),
            Err(_) => self.refuse(now, to, request, Refusal::Malformed),
        }
    }

    fn refuse(&mut self, now: Instant, to: ReplyTo, request: &Request, refusal: Refusal) {
        self.worker.refuse(to, request, refusal);
        self.drain_worker(now);
    }

    /// Routes a local group's call to the partition that owns `slot`, in the same way as a client's request.
    pub(in crate::node) fn on_call(&mut self, now: Instant, from: GroupId, slot: Slot, call: Bytes) {
        let map = self.worker.splits.map().or_else(|| self.map());
        let Some(&Partition { group, history, .. }) = map.and_then(|map| map.partition_of(slot)) else {
            return;
        };
        let request = Request { id: from.0.into(), group, history, body: RequestBody::Command(call) };
        let reply_to = Requester::LOCAL.reply_to(now, Caller::TRUSTED);
        if let Handled::NotLeader(leader) = self.worker.handle_request(now, reply_to, Rights::ALL, &request) {
            let cx = &mut Context { now, transport: &mut self.transport, worker: &mut self.worker };
            self.router.forward(cx, self.control.cluster(), reply_to, Rights::ALL, &request, leader);
        }
    }

    pub(in crate::node) fn drain_responses(&mut self, now: Instant) {
        while let Some((group, response)) = self.router.poll_response() {
            self.worker.handle_response(now, group, response);
        }
    }
}
