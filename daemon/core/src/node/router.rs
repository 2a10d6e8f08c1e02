//! Admits client traffic, forwards requests to their leaders, and returns replies to whoever sent the request.

mod budget;
mod relay;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::codec::decode_whole;
use haystack_wire::frame::Class;
use haystack_wire::ids::{GroupId, NodeId};
use haystack_wire::keys::Rights;
use haystack_wire::link::LinkId;
use haystack_wire::message::access::Caller;
use haystack_wire::message::admin::{AdminReply, AdminRequest};
use haystack_wire::message::client::{Outcome, Refusal, Reply, Request, RouteHint};
use haystack_wire::message::data::Response;
use haystack_wire::message::download::DownloadReply;
use haystack_wire::message::shared::Change;
use haystack_wire::message::{ClientMessage, ForwardToken, PeerMessage, ReplyMessage, ServerMessage};
use haystack_wire::rng::Rng;
use haystack_wire::sorted::SortedMap;

use super::control::{Cluster, Context};
use super::transport::Transport;
use crate::group::{ReplyTo, is_permitted};
use crate::stats::{Durations, Stats};
use budget::WorkBudget;
#[cfg(test)]
pub(super) use budget::{AHEAD_BYTES, QUERIES};
use relay::Relays;

/// The sender of a request. Groups see it only as an opaque [`ReplyTo`].
#[derive(Clone, Copy, Debug)]
pub(super) enum Requester {
    Client(LinkId),
    /// A node that forwarded the request.
    Peer(LinkId, ForwardToken),
}

/// The pseudo link ID of requests from local groups. Real link IDs never reach this value.
const LOCAL: LinkId = LinkId(u64::MAX >> 1);

impl Requester {
    /// A local group that calls another partition. The calling group's ID serves as the request ID.
    pub(super) const LOCAL: Self = Self::Client(LOCAL);

    pub(super) const fn reply_to(self, received: Instant, caller: Caller) -> ReplyTo {
        let (handle, forwarded) = match self {
            Self::Client(link) => ([link.0, 0], false),
            Self::Peer(link, token) => ([link.0, token.0], true),
        };
        ReplyTo { handle, forwarded, downloads: false, received, caller }
    }

    const fn of(ReplyTo { handle: [link, token], forwarded, .. }: ReplyTo) -> Self {
        if forwarded { Self::Peer(LinkId(link), ForwardToken(token)) } else { Self::Client(LinkId(link)) }
    }
}

/// Time from the arrival of a request to its reply. A forwarded request is measured on the node that serves it.
#[derive(Clone, Copy, Debug, Default)]
pub struct Latencies {
    /// Reads.
    pub reads: Durations,
    /// Writes and session commands.
    pub writes: Durations,
    /// Refused requests.
    pub refused: Durations,
}

impl Latencies {
    fn record(&mut self, now: Instant, to: ReplyTo, outcome: &Outcome) {
        let kind = match outcome {
            Outcome::Read { .. } | Outcome::Page { .. } | Outcome::Stale { .. } | Outcome::Backup(_) => {
                &mut self.reads
            }
            Outcome::Opened { .. }
            | Outcome::Applied { .. }
            | Outcome::Executed { .. }
            | Outcome::NeverApplies
            | Outcome::SessionExpired => &mut self.writes,
            Outcome::Refused(_) => &mut self.refused,
            Outcome::Download(reply) if matches!(**reply, DownloadReply::Detached { .. }) => &mut self.reads,
            Outcome::Download(_) | Outcome::Large(_) | Outcome::Held | Outcome::Abandoned => return,
            Outcome::Response(response) => match **response {
                Response::Items { .. }
                | Response::Fetched { .. }
                | Response::Timed { .. }
                | Response::Queued(_)
                | Response::Observed { .. }
                | Response::Count(_)
                | Response::IdleTime(_)
                | Response::Tracker(_)
                | Response::Progress(_)
                | Response::Held(_)
                | Response::Owner(..)
                | Response::Page { .. }
                | Response::TypedPage { .. }
                | Response::Census(_)
                | Response::Skipped(_) => &mut self.reads,
                Response::Prepared(_) | Response::Finished { .. } | Response::Recovered { .. } => {
                    &mut self.writes
                }
                Response::TooLarge | Response::HistoryLost | Response::Ended | Response::TooManyWatchers => {
                    &mut self.refused
                }
                // Watches are long polls, so their latency is not recorded.
                Response::Changes { .. } | Response::TypedChanges { .. } | Response::Woken(_) => return,
            },
        };
        kind.note(now.saturating_since(to.received));
    }
}

#[derive(Debug)]
pub(super) struct Router {
    /// The last known leaders of groups without a local replica.
    routes: SortedMap<GroupId, NodeId>,
    relays: Relays,
    /// Responses to local groups' calls, queued until the node delivers them.
    responses: Vec<(GroupId, Outcome)>,
    budget: WorkBudget,
    latencies: Latencies,
    stats: Stats,
    rng: Rng,
}

impl Router {
    pub(super) fn new(rng: Rng) -> Self {
        Self {
            routes: SortedMap::new(),
            relays: Relays::default(),
            responses: Vec::new(),
            budget: WorkBudget::default(),
            latencies: Latencies::default(),
            stats: Stats::default(),
            rng,
        }
    }

    /// Credits the work budget for a datagram of this size.
    pub(super) const fn handle_arrival(&mut self, bytes: usize) {
        self.budget.credit(bytes);
    }

    pub(super) fn end_iteration(&mut self) {
        self.budget = WorkBudget::default();
    }

    pub(super) fn admits_batch(&mut self, bytes: usize) -> bool {
        let fits = self.budget.take_batch(bytes);
        self.stats.drop_excess += u64::from(!fits);
        fits
    }

    /// Checks a map or admin request against the work budget and the client's rights. Replies if it is forbidden.
    pub(super) fn admits_query(
        &mut self,
        transport: &mut Transport,
        link: LinkId,
        rights: Rights,
        message: &ClientMessage,
    ) -> bool {
        let change = match message {
            ClientMessage::Admin {
                id,
                request:
                    AdminRequest::Order { .. }
                    | AdminRequest::AbandonOldData
                    | AdminRequest::Recover { .. }
                    | AdminRequest::Resume
                    | AdminRequest::Confirm,
            }
            | ClientMessage::Maintain { id, .. }
            | ClientMessage::SetMode { id, .. }
            | ClientMessage::Configure { id, .. }
            | ClientMessage::ReadConfig { id }
            | ClientMessage::ReadActions { id, .. }
            | ClientMessage::DeletesPrefix { id, .. }
            | ClientMessage::ReadQuarantine { id } => Some(*id),
            _ => None,
        };
        // Users, the hashes of their passwords and the cluster key each lead to all rights.
        let needed = match message {
            ClientMessage::Configure { change, .. }
                if matches!(**change, Change::User { .. } | Change::Rotate { .. }) =>
            {
                Rights::ALL
            }
            ClientMessage::ReadConfig { .. } => Rights::ALL,
            ClientMessage::DeletesPrefix { .. } => Rights { write: true, ..Rights::NONE },
            _ => Rights { admin: true, ..Rights::NONE },
        };
        // Exempt an administrator's changes to the cluster from the work budget, because clients do not retry them.
        let is_allowed = rights.covers(needed);
        let is_query =
            matches!(message, ClientMessage::ReadActions { .. } | ClientMessage::DeletesPrefix { .. });
        if change.is_some() && is_allowed && !is_query {
            return true;
        }
        if !self.budget.take_query() {
            self.stats.drop_excess += 1;
            return false;
        }
        let Some(id) = change.filter(|_| !is_allowed) else { return true };
        let reply = AdminReply::Refused(if rights.admin {
            format!("this needs a key with the rights `{needed}`")
        } else {
            "this key has no right to administer the cluster".to_owned()
        });
        transport.reply_to_client(link, &ServerMessage::Admin { id, reply });
        false
    }

    pub(super) const fn count_request(&mut self) {
        self.stats.requests += 1;
    }

    pub(super) fn count_undecodable(&mut self, bytes: &Bytes) {
        match decode_whole::<PeerMessage>(bytes, "peer message") {
            Ok(_) => self.stats.drop_not_a_peer += 1,
            Err(_) => self.stats.drop_malformed += 1,
        }
    }

    /// Forwards or refuses a request for a group that this node does not lead. `leader` is the local replica's leader.
    pub(super) fn forward(
        &mut self,
        cx: &mut Context<'_>,
        cluster: &Cluster,
        reply_to: ReplyTo,
        rights: Rights,
        request: &Request,
        leader: Option<NodeId>,
    ) {
        let group = request.group;
        let leader =
            if cx.worker.group(group).is_some() { leader } else { self.guess_leader(cx, cluster, group) };
        self.forward_to(cx, cluster, reply_to, rights, request, leader);
    }

    /// Forwards a request towards `leader`, or refuses it.
    ///
    /// A request takes at most two hops, and the second only to a leader that this node reaches.
    pub(super) fn forward_to(
        &mut self,
        cx: &mut Context<'_>,
        cluster: &Cluster,
        reply_to: ReplyTo,
        rights: Rights,
        request: &Request,
        leader: Option<NodeId>,
    ) {
        let from = Requester::of(reply_to);
        let group = request.group;
        let peers = cluster.liveness(cx.now, cx.transport);
        let voters = || cx.worker.voters_of(group);
        let reachable = leader.filter(|leader| peers.reaches(*leader));
        let next_hop = match from {
            // Another replica may reach a leader that this node cannot.
            Requester::Client(_) => reachable.or_else(|| peers.pick(voters(), &mut self.rng)).or(leader),
            Requester::Peer(_, token) => reachable.filter(|_| relay::is_first_hop(token)),
        };
        let sent = match next_hop {
            Some(_) if !is_permitted(rights, request) => Err(Refusal::Forbidden),
            Some(to) => self.send_forward(cx, from, reply_to.caller, to, request),
            None if leader.is_some() => Err(Refusal::NotLeader),
            None => Err(Refusal::NotReady),
        };
        if let Err(refusal) = sent {
            let hint = Some(RouteHint { epoch: cluster.epoch(), group, leader });
            self.send_reply(
                cx.transport,
                from,
                Reply { id: request.id, hint, outcome: Outcome::Refused(refusal) },
            );
        }
    }

    /// The replica to try for a group without a local replica.
    pub(super) fn guess_leader(
        &mut self,
        cx: &Context<'_>,
        cluster: &Cluster,
        group: GroupId,
    ) -> Option<NodeId> {
        let voters = cx.worker.voters_of(group);
        let peers = cluster.liveness(cx.now, cx.transport);
        // Use the cached route only if it names a current voter. Otherwise two former replicas could redirect to each
        // other forever.
        let cached =
            self.routes.get(&group).copied().filter(|node| voters.contains(node) && peers.responds(*node));
        let unlinked = || voters.iter().copied().find(|node| *node != cluster.me() && peers.responds(*node));
        cached.or_else(|| peers.pick(voters, &mut self.rng)).or_else(unlinked)
    }

    fn send_forward(
        &mut self,
        cx: &mut Context<'_>,
        from: Requester,
        caller: Caller,
        to: NodeId,
        request: &Request,
    ) -> Result<(), Refusal> {
        let link = cx.transport.link_to(to).ok_or(Refusal::NotLeader)?;
        let names_caller = !caller.principal.is_trusted();
        let token = match from {
            Requester::Client(link) => ForwardToken(link.0),
            Requester::Peer(link, token) => self.relays.open(link, token),
        };
        let message = match cx.worker.vote_for(request.group, to) {
            vote if names_caller => {
                PeerMessage::ForwardFor { token, caller, vote, request: Box::new(request.clone()) }
            }
            Some(vote) => PeerMessage::VotedForward { token, vote, request: request.clone() },
            None => PeerMessage::Forward { token, request: request.clone() },
        };
        if !cx.transport.try_relay(link, &message) {
            // The full link did not accept the request, so it certainly had no effect and can be refused.
            return Err(Refusal::Overloaded);
        }
        self.stats.forwarded += 1;
        Ok(())
    }

    /// Passes on the reply to a request that this node forwarded.
    pub(super) fn handle_forwarded(
        &mut self,
        transport: &mut Transport,
        cluster: &Cluster,
        token: ForwardToken,
        reply: Reply,
    ) {
        if let Some(RouteHint { group, leader, .. }) = reply.hint
            && cluster.map().is_some_and(|map| map.partition(group).is_some())
        {
            // A replica that reports no leader may be isolated, so drop the cached route.
            match leader {
                Some(leader) => self.routes.insert(group, leader),
                None => self.routes.remove(&group),
            };
        }
        if relay::is_first_hop(token) {
            self.send_reply(transport, Requester::Client(LinkId(token.0)), reply);
        } else if let Some((link, token)) = self.relays.close(token) {
            self.send_reply(transport, Requester::Peer(link, token), reply);
        }
    }

    /// Sends a local group's reply.
    pub(super) fn handle_reply(
        &mut self,
        now: Instant,
        transport: &mut Transport,
        to: ReplyTo,
        reply: Reply,
    ) {
        self.latencies.record(now, to, &reply.outcome);
        self.send_reply(transport, Requester::of(to), reply);
    }

    /// The fast path of [`Self::handle_reply`], which avoids moving the reply. Does nothing and returns false unless
    /// the reply goes directly to a client.
    pub(super) fn try_reply_in_place(
        &mut self,
        now: Instant,
        transport: &mut Transport,
        to: ReplyTo,
        reply: &Reply,
    ) -> bool {
        let Requester::Client(link) = Requester::of(to) else { return false };
        if link == LOCAL || to.downloads || to.caller.database.is_some() {
            return false;
        }
        self.latencies.record(now, to, &reply.outcome);
        transport.reply_to_client(link, &ReplyMessage(reply));
        true
    }

    fn send_reply(&mut self, transport: &mut Transport, to: Requester, reply: Reply) {
        match to {
            // Refusals are dropped, because the calling group retries on a timer.
            Requester::Client(LOCAL) => {
                if let (Ok(group), outcome @ (Outcome::Response(_) | Outcome::Large(_))) =
                    (u32::try_from(reply.id), reply.outcome)
                {
                    self.responses.push((GroupId(group), outcome));
                }
            }
            Requester::Client(link) => transport.reply_to_client(link, &ServerMessage::Reply(reply)),
            // Drop a reply that the link has no room for before encoding it, since a client can request gigabytes at
            // once.
            Requester::Peer(link, _)
                if reply.outcome.payload() > transport.endpoint().capacity(link, Class::Client) =>
            {
                self.stats.drop_reply += 1;
            }
            Requester::Peer(link, token) => {
                let is_sent = transport.try_relay(link, &PeerMessage::Forwarded { token, reply });
                self.stats.drop_reply += u64::from(!is_sent);
            }
        }
    }

    /// The next answer to a call of a local group.
    pub(super) fn poll_response(&mut self) -> Option<(GroupId, Outcome)> {
        self.responses.pop()
    }

    pub(super) fn set_route(&mut self, group: GroupId, leader: NodeId) {
        self.routes.insert(group, leader);
    }

    pub(super) const fn rng(&mut self) -> &mut Rng {
        &mut self.rng
    }

    pub(super) const fn latencies(&self) -> Latencies {
        self.latencies
    }

    pub(super) const fn stats(&self) -> Stats {
        self.stats
    }
}
