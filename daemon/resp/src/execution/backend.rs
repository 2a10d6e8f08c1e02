//! The gateway's native client. Every request ends in an answer, a definite failure or an unknown outcome.

mod large_edits;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use haystack_client_core::data::{Answer, Commit, Control, Form, Request, Tag};
use haystack_client_core::{AdminTarget, Client, Completion, Error, OpId, Ticket, Usage};
use haystack_commands::limits::{Limits, TIMEOUT};
use haystack_commands::locked::Locked;
use haystack_commands::protocol::{Limit, LimitError, Reply};
use haystack_instrument::mutate;
use haystack_instrument::mutation::Mutations;
use haystack_wire::Instant;
use haystack_wire::ids::{GroupId, NodeId, Slot};
use haystack_wire::level::Level;
use haystack_wire::message::admin::{AdminReply, NO_COORDINATOR, SlotRange};
use haystack_wire::message::caches::CacheRules;
use haystack_wire::message::client::{Decline, Refusal};
use haystack_wire::message::data::{Action, Expiry, Feed, Transaction, UNCOMMITTED, Verdict};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::envelope::CommitOptions;
use haystack_wire::message::query::Query;
use haystack_wire::rng::Rng;
use haystack_wire::slot::{SLOTS, slot_of};
use haystack_wire::unacked::unacked_tag;

use super::audience::Audience;
use super::cursors::Cursors;
use super::health::Health;
use super::obstacles::Obstacles;
use super::report::{Report, with_position};
use super::threads::Thread;
use crate::cache::Cache;
use crate::id_map::IdMap;
use large_edits::{LARGE_ROWS_MIN, LargeEdits};

/// A write's timeout divided by this is reserved for resolving its outcome.
const RESOLVE_SHARE: u32 = 6;

/// How often a request is sent again to a leader that calls it malformed. The cause may also be permanent.
pub(super) const LEVEL_REFUSALS_MAX: u8 = 100;
const LEVEL_TOO_LOW: &str =
    "its partition's leader has not learned the cluster's feature level; see `haystackctl status`";

const APPLIED: Answer = Answer::Executed { at: UNCOMMITTED, verdict: Verdict::Then(Vec::new()) };

/// The time limits of a request.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Deadline {
    /// When to stop trying.
    pub(super) attempt: Instant,
    /// When to stop resolving the outcome of a write.
    outcome: Instant,
}

impl Deadline {
    /// The limits for commands that must be answered by `end`. Merged commands get half the time, which leaves the other
    /// half for trying them separately.
    pub(super) fn new(now: Instant, end: Instant, is_merged: bool) -> Self {
        Self { attempt: if is_merged { end - end.saturating_since(now) / 2 } else { end }, outcome: end }
    }
}

impl From<Instant> for Deadline {
    fn from(end: Instant) -> Self {
        Self { attempt: end, outcome: end }
    }
}

/// A connection's ID within its daemon. IDs start at 1 and are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

/// The recipient of a request's result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    Connection(ConnectionId),
    /// The connection's commands, as one native transaction.
    Direct(ConnectionId),
    /// The ID of a transaction that the pipelines of several connections share.
    Grouped(u64),
    /// The connection's unit, which another daemon runs.
    Forward(ConnectionId),
    /// An optimistic transaction's commit across partitions, once it is decided and once its keys are unlocked.
    Decided(u64),
    Unlocked(u64),
    /// The ID of a query that waits for the key of parked pops.
    Parking(u64),
    /// One of a reader's requests, by index.
    Part(Reader, usize),
    PubSub(PubSubRequest),
    Tracker(TrackerRequest),
    /// A request of the connection's `HAYSTACK.CHANGES`, with the number of its attempt to catch up.
    CatchUp(ConnectionId, u64, Tag),
    /// A poll of the watch with this ID, which such commands share.
    SharedWatch(u64, Tag),
    /// The ID of a question to another daemon.
    Survey(u64),
    /// The ID of a query that waits for the keys of blocked clients.
    Wait(u64),
    /// A read that follows an optimistic transaction's round with this number, to tell whether that round waits for a key.
    Marker(u64, u32),
    /// The question whether bulk work is making progress in this partition.
    Inquiry(GroupId),
    /// The question whether this partition answers at all.
    Probe(GroupId),
}

impl Owner {
    /// Whether an answer to its reads does not show that the partition serves commands.
    const fn only_peeks(self) -> bool {
        use Owner::{Inquiry, Marker, Parking, PubSub, Tracker, Wait};
        matches!(self, Wait(_) | Parking(_) | PubSub(_) | Tracker(_) | Inquiry(_) | Marker(..))
            || matches!(self, Self::CatchUp(..) | Self::SharedWatch(..))
            // A fenced node still answers listings, so the sweeps would keep its gateway from withdrawing.
            || matches!(self, Self::Part(Reader::Orphans, _))
    }

    /// Whether the request is made even while no command runs.
    const fn is_background(self) -> bool {
        matches!(self, Self::PubSub(_) | Self::Tracker(_) | Self::SharedWatch(..) | Self::Probe(_))
    }
}

/// A request that pub/sub makes in the background.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PubSubRequest {
    /// A long poll, with its number.
    Poll(Feed, u64),
    Announcement,
    /// A read of the event classes, with the number of local changes that preceded it.
    Setting(u64),
}

/// A request to a partition's tracker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TrackerRequest {
    /// The partition's first slot, and the ID of its follower.
    pub(super) follower: (Slot, u64),
    /// If the request adds keys or prefixes, its number.
    pub(super) addition: Option<u64>,
}

/// Work that reads several partitions at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reader {
    /// An optimistic transaction's ID.
    Txn(u64),
    /// The ID of a batch of pipelined reads.
    Batch(u64),
    /// An owner whose unit waits for its partitions, and the number of that wait.
    Probe(ConnectionId, u64),
    /// The count of keys for `INFO`.
    Census,
    /// The search for expired deliveries.
    Orphans,
}

/// How a request has ended.
pub(crate) type Outcome = Result<Answer, Failure>;

#[derive(Clone, Debug)]
pub(crate) enum Failure {
    /// Nothing was applied, and a later attempt may succeed.
    Unavailable(String),
    /// Nothing was applied, because a leader has yet to learn the feature level that this daemon knows.
    LevelTooLow,
    /// Nothing was applied, and an equal attempt would fail too.
    Refused(LimitError),
    /// The write may have been applied. If there is an [`UncertainWrite`], it may also apply later, and its outcome can be
    /// resolved.
    Uncertain(Option<UncertainWrite>),
    /// The keys of a query no longer lie in one partition.
    Split,
    /// Nothing was applied, and the merged commands must run separately.
    Unmergeable,
    /// Nothing was applied, because the libraries of a function have changed since its call got its code.
    Outdated,
    /// Nothing was applied, because a leader has declined the write.
    Declined(Decline),
    /// The command did not run, because it was queued behind one that failed.
    Skipped,
    /// Nothing was applied, because the command could have overtaken an uncertain write of its connection.
    Unsettled,
    /// The command did not run, because it seems to repeat one that its client has given up on.
    Resent,
}

/// A write of unknown outcome.
#[derive(Clone, Debug)]
pub(crate) struct UncertainWrite {
    /// Random, since resolving a guessed ticket would cancel another connection's write.
    pub(crate) id: u64,
    pub(crate) ticket: Ticket,
    pub(crate) reach: Option<Arc<Reach>>,
}

/// What a forwarded unit may still use. Unlike a commit, it may not have locked its keys in other partitions yet.
#[derive(Debug, Default)]
pub(crate) struct Reach {
    pub(crate) keys: BTreeSet<Bytes>,
    /// Whether its scripts may use further keys in any partition.
    pub(crate) may_stray: bool,
}

impl UncertainWrite {
    pub(crate) fn reply(&self, daemon: &str) -> Reply {
        Reply::error(format!(
            "UNCERTAIN the command may have been applied, or may still be; to find out (1: applied, 0: never), \
             ask {daemon} with HAYSTACK.RESOLVE {}",
            self.id
        ))
    }

    /// A key of each partition in which the write is known to have a part that no lock protects.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.reach.iter().flat_map(|reach| &reach.keys).chain([&self.ticket.key])
    }
}

#[derive(Debug)]
enum Purpose {
    Read,
    /// A read that does not show whether the partition has a majority.
    Peek,
    Write(Form),
    /// A final attempt to learn a write's outcome before the client is answered.
    Settle(Ticket),
    Resolve(UncertainWrite),
    /// A change of the shared configuration.
    Configure,
    /// A question to another daemon.
    Inspect,
}

#[derive(Debug)]
struct Flight {
    owner: Owner,
    purpose: Purpose,
    /// The mailbox and the payload, if the request posts messages.
    post: Option<Box<(Bytes, Bytes)>>,
    deadline: Deadline,
}

/// Uncertain writes by ID, with their resolutions, which the cluster reports only once.
pub(crate) type Tickets = Cache<u64, (Ticket, Option<Answer>)>;

pub(crate) struct Backend {
    /// The time of the event that the gateway is handling.
    pub(crate) now: Instant,
    pub(crate) client: Client,
    /// The copy of the client's map that tasks share.
    map: Option<Arc<PartitionMap>>,
    pub(crate) rng: Rng,
    pub(crate) mutations: Mutations,
    pub(crate) audience: Audience,
    /// How many of the flights are [in the background](Owner::is_background).
    background: usize,
    pub(crate) health: Health,
    pub(crate) thread: Thread,
    /// The node of this daemon.
    pub(crate) node: Option<NodeId>,
    pub(crate) obstacles: Obstacles,
    /// Whether pops leave unacknowledged deliveries. Deleting a key must then also delete its deliveries.
    pub(crate) redelivers: bool,
    pub(super) cache_rules: Locked<CacheRules>,
    /// The cluster's feature level, as far as this gateway knows.
    pub(crate) level: Level,
    /// The limits of this gateway's lane.
    pub(crate) limits: Limits,
    /// The configured timeout. In the bulk lane it applies to each request, and not to a whole unit.
    pub(crate) timeout: Duration,
    flights: IdMap<OpId, Flight>,
    large_edits: LargeEdits<Owner, (Commit, Deadline)>,
    ended: VecDeque<(Owner, Outcome)>,
    /// The results of direct commits with messages. They come last, so that their counts reflect the roster pages that arrived with them.
    posted: VecDeque<(Owner, Outcome)>,
    tickets: Locked<Tickets>,
    pub(super) cursors: Locked<Cursors>,
}

/// A request that makes the native client fetch the partition map, as any other would.
pub(crate) const fn map_request() -> Request {
    Request::Query(Query::Count { slots: SlotRange { first: Slot(0), last: Slot(SLOTS - 1) } })
}

pub(super) fn too_much_data(limits: &Limits) -> LimitError {
    Limit::DataSize.error(format!(
        "ERR too much data for one command, transaction or script: it may write {} bytes and {} elements, and read \
         {} bytes{}; split it",
        limits.commit_bytes,
        limits.edited_rows,
        limits.result_bytes,
        if limits.policy().commits_in_parts { "" } else { ", but no more strings per partition than it may write" },
    ))
}

impl From<LimitError> for Failure {
    fn from(error: LimitError) -> Self {
        Self::Refused(error)
    }
}

impl haystack_client_core::data::cursor::RequestError for Failure {
    fn is_split(&self) -> bool {
        matches!(self, Self::Split)
    }

    fn unexpected_answer() -> Self {
        Self::unexpected()
    }
}

impl Failure {
    pub(crate) fn timeout(reason: &str) -> Self {
        Self::Unavailable(reason.to_owned())
    }

    pub(crate) fn too_large(limits: &Limits) -> Self {
        too_much_data(limits).into()
    }

    pub(crate) fn busy() -> Self {
        Self::timeout("the commands that run on this daemon hold too much data")
    }

    pub(crate) fn no_map() -> Self {
        Self::timeout("this daemon has not joined a cluster yet; see `haystackctl status`")
    }

    pub(crate) fn isolated() -> Self {
        Self::timeout("this daemon cannot reach a majority of any partition; use another one")
    }

    pub(crate) fn lost() -> Self {
        Self::timeout("its partition has no majority; see `haystackctl status`")
    }

    pub(crate) fn unexpected() -> Self {
        Self::Unavailable("a daemon sent an unexpected response".to_owned())
    }

    /// Converts the error of a request that definitely wrote nothing.
    fn definite(error: Error, obstacles: &Obstacles, map: Option<&PartitionMap>) -> Self {
        let refused = |limit: Limit| limit.error(format!("ERR {error}"));
        match error {
            Error::Usage(Usage::NoPartition { .. }) => Self::Split,
            Error::Refused(Refusal::Declined(Decline::Watched)) => Self::Unmergeable,
            Error::Refused(Refusal::Declined(reason)) => Self::Declined(reason),
            Error::Refused(Refusal::Full) => Limit::StoreFull.error(obstacles.full(map)),
            Error::Refused(Refusal::NotReady) => Self::timeout(obstacles.not_ready()),
            Error::Refused(Refusal::Malformed) => Self::LevelTooLow,
            Error::Refused(Refusal::TooLarge { .. }) | Error::Usage(Usage::ValueTooLong { .. }) => {
                refused(Limit::ValueSize)
            }
            Error::Usage(Usage::KeyTooLong { .. }) => refused(Limit::NameSize),
            // This is how the client reports a transaction with too many bytes or operations.
            Error::Invalid(_) => refused(Limit::DataSize),
            Error::Refused(Refusal::Forbidden) | Error::Usage(Usage::NoAddress) => refused(Limit::Internal),
            _ => Self::Unavailable(error.to_string()),
        }
    }

    pub(crate) fn cancelled() -> Self {
        Self::timeout("the client closed its connection while it waited")
    }

    /// The error reply, with a code after which no library resends anything.
    pub(crate) fn reply(&self) -> Reply {
        self.reply_as("NOTAPPLIED")
    }

    /// The error reply, which begins with `code` if a later attempt may succeed.
    pub(crate) fn reply_as(&self, code: &str) -> Reply {
        match self {
            Self::Unavailable(reason) => Reply::error(format!("{code} the command had no effect: {reason}")),
            Self::LevelTooLow => Self::timeout(LEVEL_TOO_LOW).reply_as(code),
            Self::Split => Self::timeout("a partition was split").reply_as(code),
            Self::Outdated => Self::timeout("the function libraries have changed").reply_as(code),
            Self::Unmergeable | Self::Declined(_) => {
                Self::timeout("its batch could not be retried").reply_as(code)
            }
            Self::Skipped => Self::timeout("an earlier command of its pipeline failed").reply_as(code),
            Self::Unsettled => {
                Self::timeout("an earlier write of this connection is still uncertain; wait until its partition is available")
                    .reply_as(code)
            }
            Self::Refused(error) => error.clone().into(),
            Self::Resent => Reply::error(
                "UNCERTAIN refused as a possible resend; the first attempt may have been applied. Raise the client's \
                 timeout, or see the daemon's `resp_resend_guard`",
            ),
            Self::Uncertain(None) => {
                Reply::error("UNCERTAIN the command may have been applied, or may still be; repeat it only if that is harmless")
            }
            Self::Uncertain(Some(uncertain)) => uncertain.reply("this daemon"),
        }
    }
}

/// Converts the answer to a change of the shared configuration that may be repeated.
fn from_admin(outcome: Result<Answer, Error>) -> Outcome {
    let Ok(Answer::Admin(reply)) = outcome else { return Err(Failure::Uncertain(None)) };
    match *reply {
        AdminReply::Done(_) => Ok(APPLIED),
        AdminReply::Again(why) => Err(Failure::Unavailable(why)),
        AdminReply::Refused(why) if why.starts_with(NO_COORDINATOR) => Err(Failure::Unavailable(why)),
        AdminReply::Refused(why) => Err(Failure::Refused(Limit::Subcommand.error(format!("ERR {why}")))),
        _ => Err(Failure::Uncertain(None)),
    }
}

impl Backend {
    pub(crate) fn new(
        client: Client,
        rng: Rng,
        tickets: Locked<Tickets>,
        cursors: Locked<Cursors>,
        cache_rules: Locked<CacheRules>,
    ) -> Self {
        Self {
            now: Instant::ZERO,
            client,
            map: None,
            rng,
            mutations: Mutations::none(),
            audience: Audience::default(),
            background: 0,
            health: Health::default(),
            thread: Thread::default(),
            node: None,
            obstacles: Obstacles::default(),
            redelivers: false,
            cache_rules,
            level: Level::OLDEST,
            limits: Limits::SMALL,
            timeout: TIMEOUT,
            flights: IdMap::default(),
            large_edits: LargeEdits::new(),
            ended: VecDeque::new(),
            posted: VecDeque::new(),
            tickets,
            cursors,
        }
    }

    /// The native client follows the same level, since a commit's envelope tells at which level it was planned.
    pub(crate) const fn set_level(&mut self, level: Level) {
        self.level = level;
        self.client.assume_level(level);
    }

    pub(super) fn shared_map(&mut self) -> Option<Arc<PartitionMap>> {
        if self.map.as_deref() != self.client.map() {
            self.map = self.client.map().cloned().map(Arc::new);
        }
        self.map.clone()
    }

    pub(crate) fn has_results(&self) -> bool {
        !self.ended.is_empty() || !self.posted.is_empty()
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.flights.len() - self.background
    }

    /// Whether this gateway sends and takes forwarded units.
    pub(crate) const fn forwards(&self) -> bool {
        self.limits.policy().forwards
    }

    /// The key's partition, unless it has recently proved that it is available.
    pub(super) fn silent_partition(&self, key: &[u8]) -> Option<GroupId> {
        let group = self.partition(key)?;
        self.health.is_silent(self.now, group).then_some(group)
    }

    pub(crate) fn is_lost(&self, key: &[u8]) -> bool {
        self.partition(key).is_some_and(|group| self.health.lost.contains(&group))
    }

    /// The time limits of a request that starts now. A unit of the bulk lane has a timeout for each stall.
    fn deadline(&self, of_unit: Deadline) -> Deadline {
        if self.limits.policy().times_each_request { (self.now + self.timeout).into() } else { of_unit }
    }

    /// Returns the client's operation if it has started at once.
    pub(super) fn commit(&mut self, owner: Owner, commit: Commit, deadline: Deadline) -> Option<OpId> {
        let deadline = self.deadline(deadline);
        mutate!(self, MergeIgnoresWatchers => let commit = Commit { options: CommitOptions { is_merged: false, ..commit.options }, ..commit });
        let rows: usize = commit.transaction.then.iter().map(|op| op.action.edited_rows()).sum();
        if rows < LARGE_ROWS_MIN || deadline.attempt <= self.now {
            return self.start(owner, commit.into(), deadline);
        }
        let primary = commit.transaction.primary().and_then(|(key, _)| self.partition(key));
        // A commit that started just before its deadline would probably end with an unknown outcome.
        let until = deadline.attempt - deadline.attempt.saturating_since(self.now) / 3;
        self.large_edits.push(owner, primary, rows, until, (commit, deadline));
        self.start_large_edits();
        None
    }

    /// Sends the large commits for which there is room, and fails those that have waited too long.
    pub(crate) fn start_large_edits(&mut self) {
        while self.large_edits.has_waiting()
            && let Some((owner, ready)) = self.large_edits.poll(self.now)
        {
            match ready {
                Some((commit, deadline)) => _ = self.start(owner, commit.into(), deadline),
                None => self.fail(owner, Failure::timeout("too many large writes were ahead of it")),
            }
        }
    }

    /// Gives this much more time to the requests that still had some at `since`.
    pub(crate) fn postpone_deadlines(&mut self, since: Instant, delay: Duration) {
        self.client.postpone_deadlines(since, delay);
        self.large_edits.postpone(delay);
    }

    /// When to call [`Self::start_large_edits`] next.
    pub(crate) fn next_large_edit(&self) -> Option<Instant> {
        self.large_edits.poll_timeout()
    }

    pub(crate) fn submit(&mut self, owner: Owner, request: Request, deadline: impl Into<Deadline>) {
        self.start(owner, request, deadline.into());
    }

    fn start(&mut self, owner: Owner, request: Request, deadline: Deadline) -> Option<OpId> {
        let now = self.now;
        let Deadline { attempt, outcome: deadline } = self.deadline(deadline);
        if attempt <= now {
            self.fail(owner, Failure::timeout("its keys were busy or unavailable for too long"));
            return None;
        }
        let write = Purpose::Write(request.form());
        let leaving = |share: u32| attempt.min(deadline - deadline.saturating_since(now) / share);
        let (purpose, until) = match &request {
            Request::Write(_) | Request::Add(_) | Request::Flush(..) => (write, leaving(RESOLVE_SHARE)),
            Request::Commit(commit) if commit.writes() => (write, leaving(RESOLVE_SHARE)),
            Request::Large(_) => (write, attempt),
            // The client fences the unit by itself if the leader fails, so less time is reserved for that.
            Request::Forward { .. } => (write, leaving(2 * RESOLVE_SHARE)),
            Request::Query(Query::Fetch(fetch)) if fetch.is_peek => (Purpose::Peek, attempt),
            // A leader answers these without a majority too.
            Request::Query(Query::Reserve(_) | Query::Release { .. } | Query::Progress(_)) => {
                (Purpose::Peek, attempt)
            }
            _ if owner.only_peeks() => (Purpose::Peek, attempt),
            _ => (Purpose::Read, attempt),
        };
        let post = match &request {
            Request::Commit(commit) => commit.transaction.post(),
            Request::Large(commit) => commit.transaction.post(),
            _ => None,
        };
        let post = post
            .filter(|(_, feed, _)| *feed == Feed::Messages)
            .map(|(key, _, payload)| Box::new((key.clone(), payload.clone())));
        match self.client.submit(now, request, until) {
            Ok(op) => {
                self.track(
                    op,
                    Flight { owner, purpose, post, deadline: Deadline { attempt: until, outcome: deadline } },
                );
                Some(op)
            }
            Err(error) => {
                self.large_edits.finish(owner);
                self.fail(owner, Failure::definite(error, &self.obstacles, self.client.map()));
                None
            }
        }
    }

    /// Sends a request whose answer does not matter.
    pub(super) fn notify(&mut self, request: Request, timeout: Duration) {
        let _ = self.client.submit(self.now, request, self.now + timeout);
    }

    /// Asks whether bulk work is making progress in the partition of a slot.
    pub(super) fn inquire(&mut self, owner: Owner, slot: Slot, deadline: Instant) {
        // The tag of a slot's deliveries is a key in that slot.
        let inquiry = Query::Progress(Bytes::copy_from_slice(&unacked_tag(slot)));
        self.submit(owner, Request::Query(inquiry), deadline);
    }

    /// The time for an inquiry after a request has timed out. It is short, since the partition may be down.
    pub(super) fn inquiry_time(&self) -> Duration {
        (self.timeout / RESOLVE_SHARE).max(self.client.answer_time().smoothed() * 4).min(self.timeout)
    }

    /// Sends a request to a daemon.
    pub(crate) fn ask(&mut self, owner: Owner, target: AdminTarget, request: Control, deadline: Instant) {
        let purpose =
            if matches!(request, Control::Configure(_)) { Purpose::Configure } else { Purpose::Inspect };
        let flight = Flight { owner, purpose, post: None, deadline: deadline.into() };
        self.send(Request::Admin(target, request), flight);
    }

    fn send(&mut self, request: Request, flight: Flight) {
        match self.client.submit(self.now, request, flight.deadline.attempt) {
            Ok(op) => self.track(op, flight),
            Err(error) => self.end(flight, Err(error)),
        }
    }

    fn fail(&mut self, owner: Owner, failure: Failure) {
        self.ended.push_back((owner, Err(failure)));
    }

    fn track(&mut self, op: OpId, flight: Flight) {
        self.background += usize::from(flight.owner.is_background());
        self.flights.insert(op, flight);
    }

    /// Stops retrying an owner's writes. If a write may have reached a leader, it is then fenced as after a timeout.
    pub(crate) fn give_up(&mut self, owner: Owner) {
        if self.large_edits.cancel(owner) {
            return self.fail(owner, Failure::cancelled());
        }
        let is_its_write =
            |flight: &Flight| flight.owner == owner && matches!(flight.purpose, Purpose::Write(_));
        for (op, _) in self.flights.iter().filter(|(_, flight)| is_its_write(flight)) {
            self.client.give_up(self.now, *op);
        }
    }

    /// Stops waiting for all writes. Each is fenced first, so a second call ends it as uncertain.
    pub(crate) fn give_up_writes(&mut self) {
        for (op, flight) in &self.flights {
            if matches!(flight.purpose, Purpose::Write(_) | Purpose::Settle(_)) {
                self.client.give_up(self.now, *op);
            }
        }
    }

    /// Cancels a reader's requests, which must all be reads. None of their results is reported.
    pub(super) fn cancel_reads(&mut self, reader: Reader) {
        let is_its = |owner: Owner| matches!(owner, Owner::Part(it, _) if it == reader);
        self.ended.retain(|(owner, _)| !is_its(*owner));
        self.flights.retain(|op, flight| {
            if is_its(flight.owner) {
                self.client.give_up(self.now, *op);
            }
            !is_its(flight.owner)
        });
    }

    /// Whether this daemon is believed to lead a partition.
    pub(crate) fn leads(&self, group: GroupId) -> bool {
        self.node.is_some() && self.client.leader(group) == self.node
    }

    /// Whether this gateway is where the optimistic writes of a partition belong.
    pub(super) fn executes(&self, group: GroupId) -> bool {
        self.leads(group) && self.thread.delegate_for(group).is_none()
    }

    /// The key's partition, if the map is known.
    pub(crate) fn partition(&self, key: &[u8]) -> Option<GroupId> {
        self.client.map()?.group_of(slot_of(key))
    }

    /// Lets the key's partition drop the replies that it has cached for this gateway. Only a later write acknowledges
    /// them, so this sends one that changes nothing. If it fails, the next write has the same effect.
    pub(super) fn acknowledge(&mut self, key: Bytes) {
        let request = Transaction::single(key, Action::Expire(Expiry::Keep));
        self.notify(request.into(), TIMEOUT);
    }

    pub(crate) fn uncertain_write(&self, id: u64) -> Option<UncertainWrite> {
        self.tickets.read().get(&id).map(|(ticket, _)| UncertainWrite {
            id,
            ticket: ticket.clone(),
            reach: None,
        })
    }

    /// Makes sure that a write has been applied or never will be. The answer has no results.
    pub(crate) fn resolve(&mut self, owner: Owner, uncertain: UncertainWrite, deadline: Instant) {
        let known = self.tickets.read().get(&uncertain.id).and_then(|(_, answer)| answer.clone());
        match known {
            Some(answer) => self.ended.push_back((owner, Ok(answer))),
            None => self.send(
                Request::Resolve(uncertain.ticket.clone(), Form::Transaction),
                Flight { owner, purpose: Purpose::Resolve(uncertain), post: None, deadline: deadline.into() },
            ),
        }
    }

    /// Returns the result of a finished request.
    pub(crate) fn poll(&mut self) -> Option<(Owner, Outcome)> {
        while self.ended.is_empty() {
            let Some(Completion { op, group, outcome, .. }) = self.client.poll_completion() else {
                return self.poll_decided().or_else(|| self.posted.pop_front());
            };
            if let Some(flight) = self.flights.swap_remove(&op) {
                self.background -= usize::from(flight.owner.is_background());
                match &outcome {
                    // An executor can answer without a majority.
                    Ok(Answer::Forwarded(..)) => {}
                    _ if matches!(flight.purpose, Purpose::Configure | Purpose::Inspect) => {}
                    // A decided transaction succeeds even if its participants time out. Its decision may then be seconds old.
                    Ok(_) if flight.deadline.attempt <= self.now => {}
                    Ok(_) if !matches!(flight.purpose, Purpose::Peek) => {
                        self.health.handle_answer(self.now, group)
                    }
                    Err(
                        Error::Timeout(_)
                        | Error::Unreachable(_)
                        | Error::Unknown(_)
                        | Error::Refused(Refusal::NotLeader | Refusal::NotReady),
                    ) => self.health.handle_timeout(self.now, group),
                    _ => {}
                }
                if self.large_edits.finish(flight.owner) {
                    self.start_large_edits();
                }
                self.end(flight, outcome);
            }
        }
        self.ended.pop_front()
    }

    /// An optimistic transaction's commit that is decided, but whose participants have not applied it. Its replies may
    /// leave, since reads of its keys wait for the locks. A commit with messages must wait for its log position.
    fn poll_decided(&mut self) -> Option<(Owner, Outcome)> {
        loop {
            let op = self.client.poll_decided()?;
            if let Some(flight) = self.flights.get_mut(&op).filter(|flight| flight.post.is_none())
                && let owner @ Owner::Part(Reader::Txn(id), _) = flight.owner
            {
                flight.owner = Owner::Unlocked(id);
                flight.purpose = Purpose::Read;
                self.large_edits.finish(owner);
                self.start_large_edits();
                return Some((Owner::Decided(id), Ok(APPLIED)));
            }
        }
    }

    fn end(&mut self, Flight { owner, purpose, post, deadline }: Flight, outcome: Result<Answer, Error>) {
        if let (Some(post), Ok(Answer::Executed { at, verdict: Verdict::Then(_) })) = (&post, &outcome)
            && let Some(map) = self.client.map()
        {
            self.audience.acknowledge_post(map, post, at.index);
        }
        let outcome = match outcome {
            Ok(Answer::Forwarded(report, Some(receipt))) => {
                Ok(Answer::Forwarded(with_position(&report, receipt), None))
            }
            other => other,
        };
        let outcome = match (purpose, outcome) {
            (Purpose::Configure, outcome) => from_admin(outcome),
            (Purpose::Write(form), Err(Error::Unknown(ticket))) => {
                let deadline = self.deadline(deadline.outcome.into()).outcome.into();
                return self.send(
                    Request::Resolve(ticket.clone(), form),
                    Flight { owner, purpose: Purpose::Settle(ticket), post, deadline },
                );
            }
            (Purpose::Write(_), Err(error)) if !error.is_definite() => Err(Failure::Uncertain(None)),
            (Purpose::Settle(_), Ok(Answer::NeverApplies)) => {
                Err(Failure::timeout("its partition did not answer in time"))
            }
            (Purpose::Settle(_), Ok(Answer::Expired)) => Err(Failure::Uncertain(None)),
            (Purpose::Settle(ticket), Err(_)) => {
                let ticket = Ticket { key: Bytes::copy_from_slice(&ticket.key), ..ticket };
                let id = self.rng.below(1 << 53);
                self.tickets.write().insert(id, (ticket.clone(), None), ticket.key.len());
                Err(Failure::Uncertain(Some(UncertainWrite { id, ticket, reach: None })))
            }
            // Only the first to ask needs the report: a blocked pop shows nobody its ticket.
            (Purpose::Resolve(uncertain), Ok(Answer::Forwarded(report, _))) => {
                Ok(match Report::decode(&report) {
                    Some(Report::Done(results)) if results.has_written => {
                        self.remember(uncertain, APPLIED);
                        Answer::Forwarded(report, None)
                    }
                    Some(_) => self.remember(uncertain, Answer::NeverApplies),
                    None => self.remember(uncertain, Answer::Expired),
                })
            }
            (Purpose::Resolve(uncertain), Ok(answer)) => Ok(self.remember(uncertain, answer)),
            // A write of an earlier history cannot be applied any more.
            (Purpose::Resolve(uncertain), Err(Error::HistoryForked { .. })) => {
                Ok(self.remember(uncertain, Answer::Expired))
            }
            (_, outcome) => {
                outcome.map_err(|error| Failure::definite(error, &self.obstacles, self.client.map()))
            }
        };
        let queue = if post.is_some() && matches!(owner, Owner::Direct(_)) {
            &mut self.posted
        } else {
            &mut self.ended
        };
        queue.push_back((owner, outcome));
    }

    fn remember(&mut self, UncertainWrite { id, ticket, .. }: UncertainWrite, answer: Answer) -> Answer {
        let mut tickets = self.tickets.write();
        let answer = match (tickets.get(&id), answer) {
            (Some((_, Some(known))), _) => known.clone(),
            (_, Answer::Executed { at, verdict: Verdict::Then(_) }) => {
                Answer::Executed { at, verdict: Verdict::Then(Vec::new()) }
            }
            // The gateway never writes in the other branch.
            (_, Answer::Executed { .. }) => Answer::NeverApplies,
            (_, answer) => answer,
        };
        let bytes = ticket.key.len();
        tickets.insert(id, (ticket, Some(answer.clone())), bytes);
        answer
    }
}
