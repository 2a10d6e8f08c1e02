//! Admin requests for the coordinator. Any node accepts them, and the reply is sent once the command is applied.

mod confirmations;
mod withdrawals;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::frame::Class;
use haystack_wire::ids::LogIndex;
use haystack_wire::level::{Feature, Level};
use haystack_wire::link::LinkId;
use haystack_wire::message::actions::Action;
use haystack_wire::message::admin::{AdminReply, AdminRequest, NO_COORDINATOR};
use haystack_wire::message::plan::PlanId;
use haystack_wire::message::{PeerMessage, ServerMessage};

use super::cluster::Cluster;
use super::coordinator::{CoordinatorRole, Decision, Request};
use super::{Context, actions};
use crate::directory::machine::{DirectoryCommand, Effect, Rejection};
use crate::mutation::{mutate, mutated};
use confirmations::Confirmations;
use withdrawals::Withdrawals;

/// The maximum number of pending admin requests, counted separately for each stage.
const PENDING_MAX: usize = 64;
/// How long an admin request may stay pending. Deciding it takes milliseconds, or a second or two with an election.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The sender of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Caller {
    Client {
        link: LinkId,
        id: u64,
    },
    /// A node that forwarded the request. Such a request is not forwarded again.
    Peer {
        link: LinkId,
        mark: u64,
    },
    /// This node, when it requests its own drain.
    Local,
    /// This node, for a request that it repeats until it sees the effect. The reply is dropped.
    Unattended,
}

#[derive(Debug)]
struct Proposed {
    caller: Caller,
    deadline: Instant,
    /// The proposed command. If a different command is applied at its log index, the proposal was lost.
    command: DirectoryCommand,
    done: String,
}

impl Proposed {
    /// The description of the result, or else the reply, once `body` is applied at the request's index.
    fn outcome(&self, body: &Bytes, effect: &Effect) -> Result<String, AdminReply> {
        match &effect.verdict {
            _ if self.command.to_bytes() != *body => {
                Err(AdminReply::Again("the coordinator changed before the request was decided".to_owned()))
            }
            Ok(Some(plan)) => Ok(format!("plan {plan}: {}", self.done)),
            Ok(None) => Ok(self.done.clone()),
            Err(needless) if effect.fulfils(&self.command) => Ok(needless.to_string()),
            Err(rejection @ Rejection::EpochPassed) => Err(AdminReply::Again(rejection.to_string())),
            Err(rejection) => Err(AdminReply::Refused(rejection.to_string())),
        }
    }
}

#[derive(Debug)]
struct Forwarded {
    caller: Caller,
    deadline: Instant,
    /// The link to the coordinator.
    link: LinkId,
}

#[derive(Debug, Default)]
pub(super) struct AdminRequests {
    last_mark: u64,
    forwarded: BTreeMap<u64, Forwarded>,
    confirmations: Confirmations,
    proposed: BTreeMap<LogIndex, Proposed>,
    withdrawals: Withdrawals,
    local_replies: VecDeque<AdminReply>,
    /// What the pending requests of this node's clients would do, and what their answered ones have done.
    intended: BTreeMap<(LinkId, u64), Action>,
    done: VecDeque<Action>,
}

impl AdminRequests {
    pub(super) fn handle_request(
        &mut self,
        cx: &mut Context<'_>,
        cluster: &Cluster,
        coordinator: &mut CoordinatorRole,
        caller: Caller,
        request: Request<'_>,
    ) {
        if matches!(request, Request::Admin(AdminRequest::Confirm)) {
            return self.handle_confirmation(cx, cluster, coordinator, caller);
        }
        if let Caller::Client { link, id } = caller
            && let Some(description) = actions::describe(cluster, request)
        {
            self.intended
                .extend(actions::of_client(cx.transport, link, &description).map(|it| ((link, id), it)));
        }
        let needs_confirmation = |level: Level| {
            request.is_change()
                && level.has(Feature::ConfirmedChanges)
                && !mutated!(cluster.config(), ChangeUnconfirmed)
        };
        let role =
            cx.worker.as_coordinator().filter(|(_, directory)| needs_confirmation(directory.mode().level));
        match role.map(|(ballot, _)| ballot) {
            None => self.decide(cx, cluster, coordinator, caller, request),
            Some(ballot) if !self.confirmations.hold(cx.now, ballot, caller, request) => {
                self.reply(cx, caller, overloaded());
            }
            Some(_) if ask_to_confirm(cx, caller) => {}
            Some(_) => self.handle_confirmation(cx, cluster, coordinator, caller),
        }
    }

    /// Decides the change that `caller` has confirmed, or passes the confirmation on to the coordinator.
    fn handle_confirmation(
        &mut self,
        cx: &mut Context<'_>,
        cluster: &Cluster,
        coordinator: &mut CoordinatorRole,
        caller: Caller,
    ) {
        let Some((held, overtaken)) = self.confirmations.confirm(caller) else {
            if let Some((mark, request)) = self.forwarded.iter().find(|(_, request)| request.caller == caller)
            {
                send_confirmation(cx, request.link, *mark);
            }
            return;
        };
        for earlier in overtaken {
            self.reply(cx, earlier, AdminReply::Again("a later request was decided first".to_owned()));
        }
        match held.request(cx.now, cx.worker.as_coordinator().map(|(ballot, _)| ballot)) {
            Some(request) => self.decide(cx, cluster, coordinator, caller, request),
            None => self.reply(cx, caller, unconfirmed()),
        }
    }

    fn decide(
        &mut self,
        cx: &mut Context<'_>,
        cluster: &Cluster,
        coordinator: &mut CoordinatorRole,
        caller: Caller,
        request: Request<'_>,
    ) {
        let reply = match (coordinator.handle_request(cx, cluster, request), caller) {
            (Some(Decision::Reply(reply)), _) => Some(reply),
            (Some(Decision::Propose { command, done }), _) => self.propose(cx, caller, command, done).err(),
            (Some(Decision::Abort(plan)), _) => {
                mutate!(cluster.config(), WithdrawalUnawaited => return self.reply(cx, caller, AdminReply::Done(String::new())));
                self.withdrawals.await_abort(cx.now, caller, plan);
                None
            }
            (None, Caller::Peer { .. }) => Some(no_coordinator(cx, cluster)),
            (None, Caller::Client { .. } | Caller::Local | Caller::Unattended) => {
                self.forward(cx, cluster, caller, request).err()
            }
        };
        if let Some(reply) = reply {
            self.reply(cx, caller, reply);
        }
    }

    /// Passes the coordinator's reply to a forwarded request on to the caller.
    pub(super) fn handle_reply(&mut self, cx: &mut Context<'_>, mark: u64, reply: AdminReply) {
        let Some(&Forwarded { caller, link, .. }) = self.forwarded.get(&mark) else { return };
        if reply != AdminReply::Confirm {
            self.forwarded.remove(&mark);
            self.reply(cx, caller, reply);
        } else if !ask_to_confirm(cx, caller) {
            send_confirmation(cx, link, mark);
        }
    }

    /// Handles an entry that the local replica of the directory has applied. The reply to the request that was proposed at
    /// `index` waits for the plans that the entry has `withdrawn`.
    pub(super) fn handle_applied(
        &mut self,
        cx: &mut Context<'_>,
        index: LogIndex,
        body: &Bytes,
        effect: &Effect,
        withdrawn: Vec<PlanId>,
    ) {
        effect.news.iter().for_each(|news| self.withdrawals.handle_news(news));
        if let Some(request) = self.proposed.remove(&index) {
            match request.outcome(body, effect) {
                Ok(done) => self.withdrawals.await_order(cx.now, request.caller, withdrawn, done),
                Err(reply) => self.reply(cx, request.caller, reply),
            }
        }
        self.end_withdrawals(cx);
    }

    fn end_withdrawals(&mut self, cx: &mut Context<'_>) {
        for (caller, reply) in self.withdrawals.take_replies(cx.now) {
            self.reply(cx, caller, reply);
        }
    }

    pub(super) fn handle_timeout(&mut self, cx: &mut Context<'_>) {
        let now = cx.now;
        while let Some(caller) = self.confirmations.poll_expired(now) {
            self.reply(cx, caller, unconfirmed());
        }
        self.end_withdrawals(cx);
        let forwarded = self
            .forwarded
            .extract_if(.., |_, request| request.deadline <= now)
            .map(|(_, request)| request.caller);
        let proposed = self
            .proposed
            .extract_if(.., |_, request| request.deadline <= now)
            .map(|(_, request)| request.caller);
        for caller in forwarded.chain(proposed).collect::<Vec<_>>() {
            let text = "the coordinator did not answer in time and may still carry out the request; check \
                        `haystackctl plans` and `haystackctl status` before you retry";
            self.reply(cx, caller, AdminReply::Unknown(text.to_owned()));
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let forwarded = self.forwarded.values().map(|request| request.deadline);
        let proposed = self.proposed.values().map(|request| request.deadline);
        forwarded
            .chain(proposed)
            .chain(self.confirmations.poll_timeout())
            .chain(self.withdrawals.poll_timeout())
            .min()
    }

    /// The next reply for [`Caller::Local`].
    pub(super) fn poll_local_reply(&mut self) -> Option<AdminReply> {
        self.local_replies.pop_front()
    }

    /// The next request of a client that has changed the cluster, or may have.
    pub(super) fn poll_action(&mut self) -> Option<Action> {
        self.done.pop_front()
    }

    fn propose(
        &mut self,
        cx: &mut Context<'_>,
        caller: Caller,
        command: DirectoryCommand,
        done: String,
    ) -> Result<(), AdminReply> {
        if self.proposed.len() >= PENDING_MAX {
            return Err(overloaded());
        }
        let index = cx.worker.propose_directory(&command).ok_or_else(overloaded)?;
        self.proposed.insert(index, Proposed { caller, deadline: cx.now + TIMEOUT, command, done });
        Ok(())
    }

    fn forward(
        &mut self,
        cx: &mut Context<'_>,
        cluster: &Cluster,
        caller: Caller,
        request: Request<'_>,
    ) -> Result<(), AdminReply> {
        let peers = cluster.liveness(cx.now, cx.transport);
        let coordinator =
            cluster.coordinator().filter(|ballot| ballot.node != cluster.me() && peers.responds(ballot.node));
        let link = coordinator
            .and_then(|ballot| cx.transport.link_to(ballot.node))
            .ok_or_else(|| no_coordinator(cx, cluster))?;
        self.last_mark += 1;
        let mark = self.last_mark;
        let message = match request {
            Request::Admin(request) => PeerMessage::Order { mark, request: request.clone() },
            Request::SetMode(setting) => PeerMessage::SetMode { mark, setting },
            Request::Configure(change) => PeerMessage::Configure { mark, change: Box::new(change.clone()) },
            Request::Maintain(client, request) => PeerMessage::Maintain { mark, client, request },
        };
        if self.forwarded.len() >= PENDING_MAX
            || !cx.transport.try_send(cx.now, link, Class::Client, &message)
        {
            return Err(overloaded());
        }
        self.forwarded.insert(mark, Forwarded { caller, deadline: cx.now + TIMEOUT, link });
        Ok(())
    }

    fn reply(&mut self, cx: &mut Context<'_>, caller: Caller, reply: AdminReply) {
        match caller {
            Caller::Client { link, id } => {
                match (self.intended.remove(&(link, id)), &reply) {
                    (Some(action), AdminReply::Done(_)) => self.done.push_back(action),
                    (Some(mut action), AdminReply::Unknown(_)) => {
                        action.description += " (outcome unknown)";
                        self.done.push_back(action);
                    }
                    _ => {}
                }
                cx.transport.reply_to_client(link, &ServerMessage::Admin { id, reply })
            }
            Caller::Peer { link, mark } => {
                cx.transport.reply_to_peer(cx.now, link, &PeerMessage::Ordered { mark, reply })
            }
            Caller::Local => self.local_replies.push_back(reply),
            Caller::Unattended => {}
        }
    }
}

/// Asks a caller whether it still awaits its change. Returns false for this node itself and for a client of the previous
/// release, which cannot answer. This node then confirms in their place.
fn ask_to_confirm(cx: &mut Context<'_>, caller: Caller) -> bool {
    let reply = AdminReply::Confirm;
    match caller {
        Caller::Client { link, id } => {
            let level = cx.transport.endpoint().common_level(link).map(Level::new);
            // A client whose link is down has given up, and is not spoken for.
            if level.is_some_and(|level| !level.has(Feature::ConfirmedChanges)) {
                return false;
            }
            cx.transport.reply_to_client(link, &ServerMessage::Admin { id, reply });
        }
        Caller::Peer { link, mark } => {
            cx.transport.reply_to_peer(cx.now, link, &PeerMessage::Ordered { mark, reply })
        }
        Caller::Local | Caller::Unattended => return false,
    }
    true
}

/// The coordinator refuses the change if this message is lost.
fn send_confirmation(cx: &mut Context<'_>, link: LinkId, mark: u64) {
    cx.transport.try_send(
        cx.now,
        link,
        Class::Client,
        &PeerMessage::Order { mark, request: AdminRequest::Confirm },
    );
}

fn unconfirmed() -> AdminReply {
    AdminReply::Again("the request was not confirmed in time, or the coordinator changed".to_owned())
}

fn overloaded() -> AdminReply {
    AdminReply::Again("too many admin requests are in progress".to_owned())
}

fn no_coordinator(cx: &Context<'_>, cluster: &Cluster) -> AdminReply {
    let Some(map) = cluster.map() else {
        return AdminReply::Refused(format!(
            "{NO_COORDINATOR}: the cluster has no partition map yet; `haystackctl status` shows why"
        ));
    };
    let replicas = &map.directory.replicas;
    let peers = cluster.liveness(cx.now, cx.transport);
    let missing: Vec<String> =
        replicas.iter().filter(|node| !peers.responds(**node)).map(|node| cluster.name_of(*node)).collect();
    if 2 * missing.len() < replicas.len() {
        return AdminReply::Again("the coordinator is being elected".to_owned());
    }
    AdminReply::Refused(format!(
        "{NO_COORDINATOR}: {} of the directory's {} replicas are needed, and {} cannot be reached from here. \
         Restore connectivity, or start them. If their replicas are lost, as after a restart in memory mode, see `haystackctl recover`",
        replicas.len() / 2 + 1,
        replicas.len(),
        missing.join(", ")
    ))
}
