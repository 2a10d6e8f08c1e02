//! Runs writes and transactions that exceed one log entry.
//!
//! A large commit can only test versions and apply changes. So the client reads the keys, evaluates the transaction
//! itself, and commits the changes if no key has changed since. Otherwise it starts again. The commit holds all locks at
//! once, so the reads need not be from one instant.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::Instant;
use haystack_wire::codec::Encode as _;
use haystack_wire::ids::{GroupId, SessionId, Version};
use haystack_wire::message::client::{Effect, Refusal, Versioned, Write};
use haystack_wire::message::data::{
    self as wire, Action, Change, Condition, Expiry, Item, Observed, Response, Test, Transaction,
    UNCOMMITTED, Verdict, Wanted,
};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::download::{DOWNLOAD_LIMIT, LONG_VALUE};
use haystack_wire::message::fetch::Fetch;
use haystack_wire::message::large::LARGE_ROW_LIMIT;
use haystack_wire::message::rows::{EDITED_ROWS_MAX, ROW_BYTES_MAX};
use haystack_wire::slot::slot_of;

use crate::calls::{TOO_LARGE, distinct_keys};
use crate::completion::{Completion, OpId};
use crate::config::Limits;
use crate::data::{self, Answer, Invalid, LargeCommit, Request};
use crate::error::{Error, Usage};
use crate::key::Key;
use crate::large::{PartSize, Run};
use crate::ledger::Ledger;
use crate::ops::{Op, Ops};
use crate::work::Work;

/// The most conditions of a transaction, and likewise the most operations.
const OPERATIONS_MAX: usize = 1_000_000;
/// The most bytes of keys and values in a transaction's operations: 128 MiB, and room for the keys of two longest values.
const BYTES_MAX: usize = 129 << 20;
/// The most keys, and the most bytes of keys, in one read. A leader serves nobody else meanwhile.
const READ_KEYS_MAX: usize = 2048;
const READ_BYTES_MAX: usize = 256 << 10;
/// The most reads of one transaction in flight.
const READS_MAX: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Oversized {
    /// See [`Client::allow_large_writes`](crate::Client::allow_large_writes).
    pub(super) is_allowed: bool,
    /// The size of the parts of large commits.
    pub(super) part_size: PartSize,
    /// By the ID that the caller knows.
    txns: BTreeMap<OpId, Txn>,
    /// The requests in flight, each with its transaction and the positions of the keys that it reads.
    requests: BTreeMap<OpId, (OpId, Range<usize>)>,
    ended: VecDeque<Completion>,
}

impl Oversized {
    /// Begins the transaction for an operation that is counted against the limits, with its size in `bytes`.
    pub(super) fn start(
        &mut self,
        now: Instant,
        id: OpId,
        transaction: Transaction,
        (is_plain, bytes): (bool, usize),
        deadline: Instant,
    ) {
        // A plain PUT returns nothing of what it replaces.
        let is_blind = is_plain && transaction.conditions.is_empty();
        let mut keys = if is_blind { Vec::new() } else { distinct_keys(&transaction) };
        keys.sort_by_cached_key(|wanted| slot_of(&wanted.key));
        let timeout = deadline.saturating_since(now);
        self.txns.insert(
            id,
            Txn { transaction, is_plain, keys, bytes, timeout, deadline, current: Try::default() },
        );
    }

    /// The transaction that repeats a compare-and-swap after it has failed on a value that its reply could not hold.
    pub(super) fn comparison_for(&self, op: &Op) -> Option<Transaction> {
        let Work::Request(Request::Write(write @ Write::Cas { .. })) = &op.work else { return None };
        // The transaction writes under other sequence numbers, so no attempt of the original may still apply.
        (self.is_allowed && !op.may_be_appended())
            .then(|| Transaction::of_write(write.clone(), Expiry::Never))
    }

    /// Delivers a completion to the transaction that has sent the request, or else to the caller.
    #[inline]
    pub(super) fn hand_back(&mut self, completion: Completion, bytes: usize, ledger: &mut Ledger) {
        if self.requests.is_empty() || !self.requests.contains_key(&completion.op) {
            ledger.complete(completion, bytes);
        } else {
            self.ended.push_back(completion);
        }
    }

    /// Whether a completed request waits for [`Self::advance`].
    pub(super) fn has_ended(&self) -> bool {
        !self.ended.is_empty()
    }

    /// Passes a completed request to its transaction, and returns the transaction if it goes on.
    #[cold]
    pub(super) fn advance(&mut self, ledger: &mut Ledger) -> Option<OpId> {
        let completion = self.ended.pop_front()?;
        let (id, range) = self.requests.remove(&completion.op)?;
        match self.txns.get_mut(&id)?.handle(completion, range) {
            Some(answer) => self.end(id, Ok(answer), ledger),
            None => Some(id),
        }
    }

    /// Adds a transaction's next request to the table. Returns `None` if the transaction waits or has ended.
    pub(super) fn next_request(
        &mut self,
        now: Instant,
        id: OpId,
        map: Option<&PartitionMap>,
        ops: &mut Ops,
        ledger: &mut Ledger,
    ) -> Option<Key> {
        let txn = self.txns.get_mut(&id)?;
        let (work, range) = match txn.next(now, map) {
            Next::Wait => return None,
            Next::End(outcome) => return self.end(id, outcome, ledger),
            Next::Read(range) => (Work::Request(Fetch::of(txn.keys[range.clone()].to_vec()).into()), range),
            Next::Commit(commit) => match Run::new(commit, self.part_size, txn.timeout) {
                Ok(run) => (Work::Large(Box::new(run)), 0..0),
                Err(error) => return self.end(id, Err(error), ledger),
            },
        };
        txn.current.in_flight += 1;
        let mut op = Op::unrouted(work, now + txn.timeout, None);
        // The transaction has been counted against the limits.
        op.bytes = 0;
        let key = ops.insert(op);
        self.requests.insert(key.id(), (id, range));
        Some(key)
    }

    /// Completes a transaction. Always returns `None`.
    fn end<T>(&mut self, op: OpId, outcome: Result<Answer, Error>, ledger: &mut Ledger) -> Option<T> {
        let Txn { is_plain, bytes, current: Try { group, session, .. }, .. } = self.txns.remove(&op)?;
        let group = group.unwrap_or(GroupId::DIRECTORY);
        let outcome = if is_plain { outcome.and_then(plain_answer) } else { outcome };
        ledger.complete(Completion { op, outcome, attempts: 1, group, session }, bytes);
        None
    }

    /// See [`Client::postpone_deadlines`](crate::Client::postpone_deadlines).
    pub(super) fn postpone_deadlines(&mut self, since: Instant, delay: Duration) {
        self.txns.values_mut().filter(|txn| since < txn.deadline).for_each(|txn| txn.deadline += delay);
    }

    /// Keeps a transaction from sending further requests, and returns those in flight.
    pub(super) fn give_up(&mut self, now: Instant, id: OpId) -> Vec<OpId> {
        let Some(txn) = self.txns.get_mut(&id) else { return Vec::new() };
        txn.deadline = now;
        txn.timeout = Duration::ZERO;
        self.requests.iter().filter(|(_, (txn, _))| *txn == id).map(|(request, _)| *request).collect()
    }
}

#[derive(Debug)]
struct Txn {
    transaction: Transaction,
    /// Whether the caller has submitted a [`Request::Write`], which is not answered like a transaction.
    is_plain: bool,
    /// The keys to read, in the order of their slots.
    keys: Vec<Wanted>,
    /// The transaction's share of the client's limit on bytes.
    bytes: usize,
    /// The time for each request.
    timeout: Duration,
    /// No try begins after this.
    deadline: Instant,
    current: Try,
}

#[derive(Debug, Default)]
struct Try {
    /// The number of keys for which reads were sent.
    requested: usize,
    reads: usize,
    in_flight: usize,
    items: BTreeMap<Bytes, Item>,
    collections: BTreeSet<Bytes>,
    item_bytes: usize,
    read_at: Option<Version>,
    /// The verdict, and whether it has changes, once the commit is sent.
    committing: Option<(Verdict, bool)>,
    failure: Option<Result<Answer, Error>>,
    must_repeat: bool,
    group: Option<GroupId>,
    session: Option<(SessionId, u64)>,
}

enum Next {
    Wait,
    /// Reads the keys at these positions.
    Read(Range<usize>),
    Commit(LargeCommit),
    End(Result<Answer, Error>),
}

impl Txn {
    fn next(&mut self, now: Instant, map: Option<&PartitionMap>) -> Next {
        let current = &mut self.current;
        let is_reading =
            current.failure.is_none() && !current.must_repeat && current.requested < self.keys.len();
        if is_reading && current.in_flight < READS_MAX {
            let range = current.requested..current.requested + read_len(&self.keys[current.requested..], map);
            current.requested = range.end;
            current.reads += 1;
            return Next::Read(range);
        }
        if current.in_flight > 0 {
            Next::Wait
        } else if let Some(outcome) = current.failure.take() {
            Next::End(outcome)
        } else if !current.must_repeat {
            self.evaluate()
        } else if now < self.deadline {
            self.current = Try::default();
            self.next(now, map)
        } else {
            Next::End(Err(Error::Refused(Refusal::Overloaded)))
        }
    }

    fn evaluate(&mut self) -> Next {
        let Try { items, collections, reads, read_at, .. } = &self.current;
        let (verdict, changes) = self
            .transaction
            .evaluate_typed(|key, _| items.get(key).cloned(), |key| collections.contains(key));
        let mut then: Vec<_> = changes
            .into_iter()
            .map(|(key, change)| wire::Op { key: key.clone(), action: action(change) })
            .collect();
        if matches!(verdict, Verdict::Then(_)) && self.transaction.post().is_some() {
            then.extend(self.transaction.then.last().cloned());
        }
        // One read is atomic by itself. Several need a commit to show that they held at one instant.
        if then.is_empty() && *reads <= 1 {
            return Next::End(Ok(Answer::Executed { at: read_at.unwrap_or(UNCOMMITTED), verdict }));
        }
        // The commit applies only if every key is as it was read, so the verdict holds at the time of the commit.
        let unchanged = |Wanted { key, .. }: &Wanted| Condition {
            key: key.clone(),
            test: items.get(key).map_or(Test::Absent, |item| Test::Version(item.version)),
        };
        let conditions = self.keys.iter().map(unchanged).collect();
        self.current.committing = Some((verdict, !then.is_empty()));
        let transaction = Transaction { conditions, then, otherwise: Vec::new() };
        Next::Commit(LargeCommit { transaction, ..LargeCommit::default() })
    }

    /// Handles a request's completion. Returns the transaction's outcome if its commit has been applied.
    fn handle(&mut self, completion: Completion, range: Range<usize>) -> Option<Answer> {
        let current = &mut self.current;
        current.in_flight -= 1;
        current.group = Some(completion.group);
        current.session = completion.session;
        let failure = match (completion.outcome, current.committing.take()) {
            (Ok(Answer::Executed { at, verdict: Verdict::Then(_) }), Some((verdict, _))) => {
                return Some(Answer::Executed { at, verdict });
            }
            // A key has changed since its read, or a partition has split. Nothing was applied, so start again.
            (Ok(Answer::Executed { .. }), Some(_)) | (Err(Error::Usage(Usage::NoPartition { .. })), None) => {
                current.must_repeat = true;
                return None;
            }
            (Ok(Answer::Response(response)), None) => {
                current.store(&self.keys[range], completion.group, response).err()?
            }
            (Ok(other), _) => Err(Error::Protocol(format!("{other:?}"))),
            // A commit without changes has no effect, whether it applies or not.
            (Err(error), Some((_, false))) if !error.is_definite() => Err(Error::NeverApplied),
            // Resolving the ticket would claim that the conditions held.
            (Err(Error::Unknown(_)), Some((Verdict::Otherwise(_), _))) => Err(Error::Unresolvable),
            // A read has changed nothing.
            (Err(Error::Timeout(wait)), None) => Err(Error::Unreachable(wait)),
            (Err(error), _) => Err(error),
        };
        current.failure.get_or_insert(failure);
        None
    }
}

impl Try {
    /// Stores the answer to a read of `wanted`. The error is the transaction's outcome.
    fn store(
        &mut self,
        wanted: &[Wanted],
        group: GroupId,
        response: Response,
    ) -> Result<(), Result<Answer, Error>> {
        let (index, keys, excerpts) = match response {
            Response::Observed { at, keys } if keys.len() == wanted.len() => (at, keys, Vec::new()),
            Response::Fetched { at, keys, excerpts } if keys.len() == wanted.len() => (at, keys, excerpts),
            Response::TooLarge => return Err(Ok(TOO_LARGE)),
            _ => return Err(Err(Error::Protocol("the answer does not match its read".into()))),
        };
        self.read_at = Some(Version { group, index });
        self.collections
            .extend(excerpts.iter().filter_map(|it| Some(wanted.get(it.key as usize)?.key.clone())));
        for (Wanted { key, .. }, observed) in wanted.iter().zip(keys) {
            if let Observed::Present(item) = observed {
                self.item_bytes += item.value.len();
                self.items.insert(key.clone(), item);
            }
        }
        if self.item_bytes > DOWNLOAD_LIMIT { Err(Ok(TOO_LARGE)) } else { Ok(()) }
    }
}

/// How many of the first keys one read takes. Without a map, only a slot is known to lie in one partition.
fn read_len(keys: &[Wanted], map: Option<&PartitionMap>) -> usize {
    let slot = slot_of(&keys[0].key);
    let last = map.and_then(|map| map.partition_of(slot)).map_or(slot, |partition| partition.slots().last);
    let mut bytes = 0;
    let fitting = keys.iter().take(READ_KEYS_MAX).take_while(|wanted| {
        bytes += wanted.key.len();
        bytes <= READ_BYTES_MAX && slot_of(&wanted.key) <= last
    });
    fitting.count().max(1)
}

fn action(change: Change) -> Action {
    match change {
        Change::Put { value, expiry } => Action::Put { value, expiry },
        Change::Expire(expiry) => Action::Expire(expiry),
        Change::Delete => Action::Delete,
        Change::Emptied(expiry) => Action::Emptied(expiry),
        Change::Edit(edit) => Action::Edit(edit),
        Change::Patch(patch) => Action::Patch(patch),
        Change::Touch(expiry) => Action::Touch(expiry),
    }
}

/// The inverse of [`Transaction::of_write`], for answers.
fn plain_answer(answer: Answer) -> Result<Answer, Error> {
    match answer {
        Answer::Executed { at, verdict: Verdict::Then(_) } => {
            Ok(Answer::Applied { at, effect: Effect::Written })
        }
        Answer::Executed { at, verdict: Verdict::Otherwise(ref results) }
            if let [wire::OpResult::Got(item)] = &results[..] =>
        {
            let actual = item.clone().map(|Item { value, version, .. }| Versioned { value, version });
            Ok(Answer::Applied { at, effect: Effect::Mismatch { actual } })
        }
        _ => Err(Error::Refused(LONG_VALUE)),
    }
}

fn check_rows(transaction: &Transaction, limit: usize) -> Result<(), Usage> {
    for op in transaction.ops() {
        if let Action::Edit(edit) = &op.action
            && let Some(bytes) = edit.rows.iter().filter_map(|row| Some(row.value.as_ref()?.len())).max()
            && bytes > limit
        {
            return Err(Usage::ValueTooLong { bytes, limit });
        }
    }
    Ok(())
}

/// Checks that one log entry can hold a transaction's edits.
pub(super) fn check_edits(transaction: &Transaction) -> Result<(), Invalid> {
    match transaction.ops().map(|op| op.action.edited_rows()).sum() {
        0 => Ok(()),
        count if count > EDITED_ROWS_MAX => Err(Invalid::TooManyOperations { count, limit: EDITED_ROWS_MAX }),
        _ => Ok(check_rows(transaction, ROW_BYTES_MAX)?),
    }
}

/// Checks a transaction against the limits of large commits.
pub fn check_large(transaction: &Transaction, limits: &Limits) -> Result<(), Invalid> {
    data::check_items(transaction, limits)?;
    check_rows(transaction, LARGE_ROW_LIMIT)?;
    let count = transaction.conditions.len().max(transaction.then.len() + transaction.otherwise.len());
    if count > OPERATIONS_MAX {
        return Err(Invalid::TooManyOperations { count, limit: OPERATIONS_MAX });
    }
    let size = |wire::Op { key, action }: &wire::Op| match action {
        Action::Put { value, .. } => key.len() + value.len(),
        _ => key.len() + action.encoded_len(),
    };
    let bytes = transaction.ops().map(size).sum();
    if bytes > BYTES_MAX { Err(Invalid::TooLarge { bytes, limit: BYTES_MAX }) } else { Ok(()) }
}
