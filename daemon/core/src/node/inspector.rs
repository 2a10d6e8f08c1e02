//! Answers the questions for diagnosis, or passes them on: to the Redis port, or to the node that a client names.

use haystack_wire::frame::Class;
use haystack_wire::ids::NodeId;
use haystack_wire::keys::Rights;
use haystack_wire::link::LinkId;
use haystack_wire::message::inspection::{Activity, ClientRate, Findings, KeyRate, PortQuestion, Question};
use haystack_wire::message::{ForwardToken, PeerMessage, ServerMessage};

use super::control::{Cluster, Context};
use super::router::Requester;
use crate::group::Group;

/// The return address of a question.
#[derive(Clone, Copy, Debug)]
pub struct Asker {
    pub(super) from: Requester,
    pub(super) id: u64,
}

/// A question for the Redis port.
#[derive(Debug)]
pub struct Inspection {
    /// Where the answer goes.
    pub asker: Asker,
    /// Whether the client may learn about other clients.
    pub is_admin: bool,
    /// The question.
    pub question: PortQuestion,
}

impl Asker {
    pub(super) fn answer(self, cx: &mut Context<'_>, findings: Findings) {
        let id = self.id;
        let findings = Box::new(findings);
        match self.from {
            Requester::Client(link) => {
                cx.transport.reply_to_client(link, &ServerMessage::Inspected { id, findings })
            }
            Requester::Peer(link, token) => {
                cx.transport.reply_to_peer(cx.now, link, &PeerMessage::Inspected { token, id, findings })
            }
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Inspector {
    pub(super) has_redis_port: bool,
    /// The driver empties this in every loop iteration.
    pub(super) for_redis_port: Vec<Inspection>,
}

impl Inspector {
    /// Handles a client's question to `node`. If that node cannot be asked, the client gets no answer.
    pub(super) fn handle_client(
        &mut self,
        cx: &mut Context<'_>,
        cluster: &Cluster,
        (link, id): (LinkId, u64),
        rights: Rights,
        node: NodeId,
        question: Question,
    ) {
        let asker = Asker { from: Requester::Client(link), id };
        let is_admin = rights.admin;
        // The Redis port trusts the user that a command names.
        if !rights.read || matches!(question, Question::Redis(_)) && rights != Rights::ALL {
            asker.answer(cx, Findings::Forbidden);
        } else if node == cluster.me() {
            self.handle(cx, asker, is_admin, question);
        } else if let Some(peer) = cx.transport.link_to(node)
            && cx.transport.hears(cx.now, node)
        {
            let token = ForwardToken(link.0);
            let question = Box::new(question);
            cx.transport.try_send(
                cx.now,
                peer,
                Class::Client,
                &PeerMessage::Inspect { token, id, is_admin, question },
            );
        }
    }

    /// Handles a question to this node, whose rights are checked.
    pub(super) fn handle(&mut self, cx: &mut Context<'_>, asker: Asker, is_admin: bool, question: Question) {
        let for_port = |question| Inspection { asker, is_admin, question };
        let findings = match question {
            Question::Requests => Findings::Activity(Box::new(activity(cx, is_admin))),
            Question::Sizes { group, after } => match cx.worker.group(group).and_then(Group::store) {
                Some(store) => {
                    let (keys, next) = store.keys().largest(after.as_deref());
                    Findings::Sizes { keys, next }
                }
                None => Findings::Absent,
            },
            _ if !self.has_redis_port => Findings::Absent,
            Question::Commands => return self.for_redis_port.push(for_port(PortQuestion::Activity)),
            Question::Redis(command) => return self.for_redis_port.push(for_port(PortQuestion::of(command))),
        };
        asker.answer(cx, findings);
    }
}

fn activity(cx: &mut Context<'_>, is_admin: bool) -> Activity {
    let keys = cx.worker.load.hot_keys(cx.now);
    let links = cx.worker.load.busy_links(cx.now);
    let client = |(link, per_minute)| {
        let remote = cx.transport.endpoint().remote(link)?;
        let (user, name) = Default::default();
        Some(ClientRate { addr: remote.addr, native: Some(remote.end.node), user, name, per_minute })
    };
    Activity {
        keys: keys.into_iter().map(|(key, per_minute)| KeyRate { key, per_minute }).collect(),
        clients: is_admin.then(|| links.into_iter().filter_map(client).collect()),
        ..Activity::default()
    }
}
