//! Reads all keys as they were at one instant (docs/internals/storage.md#backups).
//!
//! The client completes each step in all partitions before it begins the next:
//!
//! 1. **Probe.** A linearizable read finds each leader, so that no partition is stopped while another is unavailable.
//! 2. **Hold.** Each leader takes a copy-on-write snapshot, its *frozen state*, and stops deciding entries. A new leader
//!    first applies the entries of earlier leaders.
//! 3. **Release.** Each leader checks that it has decided nothing during the hold, and resumes. It then confirms with a
//!    majority that it still leads.
//! 4. **Read.** The client reads each frozen state from the node that froze it, even if that node no longer leads.
//! 5. **Resolve.** A key may have been locked by a transaction. The client looks up that transaction's outcome in the
//!    frozen state of its primary partition. The backup includes only the writes of committed transactions.
//!
//! The backup is consistent because, between steps 2 and 3, every partition was stopped at its frozen state. Step 5 cannot
//! miss a committed transaction, because that partition keeps the outcome until all participants have applied it.
//!
//! If step 3 fails or a node loses a frozen state, the whole backup starts again, since a newer state of one partition
//! would not match the others.

mod collection;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::layout::part;
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::backup::{
    BackupReply, BackupRequest, FrozenCollection, FrozenPage, HOLD_MAX, LockedKey, Loss, RowPage, Source,
    Step,
};
use haystack_wire::message::caches::CacheRules;
use haystack_wire::message::client::Refusal;
use haystack_wire::message::data::{Change, Listed, TransactionId, Update};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::slot::slot_of;
use thiserror::Error;

use super::task::{RETRY_PAUSE, Tag, contains, is_transient};
use super::{Answer, Request};
use crate::error::{Error, Usage};
use collection::Collection;

/// The number of backup attempts allowed regardless of elapsed time. [`Backup::retry_for`] allows more.
const QUICK_ATTEMPTS: u32 = 8;
/// The pause between attempts doubles up to this.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The pause between attempts once [`QUICK_ATTEMPTS`] have failed. It is long because every attempt delays writes.
const LONG_PAUSE: Duration = Duration::from_secs(4);
/// How often probes are repeated after a hold has expired. A leader delays large commits for a second after each probe.
const REPROBE_PERIOD: Duration = Duration::from_millis(400);
/// A leader accepts probes again within this time after a hold has expired.
const COOLDOWN_MAX: Duration = HOLD_MAX.saturating_mul(5);
/// The maximum number of one partition's probes in flight. It covers the longest round trip that a hold can outlast.
const PROBES_MAX: usize = 8;
/// The maximum number of page reads and transaction lookups that are in flight or whose results the caller has not
/// collected.
const READS_MAX: usize = 4;
/// How often the frozen states are renewed. Replicas discard a frozen state that has been unused for six such periods.
const RENEW_PERIOD: Duration = Duration::from_secs(5);

/// An output of a [`Backup`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupOutput {
    /// A new attempt has fixed the backup's point in time. Discard the entries of earlier attempts.
    Begin,
    /// A batch of strings, with their times to live at the backup's point in time. If a transaction had committed a value
    /// but the key's partition had not applied it yet, its version is
    /// [`UNCOMMITTED`](haystack_wire::message::data::UNCOMMITTED).
    Entries(Vec<Listed>),
    /// Parts of collections, each with its key as in [`Self::Entries`]. The parts of one collection come in order, but
    /// other keys may come between them.
    Parts(Vec<(Listed, part::Part)>),
    /// The backup is complete: every key was returned once. Holds the slot ranges of the partitions.
    Complete(Vec<SlotRange>),
    /// The backup has failed and will not be retried.
    Failed(BackupError),
}

/// Why a point-in-time backup failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The client's key lacks the read or admin right.
    #[error(
        "it needs a key with the rights `r` and `a`, because it delays writes. `haystackctl dump` needs only `r`"
    )]
    Forbidden,
    /// A node ran out of memory for old values, although it slowed writes.
    #[error(
        "keys were overwritten faster than they were read, until their old values filled an eighth of a node's \
         `memory_limit`. Back up at a quieter time or over a faster link, or raise the limit"
    )]
    WriteRate,
    /// A partition resumed writes on a timeout, before the client told it to.
    #[error(
        "the partitions did not all answer in the time for which writes may wait, which is at most {HOLD_MAX:?}. Back \
         up from a host near the cluster, or at a quieter time"
    )]
    TooSlow,
    /// The replicas that held the frozen state kept failing.
    #[error(
        "every attempt was interrupted by failures, splits or moves of partitions. Try again when \
         `haystackctl status` shows none"
    )]
    Unstable,
    /// A partition cannot be read at all.
    #[error("cannot read slots {} to {}: {}", .0.first, .0.last, .1)]
    Request(SlotRange, Error),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The next attempt begins at this time.
    Waiting(Instant),
    Probing {
        /// When to repeat the probes, if an earlier attempt was too slow.
        repeat_at: Option<Instant>,
    },
    Holding,
    Releasing,
    Reading {
        renew_at: Instant,
    },
    Over,
}

#[derive(Debug)]
struct Part {
    slots: SlotRange,
    source: Option<Source>,
    is_read: bool,
    /// The unfinished collection that ended the latest page. The next page waits for its rows, because requesting that
    /// page acknowledges them.
    unfinished: Option<Bytes>,
}

#[derive(Debug)]
struct Job {
    part: usize,
    request: BackupRequest,
    subject: Subject,
}

/// The keys that a request is for.
#[derive(Debug)]
enum Subject {
    Partition,
    /// None: the request is a repeated probe, whose reply does not matter.
    Repetition,
    Locked(Vec<LockedKey>),
    Collection(Box<Collection>),
}

impl Job {
    /// Whether the backup attempt needs this job's reply to proceed. Renewals are optional, because a lost frozen state
    /// matters only if the partition is read again.
    const fn is_required(&self) -> bool {
        !matches!(self.request.step, Step::Renew { .. } | Step::End)
            && !matches!(self.subject, Subject::Repetition)
    }
}

/// Yields all keys as they were at one instant. Each transaction is included completely or not at all. See the
/// [module](super) for how to drive it.
///
/// After the last output or [`cancel`](Self::cancel), drive it until it [is idle](Self::is_idle), so that the nodes free
/// their memory at once. Otherwise they do so after 30 s.
#[derive(Debug)]
pub struct Backup {
    /// Identifies the current attempt.
    id: u64,
    page_bytes: u32,
    /// The only key to read, if the backup is restricted to one.
    only: Option<Bytes>,
    /// The step that freezes a whole partition.
    hold: Step,
    phase: Phase,
    /// Why earlier attempts failed.
    failures: Vec<BackupError>,
    first_failure_at: Option<Instant>,
    /// Until this time, a failed probe may only have waited for the cool-down after an expired hold.
    cooldown_end: Instant,
    retry_period: Duration,
    parts: Vec<Part>,
    /// Requests to send at once.
    urgent: VecDeque<Job>,
    /// Requests that count towards [`READS_MAX`].
    reads: VecDeque<Job>,
    in_flight: BTreeMap<Tag, Job>,
    /// The number of this attempt's required jobs that are queued or in flight.
    unanswered: usize,
    last_tag: Tag,
    /// When to submit requests again, after the client rejected one as busy.
    retry_at: Option<Instant>,
    outputs: VecDeque<BackupOutput>,
}

impl Backup {
    /// A backup that reads pages of about `page_bytes`. `id` must be random.
    pub const fn new(id: u64, page_bytes: u32) -> Self {
        Self {
            id,
            page_bytes,
            only: None,
            hold: Step::Hold,
            phase: Phase::Waiting(Instant::ZERO),
            failures: Vec::new(),
            first_failure_at: None,
            cooldown_end: Instant::ZERO,
            retry_period: Duration::ZERO,
            parts: Vec::new(),
            urgent: VecDeque::new(),
            reads: VecDeque::new(),
            in_flight: BTreeMap::new(),
            unanswered: 0,
            last_tag: 0,
            retry_at: None,
            outputs: VecDeque::new(),
        }
    }

    /// Keeps retrying an interrupted or slow backup for `period` after the first failure, even beyond the default limit
    /// of eight attempts.
    #[must_use]
    pub const fn retry_for(mut self, period: Duration) -> Self {
        self.retry_period = period;
        self
    }

    /// Reads only `key`, as its partition stores it: a transaction that still locks the key is left out. This delays no
    /// write, and needs only the right to read.
    #[must_use]
    pub fn only(mut self, key: Bytes) -> Self {
        self.only = Some(key);
        self
    }

    /// Lets the partitions leave out the keys that `caches` cover, and keep no old values of them. Such a key may still be
    /// returned if a transaction had locked it.
    #[doc(hidden)]
    #[must_use]
    pub fn without(mut self, caches: &CacheRules) -> Self {
        if !caches.is_empty() {
            self.hold = Step::HoldWithout(caches.clone());
        }
        self
    }

    /// The failure that caused the latest retry, if there was one.
    pub fn retry_cause(&self) -> Option<&BackupError> {
        self.failures.last()
    }

    /// Takes the next request to submit.
    pub fn poll_request(&mut self, map: &PartitionMap, now: Instant) -> Option<(Tag, Request)> {
        self.retry_at = self.retry_at.filter(|at| now < *at);
        match self.phase {
            _ if self.retry_at.is_some() => return None,
            Phase::Waiting(at) if at <= now => {
                let slots = map.partitions.iter().map(|partition| partition.slots());
                let slots =
                    slots.filter(|slots| self.only.as_ref().is_none_or(|key| contains(*slots, slot_of(key))));
                self.parts = slots
                    .map(|slots| Part { slots, source: None, is_read: false, unfinished: None })
                    .collect();
                match self.only.clone() {
                    Some(key) => self.enter(Phase::Holding, &Step::Freeze { key }),
                    None => {
                        let repeat_at = self.was_slow().then(|| now + REPROBE_PERIOD);
                        self.enter(Phase::Probing { repeat_at }, &Step::Probe);
                    }
                }
            }
            Phase::Probing { repeat_at: Some(at) } if at <= now => self.repeat_probes(now),
            Phase::Reading { renew_at } if renew_at <= now => {
                self.phase = Phase::Reading { renew_at: now + RENEW_PERIOD };
                // Renewals must not pile up at a partition that does not answer.
                let renewals =
                    self.in_flight.values().filter(|job| matches!(job.request.step, Step::Renew { .. }));
                let pending: BTreeSet<usize> = renewals.map(|job| job.part).collect();
                for part in (0..self.parts.len()).filter(|part| !pending.contains(part)) {
                    self.push(part, Step::Renew { is_read: self.parts[part].is_read }, Subject::Partition);
                }
            }
            _ => {}
        }
        let has_room = self.unanswered - self.reads.len() + self.outputs.len() < READS_MAX;
        let job = self.urgent.pop_front().or_else(|| if has_room { self.reads.pop_front() } else { None })?;
        let request = Request::Backup(Box::new(job.request.clone()));
        self.last_tag += 1;
        self.in_flight.insert(self.last_tag, job);
        Some((self.last_tag, request))
    }

    /// Handles the outcome of a request. If a partition loses its frozen state, the whole backup starts again.
    pub fn handle_outcome(&mut self, tag: Tag, outcome: Result<Answer, Error>, now: Instant) {
        let Some(job) = self.in_flight.remove(&tag) else { return };
        if !job.is_required() {
            return;
        }
        let slots = job.request.slots;
        let is_first = matches!(job.request.step, Step::Probe | Step::Freeze { .. });
        let result = match outcome {
            Ok(Answer::Backup(reply)) => self.on_reply(job, *reply),
            Ok(_) => Err(unexpected(slots)),
            Err(Error::Busy) => {
                self.retry_at = Some(now + RETRY_PAUSE);
                return self.urgent.push_back(job);
            }
            // The map was out of date. No partition has paused writes yet, so retry without counting a failed attempt.
            Err(Error::Usage(Usage::NoPartition { .. })) if is_first => {
                return self.end_attempt(Phase::Waiting(now + RETRY_PAUSE));
            }
            Err(Error::Refused(Refusal::Forbidden)) => Err(BackupError::Forbidden),
            // A large commit has begun since the probe.
            Err(Error::Refused(Refusal::Overloaded)) if !is_first && self.phase == Phase::Holding => {
                Err(BackupError::TooSlow)
            }
            // The cool-down after an expired hold may outlast a probe's timeout.
            Err(error) if is_first && now < self.cooldown_end && is_transient(&error) => {
                Err(BackupError::TooSlow)
            }
            Err(error) if !is_first && is_transient(&error) => Err(BackupError::Unstable),
            Err(error) => Err(BackupError::Request(slots, error)),
        };
        self.unanswered -= 1;
        match result {
            Ok(()) if self.unanswered == 0 => self.advance(now),
            Ok(()) => {}
            Err(error) => self.fail(error, now),
        }
    }

    /// When to call [`poll_request`](Self::poll_request) again, unless an outcome arrives first.
    pub const fn poll_timeout(&self) -> Option<Instant> {
        match (self.retry_at, self.phase) {
            (Some(at), _) | (_, Phase::Waiting(at) | Phase::Reading { renew_at: at }) => Some(at),
            (_, Phase::Probing { repeat_at }) => repeat_at,
            _ => None,
        }
    }

    /// Takes the next output.
    pub fn poll_output(&mut self) -> Option<BackupOutput> {
        self.outputs.pop_front()
    }

    /// Whether an attempt is about to begin. Only then does [`poll_request`](Self::poll_request) need the newest map.
    pub const fn needs_map(&self) -> bool {
        matches!(self.phase, Phase::Waiting(_))
    }

    /// Cancels the backup, and releases the partitions' frozen states.
    pub fn cancel(&mut self) {
        self.end_attempt(Phase::Over);
    }

    /// Whether the backup is over and all its requests have ended.
    pub fn is_idle(&self) -> bool {
        self.phase == Phase::Over && self.urgent.is_empty() && self.in_flight.is_empty()
    }

    /// Whether an earlier attempt has outlasted a hold.
    fn was_slow(&self) -> bool {
        self.failures.contains(&BackupError::TooSlow)
    }

    /// Keeps large commits back while a partition has yet to answer. A partition that began one after its probe would refuse
    /// the hold until the other holds had expired. A first attempt does without this, because it would also delay large
    /// commits for as long as a partition is unavailable.
    fn repeat_probes(&mut self, now: Instant) {
        self.phase = Phase::Probing { repeat_at: Some(now + REPROBE_PERIOD) };
        let mut pending = vec![0; self.parts.len()];
        for job in self.in_flight.values().chain(&self.urgent).filter(|job| job.request.step == Step::Probe) {
            pending[job.part] += 1;
        }
        for part in (0..self.parts.len()).filter(|part| pending[*part] < PROBES_MAX) {
            self.push(part, Step::Probe, Subject::Repetition);
        }
    }

    fn on_reply(
        &mut self,
        Job { part, request, subject }: Job,
        reply: BackupReply,
    ) -> Result<(), BackupError> {
        match (request.step, reply) {
            (Step::Probe | Step::Release, BackupReply::Done) => {}
            (Step::Hold | Step::HoldWithout(_) | Step::Freeze { .. }, BackupReply::Held(source)) => {
                self.parts[part].source = Some(source)
            }
            (Step::Read { after, .. }, BackupReply::Page(page))
                if page.next.is_none() || page.next > after =>
            {
                self.on_page(part, page)?
            }
            (Step::Resolve { .. }, BackupReply::Updates(updates)) => {
                let Subject::Locked(locked) = subject else { return Err(unexpected(request.slots)) };
                self.resolve(locked, &updates).ok_or_else(|| unexpected(request.slots))?;
            }
            (Step::Rows { after, .. }, BackupReply::Rows(page))
                if page.as_ref().map_or(after.is_none(), |page| page.next.is_none() || page.next > after) =>
            {
                let Subject::Collection(collection) = subject else { return Err(unexpected(request.slots)) };
                self.on_rows(part, *collection, page);
            }
            (_, BackupReply::Lost(Loss::HoldExpired)) => return Err(BackupError::TooSlow),
            (_, BackupReply::Lost(Loss::Overrun)) => return Err(BackupError::WriteRate),
            (_, BackupReply::Lost(_)) => return Err(BackupError::Unstable),
            _ => return Err(unexpected(request.slots)),
        }
        Ok(())
    }

    fn on_page(
        &mut self,
        part: usize,
        FrozenPage { entries, collections, locked, next }: FrozenPage,
    ) -> Result<(), BackupError> {
        self.outputs.push_back(BackupOutput::Entries(entries));
        let mut transactions: BTreeMap<TransactionId, Vec<LockedKey>> = BTreeMap::new();
        for key in locked {
            transactions.entry(key.transaction).or_default().push(key);
        }
        for (transaction, locked) in transactions {
            let primary = self.parts.iter().position(|part| contains(part.slots, transaction.primary));
            let primary = primary.ok_or_else(|| unexpected(self.parts[part].slots))?;
            let locks = locked.iter().map(|key| key.lock.clone()).collect();
            self.push(primary, Step::Resolve { transaction, locks }, Subject::Locked(locked));
        }
        let is_unfinished = collections.last().is_some_and(|last| last.rows.next.is_some());
        for FrozenCollection { listed, rows } in collections {
            self.parts[part].unfinished = rows.next.is_some().then(|| listed.key.clone());
            self.on_rows(part, Collection::new(listed), Some(rows));
        }
        if !is_unfinished {
            self.request_page(part, next);
        }
        Ok(())
    }

    /// Requests the keys after `next`, or acknowledges the whole partition if it is `None`.
    fn request_page(&mut self, part: usize, next: Option<Bytes>) {
        self.parts[part].is_read = next.is_none();
        let step = match next {
            // Copy the key, so that it does not keep its whole page in memory.
            Some(key) => Step::Read { after: Some(Bytes::copy_from_slice(&key)), limit: self.page_bytes },
            None => Step::Renew { is_read: true },
        };
        self.push(part, step, Subject::Partition);
    }

    /// Requests a collection's rows after the subkey `after`.
    fn request_rows(&mut self, part: usize, collection: Collection, after: Option<Bytes>) {
        let Some(key) = collection.owner.clone() else { return self.on_rows(part, collection, None) };
        self.push(
            part,
            Step::Rows { key, after, limit: self.page_bytes },
            Subject::Collection(collection.into()),
        );
    }

    fn on_rows(&mut self, part: usize, mut collection: Collection, page: Option<RowPage>) {
        let Some((parts, next)) = collection.add(page) else {
            return self.outputs.push_back(BackupOutput::Entries(vec![collection.listed]));
        };
        let parts = parts.into_iter().map(|part| (collection.listed.clone(), part));
        self.outputs.push_back(BackupOutput::Parts(parts.collect()));
        if next.is_some() {
            self.request_rows(part, collection, next);
        } else if let Some(key) = self.parts[part].unfinished.take_if(|key| *key == collection.listed.key) {
            self.request_page(part, Some(key));
        }
    }

    /// Applies a transaction's updates to the keys that it had locked. Returns `None` if a key has no partition.
    fn resolve(&mut self, locked: Vec<LockedKey>, updates: &[Update]) -> Option<()> {
        let changes: BTreeMap<_, _> = updates.iter().map(|update| (&update.key, &update.change)).collect();
        let mut strings = Vec::new();
        for LockedKey { lock, item, .. } in locked {
            let change = changes.get(&lock.key);
            let Some(item) = change.map_or(item.clone(), |change| change.applied_to(item)) else { continue };
            let part = self.parts.iter().position(|part| contains(part.slots, slot_of(&lock.key)))?;
            let listed = Listed { key: lock.key.clone(), item };
            match change {
                Some(Change::Edit(edit)) => self.request_rows(part, Collection::edited(listed, edit), None),
                Some(Change::Put { .. }) => strings.push(listed),
                _ if listed.item.value.is_empty() => self.request_rows(part, Collection::new(listed), None),
                _ => strings.push(listed),
            }
        }
        self.outputs.push_back(BackupOutput::Entries(strings));
        Some(())
    }

    /// Moves to the next phase, once all partitions have completed the current one.
    fn advance(&mut self, now: Instant) {
        match self.phase {
            Phase::Probing { .. } => self.enter(Phase::Holding, &self.hold.clone()),
            // This is the backup's point in time: all partitions have frozen their state. Each reply to `Release` will
            // confirm that the partition's writes were still paused.
            Phase::Holding => self.enter(Phase::Releasing, &Step::Release),
            Phase::Releasing => {
                self.outputs.push_back(BackupOutput::Begin);
                let first = Step::Read { after: None, limit: self.page_bytes };
                self.enter(Phase::Reading { renew_at: now + RENEW_PERIOD }, &first);
            }
            Phase::Reading { .. } => {
                self.outputs
                    .push_back(BackupOutput::Complete(self.parts.iter().map(|part| part.slots).collect()));
                self.end_attempt(Phase::Over);
            }
            Phase::Waiting(_) | Phase::Over => {}
        }
    }

    fn fail(&mut self, error: BackupError, now: Instant) {
        let attempts = self.failures.len() as u32 + 1;
        let is_overdue = now - *self.first_failure_at.get_or_insert(now) >= self.retry_period;
        if error == BackupError::TooSlow && !matches!(self.phase, Phase::Probing { .. }) {
            self.cooldown_end = now + COOLDOWN_MAX;
        }
        let pause = match error {
            _ if attempts >= QUICK_ATTEMPTS && is_overdue => None,
            BackupError::Forbidden | BackupError::Request(..) => None,
            BackupError::WriteRate if self.failures.contains(&error) => None,
            _ if attempts >= QUICK_ATTEMPTS => Some(LONG_PAUSE),
            _ => Some(PAUSE_MAX.min(RETRY_PAUSE * (1 << attempts))),
        };
        self.end_attempt(pause.map_or(Phase::Over, |pause| Phase::Waiting(now + pause)));
        match pause {
            Some(_) => self.failures.push(error),
            None => self.outputs.push_back(BackupOutput::Failed(error)),
        }
    }

    fn end_attempt(&mut self, next: Phase) {
        self.urgent.retain(|job| job.request.step == Step::End);
        self.in_flight.retain(|_, job| job.request.step == Step::End);
        self.reads.clear();
        if matches!(self.phase, Phase::Holding | Phase::Releasing | Phase::Reading { .. }) {
            self.enter(next, &Step::End);
        }
        self.phase = next;
        self.unanswered = 0;
        self.id = self.id.wrapping_add(1);
    }

    /// Begins a phase by sending the same step to every partition.
    fn enter(&mut self, phase: Phase, step: &Step) {
        self.phase = phase;
        (0..self.parts.len()).for_each(|part| self.push(part, step.clone(), Subject::Partition));
    }

    fn push(&mut self, part: usize, step: Step, subject: Subject) {
        let Part { slots, source, .. } = self.parts[part];
        let job = Job { part, request: BackupRequest { step, backup: self.id, slots, source }, subject };
        self.unanswered += usize::from(job.is_required());
        match job.request.step {
            // Read partitions round-robin, so that all free their saved values steadily and a restore writes to all in
            // parallel.
            Step::Read { .. } => self.reads.push_back(job),
            // Locked keys and unfinished collections occupy memory, so they go before further pages.
            Step::Resolve { .. } | Step::Rows { .. } => self.reads.push_front(job),
            _ => self.urgent.push_back(job),
        }
    }
}

fn unexpected(slots: SlotRange) -> BackupError {
    BackupError::Request(slots, Error::Protocol("the answer does not match the request".into()))
}
