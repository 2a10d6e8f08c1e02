//! Runs and checks the replicas of one group, without the link and node layers. Directed schedules drive this harness
//! from a script, and `--views` runs drive it randomly from a seed.

mod host;

use std::time::Duration;

use haystack_core::broadcast::Limits;
use haystack_core::config::Config;
use haystack_core::group::{Handled, Out, ReplyTo, Sink};
use haystack_core::mutation::Mutations;
use haystack_kit::Envelope;
use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, NodeId, Slot};
use haystack_wire::keys::Rights;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::Request;
use haystack_wire::message::election::LeaderCheck;

use crate::check::references::ReferenceLogs;
use crate::check::{Check, Violation};
pub(crate) use host::{Host, Message};

pub(crate) const GROUP: GroupId = GroupId(1);
pub(crate) const SLOTS: SlotRange = SlotRange { first: Slot(0), last: Slot(16_383) };

pub(crate) type Packet = Envelope<Message>;

pub(crate) fn id(host: usize) -> NodeId {
    NodeId([host as u8 + 1; 16])
}

pub(crate) fn index(node: NodeId) -> usize {
    usize::from(node.0[0]) - 1
}

pub(crate) fn config(limits: Limits, read_lease: Duration, mutations: Mutations) -> Config {
    let addr = std::net::SocketAddr::from(([10, 0, 0, 1], 7600));
    Config { limits, read_lease, mutations, observe: true, ..Config::new("n", addr, vec![addr]) }
}

/// The sender of a request. Bits 40 and up of the request ID identify the client.
pub(crate) fn origin(request: &Request) -> ReplyTo {
    ReplyTo { handle: [request.id >> 40, 0], ..ReplyTo::default() }
}

/// The hosts' event loop. An implementation supplies the clocks, the network and the clients.
pub(crate) trait Harness {
    /// Snapshot bytes that a host sends per iteration.
    const PIECE_BYTES: usize;

    /// A host, and the reference logs against which it is checked.
    fn host(&mut self, at: usize) -> (&mut Host, &mut ReferenceLogs);
    fn clock(&self, at: usize) -> Instant;
    fn send(&mut self, from: usize, to: NodeId, message: Message);
    /// Handles outputs such as replies and view changes. Clearing `sink` discards the host's remaining outputs.
    fn handle_output(&mut self, who: &str, at: usize, out: Out, sink: &mut Sink) -> Check;
    fn after_iteration(&mut self, who: &str, at: usize) -> Check;

    /// Runs one loop iteration of a host, and checks its replica.
    fn iterate(&mut self, at: usize, input: impl FnOnce(&mut Host, Instant, &mut Sink)) -> Check {
        let who = format!("host {at}");
        let now = self.clock(at);
        let mut sink = Sink::new();
        input(self.host(at).0, now, &mut sink);
        self.drain(&who, at, &mut sink)?;
        if let Some(group) = &mut self.host(at).0.group {
            group.serve_piece(now, Self::PIECE_BYTES, &mut sink);
            group.take_piece(now, &mut sink);
            group.flush(now, &mut sink);
        }
        self.drain(&who, at, &mut sink)?;
        let (host, references) = self.host(at);
        host.checker.check(&who, host.group.iter(), references)?;
        self.after_iteration(&who, at)
    }

    fn drain(&mut self, who: &str, at: usize, sink: &mut Sink) -> Check {
        while let Some(out) = sink.pop_front() {
            match out {
                Out::Broadcast { to, message } => {
                    to.into_iter().for_each(|to| self.send(at, to, Message::Broadcast(message.clone())));
                }
                Out::Bulk { to, message } => self.send(at, to, Message::Bulk(message)),
                Out::Heartbeat { to, heartbeat, urgent } => {
                    let check = LeaderCheck::replacing(&heartbeat, id(at)).filter(|_| urgent);
                    self.send(at, to, check.map_or(Message::Heartbeat(heartbeat), Message::Check));
                }
                Out::Applied(group, entry) => self.host(at).1.applied(who, group, &entry)?,
                out => self.handle_output(who, at, out, sink)?,
            }
        }
        Ok(())
    }

    fn deliver(&mut self, Packet { from, to, message }: Packet) -> Check {
        if let Message::Check(check) = message
            && self.host(to).0.group.as_ref().is_some_and(|group| group.confirms(id(from), &check))
        {
            self.send(to, id(from), Message::Confirmation(check));
        }
        self.iterate(to, |host, now, sink| host.handle_message(now, id(from), message, sink))
    }

    /// Forwards a request to `leader` if the replica on host `at` has a vote for it.
    fn forward_with_vote(&mut self, at: usize, leader: NodeId, request: &Request) {
        if let Some(vote) = self.host(at).0.group.as_ref().and_then(|group| group.vote_for(leader)) {
            self.send(at, leader, Message::Voted(vote, request.clone()));
        }
    }

    /// Submits a request to the replica on host `at`, with `now` as the arrival time.
    fn submit(&mut self, at: usize, now: Instant, request: &Request) -> Result<Handled, Violation> {
        let mut handled = Handled::NotLeader(None);
        self.iterate(at, |host, _, sink| {
            if let Some(group) = &mut host.group {
                handled = group.on_request(now, origin(request), Rights::ALL, request, sink);
            }
        })?;
        Ok(handled)
    }
}
