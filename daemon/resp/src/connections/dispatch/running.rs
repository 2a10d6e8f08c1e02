//! Tracks a connection's command while it waits for the store, and turns its result into replies.

use bytes::Bytes;
use haystack_client_core::data::Answer;
use haystack_commands::buffer::Listing;
use haystack_commands::op::Op;
use haystack_commands::protocol::{OK, Reply};
use haystack_instrument::mutate;

use crate::connections::admin::{Announcement, info};
use crate::connections::alarms::Alarm;
use crate::connections::blocking::Next;
use crate::connections::config::Port;
use crate::connections::connection::{Awaited, Connection, Walking};
use crate::connections::pipeline::Budget;
use crate::connections::shared::Shared;
use crate::connections::work::{ADMITTED, Form, Work};
use crate::execution::backend::{Failure, Owner, UncertainWrite, map_request};
use crate::execution::executor::Executor;
use crate::execution::scan::Walk;
use crate::execution::task::{Call, Io, Outcome, Task};
use crate::execution::unit::{Done, Step};

/// Commands up to this size run however much memory the others hold.
const SMALL_BYTES_MAX: usize = 16 << 10;
/// A gateway with fewer requests in flight counts as idle.
const IDLE_REQUESTS: usize = 16;
/// One `SCAN` may use the timeout divided by this.
const TIMEOUT_SHARE: u32 = 3;

/// `HAYSTACK.RESOLVE`.
async fn resolve(io: Io, write: UncertainWrite) -> Result<Reply, Failure> {
    Ok(match io.call(Call::Resolve(write)).await? {
        Answer::Executed { .. } | Answer::Forwarded(..) => Reply::Integer(1),
        Answer::NeverApplies => Reply::Integer(0),
        _ => Failure::Uncertain(None).reply(),
    })
}

impl Connection {
    /// The reason, if any, why the command at this stream offset must not use the store.
    pub(super) fn refusal(&self, shared: &Shared, position: u64) -> Option<Failure> {
        if position != ADMITTED && self.trace.is_resent(position) {
            return Some(Failure::Resent);
        }
        if self.input.is_refused(position) {
            return Some(Failure::Skipped);
        }
        if self.is_too_costly(shared) {
            return Some(Failure::busy());
        }
        // A command that has waited for a fence may have lost its connection since, and its client may have resent it.
        if !self.life.is_serving()
            || self.arrival.has_timed_out
            || self.life.has_hung_up && self.session.library.awaits_replies
        {
            return Some(Failure::cancelled());
        }
        if self.session.library.is_out_of_time(shared.config.timeout, self.arrival.sent_at, shared.now) {
            return Some(Failure::timeout(
                "its pipeline would outlast the default read timeout of go-redis; send shorter pipelines",
            ));
        }
        if shared.failover.is_withdrawn() {
            return Some(Failure::isolated());
        }
        shared.failover.has_stopped(shared.now).then(|| shared.failover.drain_failure())
    }

    fn is_too_costly(&self, shared: &Shared) -> bool {
        self.running_bytes > SMALL_BYTES_MAX
            && self.intake.is_none()
            && shared.stats.total(|it| it.running_bytes) > shared.memory.capacity as u64
    }

    pub(super) fn begin(&mut self, shared: &mut Shared, work: Work, position: u64) {
        match self.refusal(shared, position) {
            Some(failure) if !matches!(work, Work::Reply(_)) => {
                self.fail(shared, &work.into_form(), &failure)
            }
            _ => self.start(shared, work),
        }
    }

    pub(super) fn start_run(&mut self, shared: &mut Shared) {
        self.enter_first_part(shared);
        if self.run.is_empty() {
            return;
        }
        let Shared { backend, config, executor, .. } = &*shared;
        let budget = Budget {
            health: &backend.health,
            // Reads must not fail with a write that waits for a fence.
            merges_writes: self.uncertain_writes.is_empty(),
            is_idle: backend.in_flight() < IDLE_REQUESTS + executor.waiters.queries_in_flight(),
            batches_reads: executor.batches_reads(backend),
        };
        let map = backend.client.map().filter(|_| config.batches);
        let steps: Vec<Step> = self.run.next_unit(map, budget).cloned().collect();
        if !self.run.has_deadline {
            self.start_timeout(shared);
            self.running.time_from(shared.now);
        }
        self.running_bytes = self.run.bytes();
        let count = steps.len();
        let mut unit = self.unit(steps);
        unit.kind = self.run.kind(0..count);
        if std::mem::take(&mut self.run.needs_memory) {
            unit.make_bulk();
        }
        mutate!(backend, PipelineReordered => unit.steps.reverse());
        self.begin(shared, Work::Unit(unit, Form::Run(count)), ADMITTED);
    }

    /// The failure of work that would wait for a lost partition, and so delay other commands of its connection.
    #[cold]
    fn obstruction(&self, shared: &Shared, work: &Work) -> Option<Failure> {
        if !self.session.library.multiplexes && self.is_lone_command() {
            return None;
        }
        let is_lost = match work {
            Work::Unit(unit, _) => unit.lost_key(&shared.backend).is_some(),
            Work::Libraries(read) => {
                let (layers, purpose, _) = &**read;
                purpose.keys(layers).iter().chain(purpose.stamp()).any(|key| shared.backend.is_lost(key))
            }
            Work::Change(_, layers) => layers.own().iter().any(|key| shared.backend.is_lost(key)),
            _ => false,
        };
        if is_lost {
            return Some(Failure::lost());
        }
        let uncertain = self.uncertain_writes.obstacle(&shared.backend, work)?;
        shared.backend.is_lost(&uncertain.ticket.key).then_some(Failure::Unsettled)
    }

    pub(super) fn start(&mut self, shared: &mut Shared, work: Work) {
        let work = self.with_code(shared, work);
        let writes = work.may_write();
        let Some(work) = self.unless_moving(shared, work) else { return };
        if let Work::Blocking(command) = work {
            let Self { session, arrival, running_bytes, .. } = self;
            let Shared { blocking, executor: Executor { waiters, .. }, now, .. } = shared;
            return match blocking.begin(*now, waiters, session, *command, arrival.timestamp, *running_bytes) {
                Ok(blocked) => self.run_blocked(shared, blocked, Next::Attempt),
                Err(error) => self.reply(&error),
            };
        }
        let Some(work) = self.unless_resent(shared, work, writes) else { return };
        if shared.backend.health.has_lost()
            && let Some(failure) = self.obstruction(shared, &work)
        {
            self.fail(shared, &work.into_form(), &failure);
            return self.uncertain_writes.blocks_scripts = false;
        }
        let owner = Owner::Connection(self.id);
        if let Some(uncertain) = self.uncertain_writes.obstacle(&shared.backend, &work).cloned() {
            self.awaited = Some(Awaited::Fence(uncertain.id, Box::new(work)));
            return shared.backend.resolve(owner, uncertain, self.deadline);
        }
        if self.cache.is_on()
            && shared.tracking.delay_write(shared.now, self.started, self.id, &self.cache.unheard_keys(&work))
        {
            return self.awaited = Some(Awaited::Trackers(Box::new(work)));
        }
        self.arrival.begin_work(writes);
        self.awaited = Some(match work {
            Work::Reply(reply) => return self.reply(&reply),
            Work::Blocking(_) => unreachable!("it has begun above"),
            Work::Walk(walk) => return self.start_walk(shared, walk),
            Work::Unit(mut unit, form) => {
                if !shared.config.batches {
                    unit.batch_max = 1;
                }
                if !self.uncertain_writes.is_empty() {
                    unit.uncertain_keys = self.uncertain_writes.keys();
                }
                if self.intake.is_some() {
                    self.attach_intake(&mut unit, &form);
                }
                if self.cache.is_on() {
                    self.cache.begin_unit(&mut shared.tracking, &mut unit, &form);
                }
                if self.flights.is_shared && matches!(form, Form::Run(_)) {
                    self.flights.name(&mut shared.backend, &mut unit);
                }
                shared.executor.submit(&mut shared.backend, unit);
                Awaited::Unit(form)
            }
            Work::Resolve(write) => return self.run_task(shared, Task::new(|io| resolve(io, write)), None),
            Work::Map(request) => {
                shared.backend.submit(owner, map_request(), self.deadline);
                Awaited::Map(request)
            }
            Work::Libraries(read) => return self.look_up_functions(shared, *read),
            Work::Change(change, layers) => {
                let task = change.into_task(*layers, self.session.port);
                return self.run_task(shared, task, None);
            }
        });
    }

    /// Continues a command that is a task.
    pub(super) fn run_task(
        &mut self,
        shared: &mut Shared,
        mut task: Task<Result<Reply, Failure>>,
        answer: Option<Outcome>,
    ) {
        let calls = (|_| Owner::Connection(self.id), self.deadline.into());
        match task.resume(&mut shared.backend, calls, answer.map(|it| (0, it))) {
            Some(Ok(reply)) => self.reply(&reply),
            Some(Err(failure)) => self.fail(shared, &Form::Single, &failure),
            None => {
                shared.alarms.extend(task.io.read().wakes_at.map(|at| (at, self.id, Alarm::Resume)));
                self.awaited = Some(Awaited::Task(task));
            }
        }
    }

    /// Continues whatever has waited for a time.
    pub(crate) fn resume(&mut self, shared: &mut Shared) {
        match self.awaited.take_if(|awaited| matches!(awaited, Awaited::Task(_) | Awaited::Effects(_))) {
            Some(Awaited::Effects(unconfirmed)) => self.review_effects(shared, unconfirmed),
            Some(Awaited::Task(task)) => self.run_task(shared, task, None),
            _ => self.resume_comparison(shared),
        }
    }

    fn start_walk(&mut self, shared: &mut Shared, mut walk: Box<Walk>) {
        let share = self.deadline.saturating_since(self.started) / TIMEOUT_SHARE;
        walk.status.write().late_from = Some(self.started + share);
        // The cluster port lists only this daemon's slots, as a node of Redis Cluster does.
        if self.session.port == Port::Standalone {
            walk.require_atomicity(&mut shared.backend);
        }
        let walking = Walking {
            status: walk.status.clone(),
            writes: walk.writes(),
            is_partial: self.session.port == Port::Cluster && !walk.is_of_scripts(),
            may_overlap: walk.tolerates_overlap(),
            task: Task::new(async move |io| {
                let result = walk.run(&io).await;
                (walk, result)
            }),
        };
        self.walk(shared, Box::new(walking), None);
    }

    /// Each request of a walk has its own timeout, since their number grows with the data.
    fn walk(&mut self, shared: &mut Shared, mut walking: Box<Walking>, answer: Option<Outcome>) {
        if let Some(topology) = shared.topology().filter(|_| walking.is_partial) {
            let primary = topology.shard_primary();
            let others = topology.map.partitions.iter().filter(|partition| {
                let owner = topology.owner(partition);
                owner != primary
                    && !(walking.may_overlap
                        && self.knowledge.may_overlook(&shared.cluster, &self.session, owner))
            });
            walking.status.write().skipped = others.map(|partition| partition.group).collect();
        }
        if answer.is_some() && !walking.writes && self.is_too_costly(shared) {
            return self.fail(shared, &Form::Single, &Failure::busy());
        }
        if self.life.is_abandoned() && !walking.writes {
            return;
        }
        let calls = (|_| Owner::Connection(self.id), (shared.now + shared.config.timeout).into());
        match walking.task.resume(&mut shared.backend, calls, answer.map(|it| (0, it))) {
            None => {
                self.running_bytes = walking.status.read().bytes;
                self.awaited = Some(Awaited::Walk(walking));
            }
            Some((walk, Ok(()))) if walk.is_of_scripts() => {
                self.announce(shared, Announcement::ScriptsFlushed)
            }
            Some((walk, Ok(()))) => self.reply(&walk.finish(&mut shared.pool.cursors.write())),
            Some((walk, Err(failure))) if walk.has_deleted() => {
                // Give the client no ticket, since it would resolve only the write of one page or partition.
                walk.flusher.uncertain.into_iter().for_each(|write| self.uncertain_writes.add(Some(write)));
                if let Failure::Uncertain(uncertain) = failure {
                    self.uncertain_writes.add(uncertain);
                }
                self.fail(shared, &Form::Single, &Failure::Uncertain(None));
            }
            Some((walk, Err(Failure::Refused(error))))
                if error.moves_to_bulk_lane(&shared.backend.limits)
                    && self.session.port == Port::Standalone
                    && let Some(words) = walk.listing_words() =>
            {
                self.list_in_bulk(shared, words)
            }
            Some((_, Err(failure))) => {
                self.arrival.is_writing = false;
                self.fail(shared, &Form::Single, &failure)
            }
        }
    }

    /// Repeats a `KEYS` or `DBSIZE` command as a transaction in the bulk lane.
    fn list_in_bulk(&mut self, shared: &mut Shared, words: Vec<Bytes>) {
        let Some(user) = &self.session.user else { return };
        let prefixes = user.prefixes.clone();
        let listing = Listing { words, database: self.session.database, prefixes };
        let mut unit = self.unit(vec![Step::Op(Op::List(Box::new(listing)))]);
        unit.make_bulk();
        self.running_bytes = 0;
        self.start(shared, Work::Unit(unit, Form::Single));
    }

    /// Handles the result of a request that bypassed the executor.
    pub(crate) fn handle_answer(&mut self, shared: &mut Shared, outcome: Result<Answer, Failure>) {
        match (self.awaited.take(), outcome) {
            (Some(Awaited::Walk(walking)), outcome) => self.walk(shared, walking, Some(outcome)),
            (Some(Awaited::Task(task)), outcome) => self.run_task(shared, task, Some(outcome)),
            (Some(Awaited::Libraries(lookup)), outcome) => self.resume_lookup(shared, lookup, Some(outcome)),
            (Some(Awaited::Blocked(mut blocked)), outcome) => {
                let next = blocked.handle_resolved(&mut self.uncertain_writes, outcome);
                self.run_blocked(shared, blocked, next);
            }
            (Some(Awaited::Fence(id, work)), Ok(_)) => {
                self.uncertain_writes.settle(id);
                self.begin(shared, *work, ADMITTED);
            }
            (Some(Awaited::Fence(_, work)), Err(_)) => {
                self.fail(shared, &work.into_form(), &Failure::Unsettled);
                self.uncertain_writes.blocks_scripts = false;
            }
            (Some(Awaited::LastFence(id)), outcome) => self.handle_last_fence(id, outcome.is_ok()),
            (Some(Awaited::Map(request)), _) if shared.topology().is_some() => {
                self.input.held = Some(request)
            }
            (Some(Awaited::Map(_)), _) => self.fail(shared, &Form::Single, &Failure::no_map()),
            (awaited, _) => self.awaited = awaited,
        }
    }

    pub(crate) fn handle_trackers(&mut self, shared: &mut Shared) {
        match self.awaited.take_if(|awaited| matches!(awaited, Awaited::Prefixes | Awaited::Trackers(_))) {
            Some(Awaited::Trackers(work)) => self.begin(shared, *work, ADMITTED),
            Some(_) => self.reply(&OK),
            None => {}
        }
    }

    pub(crate) fn handle_census(&mut self, shared: &Shared) {
        if let Some(Awaited::Census(wanted)) = self.awaited.take() {
            self.reply(&info(&self.session, shared, &wanted));
            self.session.functions = None;
        }
    }

    /// Handles the result of a unit.
    pub(crate) fn handle_done(&mut self, shared: &mut Shared, done: Result<Done, Failure>) {
        let form = match self.awaited.take() {
            Some(Awaited::Unit(form)) => form,
            Some(Awaited::Blocked(blocked)) => {
                return self.run_blocked(shared, blocked, Next::Conclude(done.err()));
            }
            _ => return,
        };
        self.arrival.active_at = shared.now;
        let has_succeeded = done.as_ref().is_ok_and(|done| !matches!(done, Done::Outdated(_)));
        self.arrival.is_writing &= has_succeeded || matches!(done, Err(Failure::Uncertain(_)));
        if let Ok(Done::Outdated(unit)) = done {
            self.end_tracked_unit(shared, false);
            return self.rebind(shared, *unit, form);
        }
        self.answer(shared, form, done);
        self.end_tracked_unit(shared, has_succeeded);
    }

    #[inline]
    fn end_tracked_unit(&mut self, shared: &mut Shared, has_succeeded: bool) {
        let invalidations =
            self.cache.end_unit(&mut shared.tracking, &shared.backend, self.id, has_succeeded);
        for invalidation in invalidations.into_iter().flatten() {
            self.invalidate(shared, invalidation);
        }
    }

    #[inline]
    fn answer(&mut self, shared: &mut Shared, form: Form, done: Result<Done, Failure>) {
        match (form, done) {
            (Form::Run(count), Err(failure))
                if !self.run.is_one_part(count)
                    && !matches!(failure, Failure::Uncertain(_))
                    && !self.run.is_empty() =>
            {
                self.run.divide(count, matches!(failure, Failure::Unavailable(_) | Failure::LevelTooLow))
            }
            // The refusal of a merged unit may not apply to any one of its commands, so it must not be logged as theirs.
            (Form::Run(count), Err(Failure::Refused(_)))
                if !self.run.is_one_part(count) && self.life.is_abandoned() => {}
            (form, Err(failure)) => self.fail(shared, &form, &failure),
            (_, Ok(Done::Outdated(_))) => unreachable!("an outdated unit runs again"),
            (_, Ok(Done::Aborted)) => {
                let reply = self.abort_for_watches();
                self.reply(&reply);
            }
            (_, Ok(Done::Watches(watches))) => {
                let reply = self.session.watch(watches).err().unwrap_or(OK);
                self.reply(&reply);
            }
            (Form::EventClasses(classes), Ok(_)) => {
                self.announce(shared, Announcement::EventClasses(classes))
            }
            (form, Ok(Done::Encoded(chunks))) => {
                match form {
                    Form::Exec(_) => self.finish_transaction(),
                    Form::Run(count) => self.run.remove(count),
                    _ => {}
                }
                shared.memory.holders.add(shared.now, self.id, false);
                self.reply_in_chunks(chunks);
            }
            (Form::Exec(loads), Ok(Done::Replies(replies))) => {
                self.finish_transaction();
                // The bulk lane has encoded any other large reply.
                let may_be_large = !loads.sources.is_empty();
                let reply = Reply::Array(loads.finish(&shared.scripts, replies));
                if may_be_large { self.reply_of_any_size(shared, reply) } else { self.reply(&reply) }
            }
            (Form::Load(loads), Ok(Done::Replies(replies))) => {
                self.reply(&loads.finish(&shared.scripts, replies)[0])
            }
            (Form::Library(load, layers), Ok(Done::Replies(mut replies))) => {
                let change = load.into_change(replies.swap_remove(0));
                self.begin(shared, Work::Change(Box::new(change), layers), ADMITTED);
            }
            (Form::Lookup(request, keys), Ok(Done::Replies(replies))) => {
                shared.scripts.cache_found(shared.now, &keys, &replies, self.started);
                self.input.held = Some(request);
            }
            (Form::Run(count), Ok(Done::Replies(replies))) if self.lacks_room_for(shared, &replies) => {
                self.run.divide(count, false);
                self.run.needs_memory = self.run.is_one_part(count);
            }
            (form, Ok(Done::Replies(mut replies))) => {
                mutate!(shared.backend, PipelineReordered => replies.reverse());
                let answered = replies.len();
                self.answer_steps(shared, replies);
                if let Form::Run(count) = form {
                    mutate!(shared.backend, PipelineTailDropped => return self.run.remove(count));
                    self.run.remove(answered);
                }
            }
        }
    }
}
