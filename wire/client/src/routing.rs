//! Chooses the group and the daemon of an operation, and sends its attempts.

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::codec::encode_whole;
use haystack_wire::frame::Class;
use haystack_wire::ids::{GroupId, HistoryId, NodeId, SessionId};
use haystack_wire::level::Level;
use haystack_wire::link::{Endpoint, LinkId, SendError};
use haystack_wire::message::ClientMessage;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::client::{Command, Request, RequestBody, WriteRequest};
use haystack_wire::message::data::Call;
use haystack_wire::message::directory::{Partition, PartitionMap};
use haystack_wire::message::download::DownloadRequest;
use haystack_wire::message::envelope::{CommitOptions, Envelope};

use crate::calls::fence;
use crate::data::{self, AdminTarget};
use crate::error::{Error, Usage, Wait};
use crate::groups::Groups;
use crate::key::Key;
use crate::ops::{Bound, Entry, Op, Ops, State, Wrapping};
use crate::retry::Retries;
use crate::servers::{Route, Servers, Suitability};
use crate::stats::Stats;
use crate::voters::{SILENCE_PAUSE, Voters};
use crate::work::Work;

/// The partition that an operation is for.
pub(super) fn partition_for<'m>(map: &'m PartitionMap, op: &Op) -> Option<&'m Partition> {
    if let Some(slots) = op.work.scanned() {
        return map.partition_of(slots.first).filter(|part| part.slots() == slots);
    }
    match &map.partitions[..] {
        _ if !op.work.has_slots() => map.partition(op.group),
        // A sole partition has all slots, so no key needs to be hashed.
        [only] => Some(only),
        _ => map.partition_of(op.work.slots().last),
    }
}

/// Returns the current history if the operation is bound to a superseded one, or to another cluster.
pub(super) fn ended(map: &PartitionMap, op: &Op) -> Option<HistoryId> {
    let cluster = match op.work.resolves() {
        Some(ticket) => Some(ticket.cluster),
        None => op.bound.map(|bound| bound.cluster),
    };
    if cluster.is_some_and(|cluster| cluster != map.cluster) {
        return Some(map.history);
    }
    let bound = op.bound?.history;
    partition_for(map, op).map(|partition| partition.history).filter(|history| bound < *history)
}

/// Binds an operation that has a sequence number to the current history. This happens even before the operation is
/// sent, because its sequence number is invalid in any other history.
pub(super) const fn bind(map: &PartitionMap, op: &mut Op) {
    if op.bound.is_none() && (op.session.is_some() || op.is_resolve()) {
        op.bound = Some(Bound { cluster: map.cluster, history: op.history });
    }
}

/// Sets an operation's group from the map, and returns the slots of that partition.
#[inline]
pub(super) fn locate(map: &PartitionMap, op: &mut Op) -> Result<Option<SlotRange>, Error> {
    let partition = partition_for(map, op);
    match partition {
        Some(partition) => {
            op.group = partition.group;
            op.history = partition.history;
        }
        None if op.work.has_slots() => {
            // A valid map covers all slots, so only a scan can name a partition that does not exist.
            let gone = |SlotRange { first, last }| Usage::NoPartition { first, last }.into();
            return Err(op.work.scanned().map_or(Error::Unreachable(Wait::Map), gone));
        }
        None => {}
    }
    // A new history may lack the cached reply, and in another cluster the session's ID may belong to another client. So
    // the write must not be retried there.
    match ended(map, op) {
        Some(history) => Err(op.forked(history)),
        None => Ok(partition.map(Partition::slots)),
    }
}

#[derive(Default)]
pub(super) struct Router {
    /// A reusable buffer of candidate links.
    candidates: Vec<LinkId>,
    /// Incremented whenever routes or retry timeouts may change, which invalidates each cached [`Route`].
    generation: u64,
    /// Whether the client is inside a call that submits an operation.
    pub(super) is_submitting: bool,
    pub(super) voters: Voters,
}

impl Router {
    pub(super) const fn invalidate_routes(&mut self) {
        self.generation += 1;
    }

    pub(super) const fn is_current(&self, route: &Route) -> bool {
        route.generation == self.generation
    }

    /// The route to the most suitable daemon.
    pub(super) fn find(
        &mut self,
        now: Instant,
        key: Key,
        ops: &Ops,
        groups: &Groups,
        servers: &mut Servers,
        retries: &Retries,
    ) -> Option<Route> {
        let op = ops.get(key)?;
        let link = match op.work {
            Work::Request(data::Request::Admin(target, _)) => {
                self.choose_for_admin(now, target, op.turns as usize, servers)
            }
            _ => self.choose(now, key, op, groups.leader(op.group), servers),
        }?;
        let is_blocked = servers.get(link).is_some_and(|server| !server.blocked.is_empty());
        let retry = retries.first_timeout(servers.round_trip(link));
        Some(Route { link, retry, is_blocked, generation: self.generation })
    }

    /// Sends an attempt, or queues the operation on a full link.
    #[inline]
    pub(super) fn attempt(
        &mut self,
        now: Instant,
        mut entry: Entry<'_>,
        route: Route,
        servers: &mut Servers,
        stats: &mut Stats,
    ) -> Result<(), SendError> {
        let Route { link, retry: usual, is_blocked, .. } = route;
        let op = &mut *entry.op;
        let usual = op.work.work_time().map_or(usual, |extra| usual + extra);
        // Keep a timeout that earlier unanswered attempts have increased.
        op.retry = if op.attempts > 0 { op.retry.max(usual) } else { usual };
        let timeout = op.work.wait().map_or(op.retry, |wait| wait + op.retry);
        entry.wake_at(now + timeout);
        let Entry { key, op, .. } = entry;
        let sent = if is_blocked {
            Err(SendError::WouldBlock)
        } else {
            let level = servers.level(link);
            send(&mut servers.endpoint, now, (link, level), key, op)
        };
        match sent {
            Ok(()) => {
                // From here on the attempt may be appended, until a reply to it shows otherwise.
                op.begin_attempt();
                op.first_sent.get_or_insert(now);
                op.state = State::Sent(now);
                op.awaits_probe = false;
                op.link = Some(link);
                stats.attempts += 1;
            }
            Err(SendError::WouldBlock) => {
                op.state = State::Blocked(link);
                stats.blocked += 1;
                self.invalidate_routes();
                if let Some(blocked) = servers.blocked(link) {
                    blocked.push_back(key);
                }
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn choose(
        &mut self,
        now: Instant,
        key: Key,
        op: &Op,
        leader: Option<NodeId>,
        servers: &mut Servers,
    ) -> Option<LinkId> {
        let turns = op.turns as usize;
        let is_stale = matches!(op.work, Work::Request(data::Request::Get { stale: true, .. }));
        // After a detour without an answer, the leader has not had its turn yet.
        let has_failed_detour =
            op.silences > 0 && self.voters.suspend(op.group, op.link, now + SILENCE_PAUSE);
        if (turns == 0 || has_failed_detour)
            && !is_stale
            && let Some(link) = leader.and_then(|leader| servers.endpoint.link_to(leader))
            && servers.suitability(link) == Suitability::Good
        {
            let may_detour = op.attempts == 0 && op.work.needs_confirmation();
            return may_detour
                .then(|| self.voters.detour(now, op.group, link, servers))
                .flatten()
                .or(Some(link));
        }
        if let Some(leader) = leader {
            servers.dial(now, leader);
        }
        self.list_candidates(op.group, leader, servers);
        let first = if is_stale { turns + key.place as usize } else { turns };
        let well = self.pick(Suitability::Good, first, servers);
        well.or_else(|| self.pick(Suitability::Poor, first, servers))
    }

    /// Lists the links that could serve a group, best first: the leader, the replicas, the others.
    fn list_candidates(&mut self, id: GroupId, leader: Option<NodeId>, servers: &Servers) {
        self.candidates.clear();
        let partitions =
            servers.map.iter().flat_map(|map| &map.partitions).filter(|partition| partition.group == id);
        let nodes =
            leader.into_iter().chain(partitions.flat_map(|partition| partition.replicas.iter().copied()));
        for link in nodes.filter_map(|node| servers.endpoint.link_to(node)).chain(servers.links()) {
            if !self.candidates.contains(&link) {
                self.candidates.push(link);
            }
        }
    }

    /// Picks candidate number `turn`, wrapping around, among those of the given suitability.
    fn pick(&self, suitability: Suitability, turn: usize, servers: &Servers) -> Option<LinkId> {
        let fitting =
            || self.candidates.iter().copied().filter(|link| servers.suitability(*link) == suitability);
        let count = fitting().count();
        fitting().nth(turn.checked_rem(count)?)
    }

    fn choose_for_admin(
        &mut self,
        now: Instant,
        target: AdminTarget,
        turns: usize,
        servers: &mut Servers,
    ) -> Option<LinkId> {
        match target {
            AdminTarget::Any => {
                self.list_candidates(GroupId::DIRECTORY, None, servers);
                self.pick(Suitability::Good, turns, servers).or_else(|| {
                    let mut usable = servers.attached().filter(|(_, server)| server.foreign.is_none());
                    let count = usable.clone().count();
                    usable.nth(turns.checked_rem(count)?).map(|(link, _)| link)
                })
            }
            AdminTarget::Node(node) => {
                let found = servers.attached().rfind(|(_, server)| server.node == node).map(|(link, _)| link);
                if found.is_none() {
                    servers.dial(now, node);
                }
                found
            }
            AdminTarget::Address(addr) => {
                // A daemon has one link, however many of the addresses lead to it.
                let found = servers
                    .attached()
                    .rfind(|(link, server)| server.addr == addr || servers.endpoint.answers_at(*link, addr))
                    .map(|(link, _)| link);
                if found.is_none() && !servers.addresses.contains(&addr) {
                    servers.move_addresses(now, &[], &[addr]);
                }
                found
            }
        }
    }
}

/// Sends an operation's next attempt. A write must already have its sequence number, or nothing is sent.
fn send(
    endpoint: &mut Endpoint,
    now: Instant,
    (link, level): (LinkId, Level),
    key: Key,
    op: &mut Op,
) -> Result<(), SendError> {
    let id = key.request_id(op.attempts);
    let group = op.group;
    let history = op.history;
    let may_be_held = op.may_be_appended();
    let ack_below = op.ack_below;
    let body = match (&mut op.work, op.session) {
        // The fence and the write go through one log, so the first of them decides. The reply is that of an earlier
        // attempt, or else shows that none can apply.
        (work, Some((session, seq))) if op.is_fencing => {
            RequestBody::Command(fence(session, seq, &work.primary_key().unwrap_or_default()))
        }
        (Work::Request(data::Request::Write(write)), Some((session, seq))) => {
            let request = WriteRequest { id, group, history, session, seq, ack_below, write };
            return endpoint.send_batched(link, &request);
        }
        (Work::Request(data::Request::Get { key, stale }), _) => {
            RequestBody::Get { key: key.clone(), stale: *stale }
        }
        (Work::Request(data::Request::Scan { slots, after, limit }), _) => {
            RequestBody::Scan { slots: *slots, after: after.clone(), limit: *limit }
        }
        (Work::Request(data::Request::Admin(_, request)), _) => {
            return endpoint.send(now, link, Class::Client, encode_whole(&request.clone().into_message(id)));
        }
        (work, number) => match encode_command(level, work, number, ack_below, may_be_held) {
            Some(command) => RequestBody::Command(command),
            None => return Ok(()),
        },
    };
    let body = if op.wrapping == Wrapping::Plain { body } else { DownloadRequest::Wrapped(body).to_body() };
    endpoint.send_batched(link, &ClientMessage::Request(Request { id, group, history, body }))
}

/// Encodes the next attempt of a request that travels as a command.
fn encode_command(
    level: Level,
    work: &mut Work,
    number: Option<(SessionId, u64)>,
    ack_below: u64,
    may_be_held: bool,
) -> Option<Bytes> {
    use data::Request::{Add, Backup, Flush, Query, Resolve, Track};
    Some(match work {
        Work::Request(Flush(flush, latch)) => {
            let (session, seq) = number?;
            let options = CommitOptions { latch: *latch, ..CommitOptions::default() };
            Envelope::encode_call(
                level,
                &options,
                &Call::Flush { session, seq, ack_below, flush: flush.clone() },
            )
        }
        Work::Request(Add(write)) => {
            let (session, seq) = number?;
            encode_whole(&Call::Add { session, seq, ack_below, write: write.clone() })
        }
        Work::Request(Resolve(ticket, _)) | Work::Fence(ticket, _) => {
            fence(ticket.session, ticket.seq, &ticket.key)
        }
        Work::Request(Query(query)) | Work::Release(query) => query.to_command(level),
        Work::Request(Backup(request)) => encode_whole(&**request),
        Work::Request(Track(request)) => encode_whole(&**request),
        Work::Request(_) => return None,
        Work::Commit(coordinator) => coordinator.encode(level, number, ack_below),
        Work::Large(run) => run.encode_decision(level, number?, ack_below)?,
        Work::Forward(forward) => forward.encode(number?, ack_below, may_be_held),
        Work::Open => RequestBody::command(&Command::OpenSession),
        Work::Close => {
            let (session, ack_below) = number?;
            RequestBody::command(&Command::CloseSession { session, ack_below })
        }
        Work::Part(part) => Envelope::encode_call(level, &part.options, &part.call),
        Work::LargeStep(step) => step.encode(level),
    })
}
