//! Commands of one connection that take effect together: one command, a transaction, or part of a pipeline.

use std::collections::BTreeSet;
use std::fmt;
use std::num::NonZeroU64;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use haystack_commands::blocking::Attempt;
use haystack_commands::buffer::Need;
use haystack_commands::event_classes::EventClasses;
use haystack_commands::locked::Locked;
use haystack_commands::native::{Native, Plan};
use haystack_commands::op::Op;
use haystack_commands::protocol::{Limit, LimitError, Reply};
use haystack_commands::pubsub::{Publication, add_post, mailbox, posting_database};
use haystack_commands::script::Call;
use haystack_wire::Instant;
use haystack_wire::database::Database;
use haystack_wire::ids::{GroupId, LogIndex, Version};
use haystack_wire::message::data::{OpResult, Transaction, UNCOMMITTED};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::forward::Number;
use haystack_wire::message::rows::Select;
use haystack_wire::slot::slot_of;
use serde::{Deserialize, Serialize};

use super::audience::Audience;
use super::backend::{Backend, ConnectionId, Failure};
use super::footprint::Footprint;
use super::report::{Decline, Terms};
use super::reservations::Reservation;
use super::sizing::Sizing;
use super::span::Span;

/// A message of up to this size waits to share a commit with the messages of other connections.
const SHARED_MESSAGE_BYTES_MAX: usize = 1024;
/// The memory of a parsed command with a short reply, and of each of its keys with an element of the reply.
const STEP_BYTES: usize = 256;
const KEY_USE_BYTES: usize = 128;

#[derive(Clone, Debug)]
pub(crate) enum Step {
    Op(Op),
    /// A script. The values of its keys are filled in when it runs.
    Script(Box<Call>),
    /// A command that needs no key, or whose arguments are wrong.
    Reply(Reply),
}

/// A key, and its state when it was watched.
#[derive(Clone, Debug)]
pub(crate) struct Watch {
    pub(crate) key: Bytes,
    pub(super) version: Option<Version>,
    /// The position of the read in its partition's log.
    pub(super) at: LogIndex,
}

/// The most units in one optimistic transaction.
pub(super) const BATCH_UNITS_MAX: u16 = 256;

/// What the executor keeps for a unit that another gateway has forwarded.
#[derive(Debug)]
pub(crate) struct Remote {
    pub(super) handle: u64,
    pub(super) number: Number,
    pub(super) terms: Terms,
    /// The report on the latest evaluation. A commit of that evaluation stores it under the unit's number.
    pub(super) report: Option<Bytes>,
    /// Whether the commit of that evaluation has the unit's receipt. One that changes nothing has none.
    pub(super) has_receipt: bool,
    /// Why the unit must return to its origin instead of running again.
    pub(super) decline: Option<Decline>,
}

type Completion = dyn FnOnce(Vec<Step>) -> Result<Vec<Step>, LimitError> + Send;

/// Adds the steps of a large request that its connection has not parsed.
pub(crate) struct Deferred(pub(crate) Box<Completion>);

impl fmt::Debug for Deferred {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Deferred")
    }
}

/// What a unit takes to the bulk lane.
#[derive(Debug, Default)]
pub(crate) struct BulkState {
    pub(crate) reservation: Option<Arc<Reservation>>,
    /// The part of the reservation that holds the request.
    pub(crate) request_bytes: usize,
    /// The memory that an earlier attempt has needed, and had to give back or could not get.
    pub(crate) needed_bytes: usize,
    pub(crate) steps: Option<Deferred>,
    /// The limit of the ordinary lane that the unit has exceeded.
    pub(crate) exceeded: Option<Limit>,
    pub(crate) sizing: Sizing,
}

/// What a unit's steps mean together.
#[derive(Debug)]
pub(crate) enum Kind {
    /// One command, script or transaction, with the keys that the transaction watches.
    Atomic(Vec<Watch>),
    /// Independent commands and transactions, which are merged only to save round trips. The ranges are the steps of
    /// each transaction, in order.
    Pipeline(Box<[Range<usize>]>),
    /// A `WATCH`, which returns [`Done::Watches`].
    Watch,
    /// A blocking pop's attempt, which may stay parked for a push until this time.
    Lingering(Instant),
}

/// Where a unit runs.
#[derive(Debug)]
pub(crate) enum Route {
    /// Here or on another daemon, as `executor/routes.rs` chooses for each try.
    Open {
        /// A key of the partition whose leader should run the unit.
        anchor: Option<Box<Bytes>>,
        /// How often an executor has returned the unit.
        declines: u8,
    },
    Here,
    /// Here, for another gateway.
    Remote(Box<Remote>),
    /// Here, for another thread of this daemon.
    Delegated {
        origin: usize,
        /// Whether the origin has blocked clients that the unit's writes may wake.
        wants_lengths: bool,
    },
    Bulk(Box<BulkState>),
}

/// Identifies one submission of a unit, in all daemons.
pub(crate) type Name = NonZeroU64;

/// A unit's place among those that its connection has in flight (daemon/resp/src/execution/executor/early.rs).
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Order {
    /// Set if another unit may follow this one.
    pub(crate) name: Option<Name>,
    /// The unit that must have run to its end, with success, before this one takes effect.
    pub(crate) after: Option<Name>,
}

/// How a unit runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Method {
    /// As one native transaction if it [can](Unit::is_direct), and otherwise in an optimistic transaction.
    Any,
    Txn,
    /// In an optimistic transaction that queues for its keys even if it only reads, and so shares their latches.
    QueuedTxn,
}

/// What a unit knows of the other users of its keys.
#[derive(Debug, Default)]
pub(super) struct Contention {
    /// Whether the unit is in the queues of its keys.
    pub(super) is_queued: bool,
    /// Whether the unit spans partitions, and has met other writers.
    pub(super) is_contested: bool,
    /// Whether a key has changed after a read had got its pins, which therefore do not suffice.
    pub(super) outlasts_pins: bool,
    /// For each of the unit's first 64 uses of keys, whether other units were queued for that key.
    pub(super) busy_keys: u64,
    /// Contended keys that the unit uses without declaring them. It queues for them as for its declared keys.
    pub(super) hot_keys: Box<[(Bytes, Need)]>,
}

#[derive(Debug)]
pub(crate) struct Unit {
    /// Identifies the unit in an executor. It is the ID of `client`, unless the unit has started early.
    pub(crate) owner: ConnectionId,
    pub(crate) client: ConnectionId,
    pub(crate) order: Order,
    pub(crate) steps: Vec<Step>,
    pub(crate) kind: Kind,
    pub(crate) route: Route,
    pub(crate) method: Method,
    pub(super) contention: Contention,
    /// When the executor got the unit.
    pub(super) submitted: Instant,
    pub(crate) deadline: Instant,
    /// How often the unit has got a new deadline, because it was waiting for bulk work.
    pub(super) extensions: u16,
    /// How often a leader has refused it for a feature level that the leader had yet to learn.
    pub(super) level_refusals: u8,
    /// The most units in this unit's optimistic transaction. It shrinks whenever a transaction of several units fails.
    pub(crate) batch_max: u16,
    /// A failure that wrong guesses may have caused. The unit's scripts then run without guesses.
    pub(super) guessed_failure: Option<Box<Failure>>,
    /// A key of each of the connection's writes of unknown outcome. Only units that do not write have any.
    pub(crate) uncertain_keys: Box<[Bytes]>,
    /// Set by [`Self::leave_footprint`].
    pub(super) footprint: Option<Locked<Footprint>>,
}

#[derive(Debug)]
pub(crate) enum Done {
    /// One reply per step. A pipeline may end before a command or a transaction, and the rest then had no effect.
    Replies(Vec<Reply>),
    /// One large reply, in chunks.
    Encoded(Vec<Bytes>),
    /// A watched key has changed.
    Aborted,
    Watches(Vec<Watch>),
    /// The unit has had no effect, and its calls of functions need new code.
    Outdated(Box<Unit>),
}

impl Step {
    /// Calls `visit` with each use of a key, and whether that use needs the key's value.
    pub(crate) fn for_each_key<'a>(&'a self, mut visit: impl FnMut(&'a Bytes, bool)) {
        match self {
            Self::Op(op) => op.for_each_key(visit),
            Self::Script(call) => call.keys.iter().for_each(|key| visit(key, true)),
            Self::Reply(_) => {}
        }
    }

    /// The mailbox to which the step is known to post.
    pub(crate) fn mailbox(&self) -> Option<&'static Bytes> {
        if let Self::Op(Op::Publish { database, .. }) = self { Some(mailbox(*database)) } else { None }
    }

    /// Calls `visit` with the step's keys and its mailbox, which together determine its partitions.
    pub(crate) fn for_each_place<'a>(&'a self, mut visit: impl FnMut(&'a Bytes)) {
        match self.mailbox() {
            Some(mailbox) => visit(mailbox),
            None => self.for_each_key(|key, _| visit(key)),
        }
    }

    pub(crate) fn writes(&self) -> bool {
        match self {
            Self::Op(op) => op.writes(),
            Self::Script(call) => call.scope.writes(),
            Self::Reply(_) => false,
        }
    }

    /// Whether the step is a read-only command, or a script that may call one.
    pub(crate) fn may_be_cached(&self) -> bool {
        match self {
            Self::Op(op) => op.is_read_only(),
            Self::Script(call) => !call.only_loads(),
            Self::Reply(_) => false,
        }
    }

    /// Whether the step is known in advance to use all keys that are read for it.
    pub(super) fn is_use(&self) -> bool {
        match self {
            Self::Op(op) => op.is_use(),
            Self::Script(_) => false,
            Self::Reply(_) => true,
        }
    }

    /// Adds the rows that the step will probably read from one of its keys.
    pub(super) fn prefetch(&self, need: &mut Need, reads_in_pages: bool) {
        match self {
            Self::Op(Op::Family(request)) if reads_in_pages && request.many_names().is_some() => {}
            Self::Op(Op::Family(request)) => request.prefetch(need),
            Self::Script(_) => need.select(Select::Preview, 1),
            Self::Op(_) | Self::Reply(_) => {}
        }
    }

    /// Whether the step can need data that its optimistic transaction has not read. A transaction may commit the steps
    /// before it without it.
    pub(crate) const fn may_miss(&self) -> bool {
        matches!(self, Self::Script(_) | Self::Op(Op::Family(_) | Op::List(_) | Op::Flush(_)))
    }

    /// The step as a read of a single key.
    pub(crate) const fn as_read(&self) -> Option<&Native> {
        match self {
            Self::Op(Op::Native(read)) if read.only_reads_one_key() => Some(read),
            _ => None,
        }
    }

    /// Whether the step does the same operations whatever its keys hold.
    pub(crate) fn is_unconditional(&self) -> bool {
        match self {
            Self::Op(op) => op.plan() == Plan::Unconditional,
            Self::Script(_) => false,
            Self::Reply(_) => true,
        }
    }
}

impl Unit {
    pub(crate) fn new(owner: ConnectionId, steps: Vec<Step>, deadline: Instant) -> Self {
        Self {
            owner,
            client: owner,
            order: Order::default(),
            steps,
            kind: Kind::Atomic(Vec::new()),
            route: Route::Open { anchor: None, declines: 0 },
            method: Method::Any,
            contention: Contention::default(),
            submitted: deadline,
            deadline,
            extensions: 0,
            level_refusals: 0,
            batch_max: BATCH_UNITS_MAX,
            guessed_failure: None,
            uncertain_keys: Box::default(),
            footprint: None,
        }
    }

    /// Makes the unit run on this daemon, and record its commit and, if asked to, its reads.
    pub(crate) fn leave_footprint(&mut self, has_reads: bool) -> Locked<Footprint> {
        if matches!(self.route, Route::Open { .. }) {
            self.route = Route::Here;
        }
        if has_reads {
            self.method = Method::Txn;
            for step in &mut self.steps {
                if let Step::Script(call) = step {
                    call.scope.reads = Some(BTreeSet::new());
                }
            }
        }
        self.footprint.insert(Locked::new(Footprint { has_reads, ..Footprint::default() })).clone()
    }

    pub(super) fn records_reads(&self) -> bool {
        self.footprint.as_ref().is_some_and(|footprint| footprint.read().has_reads)
    }

    pub(super) fn record_commit(&self, at: Version) {
        if let Some(footprint) = self.footprint.as_ref().filter(|_| at != UNCOMMITTED) {
            footprint.write().commit = Some(at);
        }
    }

    pub(super) fn for_txn(self) -> Self {
        Self { method: Method::Txn, ..self }
    }

    pub(super) fn watches(&self) -> &[Watch] {
        if let Kind::Atomic(watches) = &self.kind { watches } else { &[] }
    }

    pub(super) const fn is_pipeline(&self) -> bool {
        matches!(self.kind, Kind::Pipeline(_))
    }

    /// The first step of the transaction to which a step belongs. `None` for a command of a pipeline.
    #[inline]
    pub(super) fn transaction_start(&self, step: usize) -> Option<usize> {
        let Kind::Pipeline(transactions) = &self.kind else { return Some(0) };
        let next = transactions.get(transactions.partition_point(|it| it.end <= step))?;
        next.contains(&step).then_some(next.start)
    }

    /// Whether a commit may end before this step.
    #[inline]
    pub(super) fn may_end_before(&self, step: usize) -> bool {
        self.transaction_start(step).is_none_or(|start| start == step)
    }

    pub(super) const fn lingers_until(&self) -> Option<Instant> {
        if let Kind::Lingering(until) = self.kind { Some(until) } else { None }
    }

    pub(super) fn anchor(&self) -> Option<&Bytes> {
        if let Route::Open { anchor, .. } = &self.route { anchor.as_deref() } else { None }
    }

    pub(super) const fn remote(&self) -> Option<&Remote> {
        if let Route::Remote(remote) = &self.route { Some(remote) } else { None }
    }

    pub(crate) const fn bulk(&self) -> Option<&BulkState> {
        if let Route::Bulk(bulk) = &self.route { Some(bulk) } else { None }
    }

    /// Routes the unit to the bulk lane, and returns its state there.
    pub(crate) fn make_bulk(&mut self) -> &mut BulkState {
        if self.bulk().is_none() {
            self.route = Route::Bulk(Box::default());
        }
        let Route::Bulk(bulk) = &mut self.route else { unreachable!("the route was just set") };
        bulk
    }

    /// Makes a write run in an optimistic transaction if a native transaction would not do.
    pub(super) fn review_method(&mut self, backend: &Backend) {
        let classes = backend.audience.classes();
        if self.method == Method::Any
            && classes.covers_commands()
            && !self.can_post_directly(backend, classes)
        {
            self.method = Method::Txn;
        }
    }

    /// Calls `visit` with each use of a key, and whether that use needs the key's value.
    pub(crate) fn for_each_key<'a>(&'a self, mut visit: impl FnMut(&'a Bytes, bool)) {
        self.watches().iter().for_each(|watch| visit(&watch.key, false));
        self.steps.iter().for_each(|step| step.for_each_key(&mut visit));
        self.contention.hot_keys.iter().for_each(|(key, need)| visit(key, need.value));
        if let Some(mailbox) = self.shared_mailbox() {
            visit(mailbox, false);
        }
    }

    /// See [`Step::for_each_place`].
    pub(crate) fn for_each_place<'a>(&'a self, mut visit: impl FnMut(&'a Bytes)) {
        self.watches().iter().for_each(|watch| visit(&watch.key));
        self.steps.iter().for_each(|step| step.for_each_place(&mut visit));
        self.contention.hot_keys.iter().for_each(|(key, _)| visit(key));
    }

    /// If the unit only publishes one short message, its mailbox. Such units queue for the mailbox as if it were a key, and
    /// thus share commits. Other publishers never wait for each other.
    pub(super) fn shared_mailbox(&self) -> Option<&'static Bytes> {
        let [step @ Step::Op(Op::Publish { message, .. })] = &self.steps[..] else { return None };
        step.mailbox()
            .filter(|_| message.payload.len() <= SHARED_MESSAGE_BYTES_MAX && self.watches().is_empty())
    }

    /// Whether the unit's notifications, if it has any, are known in advance and go to the partition of its keys. Across
    /// partitions, an optimistic transaction is faster, since its units share their locks.
    fn can_post_directly(&self, backend: &Backend, classes: EventClasses) -> bool {
        let Some(publications) = self.publications(classes) else { return false };
        if publications.iter().all(|(_, it)| matches!(it, Publication::Message(_))) {
            return true;
        }
        let mut keys = Vec::new();
        self.for_each_key(|key, _| keys.push(key));
        posting_database(&publications, keys.iter().copied()).is_some_and(|database| {
            let group = backend.partition(mailbox(database));
            publications.iter().all(|(it, _)| *it == database)
                && keys.iter().all(|key| backend.partition(key) == group)
        })
    }

    /// The messages, and the notifications of the native commands, unless those depend on what the keys hold.
    pub(super) fn publications(&self, classes: EventClasses) -> Option<Vec<(Database, Publication)>> {
        let mut all = Vec::new();
        for op in self.ops() {
            match op {
                Op::Publish { database, message, .. } => {
                    all.push((*database, Publication::Message(message.clone())))
                }
                Op::Native(native) if classes.covers_commands() => {
                    let add = |key: &Bytes, name: &'static str| {
                        let event = Publication::Event { key: key.clone(), name: name.into(), classes };
                        all.push((Database::split(key).0, event));
                    };
                    native.for_each_event(classes, add).then_some(())?;
                }
                _ => {}
            }
        }
        Some(all)
    }

    /// Counts the receivers of the messages for which none are known yet.
    pub(super) fn count_receivers(&mut self, audience: &mut Audience) {
        for step in &mut self.steps {
            if let Step::Op(Op::Publish { message, receivers: receivers @ 0, .. }) = step {
                *receivers = audience.receivers(message);
            }
        }
    }

    /// A key of the partition that decides the unit's transaction.
    pub(super) fn primary_key(&self) -> Option<&Bytes> {
        let mut primary = None;
        self.for_each_place(|key| primary = primary.max(Some((slot_of(key), key))));
        primary.map(|(_, key)| key)
    }

    /// One of the unit's keys that lies in a lost partition.
    pub(crate) fn lost_key(&self, backend: &Backend) -> Option<&Bytes> {
        let mut lost = None;
        self.for_each_place(|key| lost = lost.or_else(|| backend.is_lost(key).then_some(key)));
        lost
    }

    /// A key whose partition is probably unreachable.
    pub(super) fn unreachable_key(&self, backend: &Backend) -> Option<&Bytes> {
        match &backend.health {
            health if health.is_out_of_touch => self.primary_key(),
            health => health.has_lost().then(|| self.lost_key(backend))?,
        }
    }

    pub(super) fn key_uses(&self) -> usize {
        let mut uses = 0;
        self.for_each_place(|_| uses += 1);
        uses
    }

    /// The reservation and the state of a unit in the bulk lane.
    pub(super) fn reservation(&self) -> Option<(&Reservation, &BulkState)> {
        let bulk = self.bulk()?;
        Some((bulk.reservation.as_deref()?, bulk))
    }

    /// The memory of the unit's request and steps in the bulk lane.
    pub(super) fn parsed_bytes(&self) -> usize {
        let request_bytes = self.bulk().map_or(0, |bulk| bulk.request_bytes);
        request_bytes + self.steps.len() * STEP_BYTES + self.key_uses() * KEY_USE_BYTES
    }

    /// The memory that the unit's writes to collections will probably take.
    pub(super) fn expected_write_bytes(&self) -> usize {
        self.ops()
            .map(|op| if let Op::Family(request) = op { request.expected_write_bytes() } else { 0 })
            .sum()
    }

    /// The partition of all the unit's keys, if there is one.
    pub(super) fn sole_partition(&self, backend: &Backend) -> Option<GroupId> {
        let map = backend.client.map()?;
        match &map.partitions[..] {
            [only] => Some(only.group),
            _ if self.spans_partitions(map) => None,
            _ => backend.partition(self.primary_key()?),
        }
    }

    /// Whether a result has the replies to all the unit's commands.
    pub(super) const fn is_completed_by(&self, done: &Done) -> bool {
        matches!(done, Done::Replies(replies) if replies.len() == self.steps.len())
    }

    pub(super) fn spans_partitions(&self, map: &PartitionMap) -> bool {
        self.partition_switches(map) > 0
    }

    /// How often a key lies in another partition than the key before it.
    pub(super) fn partition_switches(&self, map: &PartitionMap) -> usize {
        let mut span = Span::default();
        if map.partitions.len() > 1 && self.key_uses() > 1 {
            self.for_each_place(|key| span.add(map, key));
        }
        span.switches
    }

    pub(crate) fn writes(&self) -> bool {
        self.steps.iter().any(Step::writes)
    }

    /// See [`Step::is_use`].
    pub(super) fn is_use(&self) -> bool {
        self.watches().is_empty() && self.steps.iter().all(Step::is_use)
    }

    /// Makes the unit load scripts only into this gateway's cache. Returns whether it would have stored any.
    pub(super) fn make_loads_local(&mut self) -> bool {
        // Another command may have caused the refusal, so a pipeline is divided first.
        if self.is_pipeline() {
            return false;
        }
        let mut would_store = false;
        for step in &mut self.steps {
            if let Step::Script(call) = step
                && call.only_loads()
            {
                would_store |= std::mem::take(&mut call.scope.may_write);
            }
        }
        would_store
    }

    /// Whether the unit's result goes to a connection of this gateway.
    pub(super) const fn is_own(&self) -> bool {
        !matches!(self.route, Route::Remote(_) | Route::Delegated { .. })
    }

    pub(crate) fn calls_mut(&mut self) -> impl Iterator<Item = &mut Call> {
        self.steps
            .iter_mut()
            .filter_map(|step| if let Step::Script(call) = step { Some(&mut **call) } else { None })
    }

    pub(crate) fn calls(&self) -> impl Iterator<Item = &Call> {
        self.steps.iter().filter_map(|step| if let Step::Script(call) = step { Some(&**call) } else { None })
    }

    pub(super) fn attempt(&self) -> Option<&Attempt> {
        if let [Step::Op(Op::Family(request))] = &self.steps[..] { request.step() } else { None }
    }

    /// Whether the unit's latest evaluation has found nothing to pop, and it may wait for a push.
    pub(super) fn must_park(&self) -> bool {
        self.lingers_until().is_some()
            && self.attempt().is_some_and(|it| it.progress.read().findings.is_empty)
    }

    /// Calls `visit` with each key to which the unit's commands add elements, and about how many.
    pub(super) fn for_each_push<'a>(&'a self, mut visit: impl FnMut(&'a Bytes, usize)) {
        for op in self.ops() {
            let Op::Family(request) = op else { continue };
            match request.definition.name {
                "lpush" | "rpush" => visit(&request.keys[0], request.words.len() - 2),
                "zadd" => visit(&request.keys[0], request.words.len() / 2 - 1),
                "lmove" | "rpoplpush" => visit(&request.keys[1], 1),
                _ => {}
            }
        }
    }

    pub(super) fn ops(&self) -> impl Iterator<Item = &Op> {
        self.steps.iter().filter_map(|step| if let Step::Op(op) = step { Some(op) } else { None })
    }

    /// Whether the unit runs as one native transaction. Multi-key reads do not, since that would lock the keys.
    pub(super) fn is_direct(&self) -> bool {
        let fits = match &self.steps[..] {
            [Step::Op(op)] => op.plan() != Plan::Optimistic,
            steps => steps.iter().all(Step::is_unconditional),
        };
        fits && self.method == Method::Any
            && !matches!(self.kind, Kind::Watch)
            && self.watches().is_empty()
            && (self.writes() || self.key_uses() == 1)
    }

    /// The unit as a native transaction, with the post of its messages.
    #[inline]
    pub(super) fn transaction(&mut self, backend: &mut Backend) -> Result<Transaction, LimitError> {
        let mut transaction =
            Transaction { then: Vec::with_capacity(self.steps.len()), ..Transaction::default() };
        self.ops().for_each(|op| op.add_to(&mut transaction));
        let classes = backend.audience.classes();
        if classes.covers_commands() || self.ops().any(|op| op.channel().is_some()) {
            self.count_receivers(&mut backend.audience);
            // If the classes have changed since the unit was routed, it counts as having run before that.
            let publications =
                self.publications(classes).or_else(|| self.publications(EventClasses::default()));
            add_post(
                &mut transaction,
                &publications.unwrap_or_default(),
                backend.limits.message_bytes,
                backend.level,
            )?;
        }
        Ok(transaction)
    }

    /// Whether the unit is a read whose native result may have come from a collection, which has an empty value.
    pub(super) fn may_have_read_collection(&self, results: &[OpResult]) -> bool {
        let is_empty =
            |result: &OpResult| matches!(result, OpResult::Got(Some(item)) if item.value.is_empty());
        results.iter().any(is_empty) && !self.writes() && self.gets_value()
    }

    fn gets_value(&self) -> bool {
        self.ops().any(|op| matches!(op, Op::Native(native) if native.gets_value()))
    }

    /// Builds the unit's replies from the results of its native transaction.
    pub(super) fn replies(&self, has_held: bool, results: &[OpResult]) -> Done {
        let mut results = results.iter();
        let reply = |step: &Step| match step {
            Step::Op(op) => op.reply(has_held, &mut results),
            Step::Reply(reply) => reply.clone(),
            Step::Script(_) => unreachable!("a script is never a native transaction"),
        };
        Done::Replies(self.steps.iter().map(reply).collect())
    }
}
