//! Passes the outputs of the replicas to the components that act on them.

use haystack_wire::Instant;
use haystack_wire::message::PeerMessage;

use crate::group::{Out, show_only};
use crate::node::control::Context;
use crate::node::{Event, Node};

impl Node {
    #[inline]
    pub(in crate::node) fn flush_groups(&mut self, now: Instant) {
        if self.worker.has_dirty_groups() {
            self.flush_dirty_groups(now);
        }
    }

    #[inline(never)]
    fn flush_dirty_groups(&mut self, now: Instant) {
        while self.worker.flush_next(now) {
            self.drain_worker(now);
        }
    }

    #[cold]
    fn report_send(&mut self, output: Option<&Out>) {
        match output {
            Some(Out::Broadcast { message, .. }) => self.control.emit(Event::Sent(message.clone())),
            Some(Out::View { message, .. }) => {
                self.control.emit(Event::Sent(PeerMessage::View(message.clone())))
            }
            _ => {}
        }
    }

    #[inline]
    pub(in crate::node) fn drain_worker(&mut self, now: Instant) {
        while self.worker.has_output() {
            self.send_in_place(now);
            if self.worker.has_output() {
                self.route_output(now);
            }
        }
    }

    /// The fast path of [`Self::route_output`], for the messages and replies that every request causes.
    #[inline(never)]
    fn send_in_place(&mut self, now: Instant) {
        self.worker.send_in_place(|output| match output {
            Out::Reply { reply_to, reply } => {
                self.router.try_reply_in_place(now, &mut self.transport, *reply_to, reply)
            }
            Out::Broadcast { to, message } if !self.reports_sends => {
                self.transport.send_consensus(now, to, message);
                true
            }
            Out::Heartbeat { to, heartbeat, urgent } => {
                self.transport.queue_heartbeat(*to, heartbeat, *urgent);
                true
            }
            _ => false,
        });
    }

    /// Passes the worker's next output to the component that handles it.
    #[inline(never)]
    fn route_output(&mut self, now: Instant) {
        let output = self.worker.poll_output(now);
        if self.reports_sends {
            self.report_send(output.as_ref());
        }
        match output {
            None => {}
            Some(Out::Broadcast { to, message }) => self.transport.send_consensus(now, &to, &message),
            Some(Out::Heartbeat { to, heartbeat, urgent }) => {
                self.transport.queue_heartbeat(to, &heartbeat, urgent)
            }
            Some(Out::Bulk { to, message }) => self.transport.send_bulk(now, to, &message),
            Some(Out::Reply { reply_to: to, mut reply }) => {
                if let Some(database) = to.caller.database {
                    show_only(database, &mut reply.outcome);
                }
                if to.downloads {
                    reply.outcome = self.downloads.offer(now, reply.outcome, self.router.rng());
                }
                self.router.handle_reply(now, &mut self.transport, to, reply);
                self.drain_responses(now);
            }
            Some(Out::Retry { reply_to, request }) => self.worker.retry(now, reply_to, &request),
            Some(Out::Call { from, slot, call }) => self.on_call(now, from, slot, call),
            Some(Out::View { to, message }) => {
                let local = to.contains(&self.id()).then(|| message.clone());
                self.transport.send_control(now, &to, &PeerMessage::View(message));
                if let Some(message) = local {
                    self.on_view_message(now, self.id(), message);
                }
            }
            Some(output) => {
                if let Out::Retired { group, by: Some((_, Some(leader))) } = output {
                    self.router.set_route(group, leader);
                }
                let cx = &mut Context { now, transport: &mut self.transport, worker: &mut self.worker };
                self.control.handle_group_output(cx, output);
            }
        }
    }
}
