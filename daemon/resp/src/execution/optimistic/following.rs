//! Lets an optimistic transaction build on commits in flight, and lets later transactions build on its own
//! (docs/internals/redis.md#pipelined-commits).

use std::collections::BTreeSet;

use bytes::Bytes;
use haystack_client_core::OpId;
use haystack_client_core::data::Answer;
use haystack_instrument::{mutate, mutated};
use haystack_wire::ids::Version;
use haystack_wire::message::data::{Transaction, UNCOMMITTED, Verdict};
use haystack_wire::message::pipelining::{PREDECESSORS_MAX, Predecessor};

use super::{Context, Phase, Progress, Txn, TxnResult};
use crate::execution::backend::{Failure, Outcome};
use crate::execution::pipelining::News;
use crate::execution::sequences::{Standing, completes};
use crate::execution::snapshot::Seen;
use crate::execution::unit::Unit;

/// A transaction that still misses data after this many passes waits for its predecessors, whose writes may be what hides it.
const PASSES_AHEAD_MAX: u32 = 4;

/// A transaction's place in the commit pipeline, during one attempt.
#[derive(Debug, Default)]
pub(super) struct Link {
    /// The transactions whose undecided writes this one has read.
    predecessors: BTreeSet<u64>,
    /// Whether the write buffer may have such writes, even if they are decided by now.
    has_placeholders: bool,
    /// Whether the transaction has read while an earlier unit of one of its connections was undecided.
    pub(super) is_early: bool,
    commit: Dependence,
    /// The memory of the buffer, while the commit pipeline has it.
    pub(super) lent_bytes: usize,
}

impl Link {
    pub(super) fn has_predecessors(&self) -> bool {
        !self.predecessors.is_empty()
    }

    /// The predecessors of a commit, or `None` if it must wait for them.
    pub(super) fn name_predecessors(&self, cx: &Context<'_>, may_pipeline: bool) -> Option<Vec<Predecessor>> {
        let fits = may_pipeline && self.predecessors.len() <= PREDECESSORS_MAX;
        let name = |txn: &u64| cx.pipeline.name(&cx.backend.client, *txn).filter(|_| fits);
        self.predecessors.iter().map(name).collect()
    }
}

/// What a transaction's commit in flight depends on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Dependence {
    #[default]
    None,
    Predecessors,
    /// A predecessor that has failed, or whose outcome is unknown.
    Orphaned,
}

impl Txn {
    /// Whether the transaction reads the commit pipeline's writes. A latch waits for those instead, and a listing would
    /// not show them.
    pub(super) fn may_follow(&self, cx: &Context<'_>) -> bool {
        !cx.pipeline.is_empty()
            && self.units[0].contention.is_queued
            && !self.latch.is_held()
            && self.inputs.listings.is_empty()
            && self.units.iter().any(Unit::writes)
    }

    /// Makes the attempt a successor of the commits that complete its connections' earlier units. Returns false if one of
    /// those units has neither such a commit nor its result.
    pub(super) fn follow_earlier_units(&mut self, cx: &mut Context<'_>) -> bool {
        for earlier in self.units.iter().filter_map(|unit| unit.order.after) {
            mutate!(cx.backend, EarlyUnitUnordered => if cx.pipeline.completes(earlier) { continue });
            if let Some(predecessor) = cx.pipeline.follow_unit(earlier, self.id) {
                self.attempt.link.predecessors.insert(predecessor);
                self.attempt.link.is_early = true;
            } else if !matches!(cx.sequences.standing(earlier), Standing::Completed) {
                return false;
            }
        }
        true
    }

    /// Lays the commit pipeline's writes over a read. Returns whether it had any.
    pub(super) fn follow<'a>(
        &mut self,
        cx: &mut Context<'_>,
        read: impl Iterator<Item = (&'a Bytes, &'a mut Seen)>,
    ) -> bool {
        if !self.may_follow(cx) {
            return false;
        }
        // Over an earlier read, a write that precedes a `WATCH` would seem to follow it.
        let watched_at = self.units.iter().flat_map(Unit::watches).map(|watch| watch.at).max();
        let mut has_writes = false;
        for (key, seen) in read.filter(|(_, seen)| Some(seen.at) >= watched_at) {
            let bytes = seen.bytes();
            if let Some(writer) = cx.pipeline.lay_over(cx.backend, self.id, key, seen) {
                self.read_bytes += seen.bytes().saturating_sub(bytes);
                self.attempt.link.predecessors.insert(writer);
                has_writes = true;
            }
        }
        self.attempt.link.has_placeholders |= has_writes;
        self.attempt.is_atomic &= !has_writes;
        has_writes
    }

    /// Whether the finished pass needs something that exists only once the predecessors are applied: their versions as
    /// fencing tokens, or their keys in a listing.
    pub(super) fn needs_decided_predecessors(&self) -> bool {
        let buffer = &self.evaluation.buffer;
        let lists = !buffer.misses.listings.is_empty();
        let is_stuck = !buffer.misses.is_empty() && self.attempt.passes >= PASSES_AHEAD_MAX;
        self.attempt.link.has_placeholders && buffer.lacks_token
            || self.attempt.link.has_predecessors() && (lists || is_stuck)
    }

    /// Repeats the pass once all predecessors have succeeded.
    pub(super) fn await_predecessors(&mut self, cx: &mut Context<'_>) -> TxnResult {
        if self.attempt.link.has_predecessors() {
            self.phase = Phase::Following;
            return Ok(Progress::Waits);
        }
        self.phase = Phase::Evaluating;
        self.attempt.link.has_placeholders = false;
        self.repeat_pass(cx)
    }

    pub(in crate::execution) fn handle_news(
        &mut self,
        cx: &mut Context<'_>,
        News { predecessor, version, .. }: News,
    ) -> TxnResult {
        mutate!(cx.backend, PipeliningOutlivesFailure => if version.is_none() { return Ok(Progress::Waits) });
        if !self.attempt.link.predecessors.remove(&predecessor) {
            return Ok(Progress::Waits);
        }
        let Some(version) = version else {
            if self.phase.may_abandon() || mutated!(cx.backend, PipeliningRepeatsUnresolved) {
                return Ok(self.abandon());
            }
            // A predecessor of unknown outcome may have applied, and then so may this commit.
            self.attempt.link.commit = Dependence::Orphaned;
            return Ok(Progress::Waits);
        };
        self.inputs.seen.values_mut().for_each(|seen| seen.settle(predecessor, version));
        if matches!(self.phase, Phase::Following) { self.await_predecessors(cx) } else { Ok(Progress::Waits) }
    }

    /// Whether all keys of a commit lie in one partition that this daemon leads. Only its log orders two commits, and
    /// only a local read is cheap enough to be worth repeating for each.
    pub(super) fn may_pipeline(&self, cx: &Context<'_>, transaction: &Transaction) -> bool {
        self.is_in_led_partition(cx, transaction.keys().map(|(key, _)| key))
    }

    /// Whether these keys, and the anchors of forwarded units, lie in one partition that this daemon leads.
    pub(super) fn is_in_led_partition<'a>(
        &'a self,
        cx: &Context<'_>,
        keys: impl Iterator<Item = &'a Bytes>,
    ) -> bool {
        let Some(map) = cx.backend.client.map() else {
            return false;
        };
        if let [only] = &map.partitions[..] {
            return cx.backend.leads(only.group);
        }
        let anchors = self.units.iter().filter_map(|unit| Some(&unit.remote()?.terms.anchor));
        let mut groups = keys.chain(anchors).map(|key| cx.backend.partition(key));
        groups
            .next()
            .flatten()
            .is_some_and(|first| cx.backend.leads(first) && groups.all(|it| it == Some(first)))
    }

    /// Notes that a commit was sent, and adds it to the pipeline if it [may be pipelined](Self::may_pipeline).
    pub(super) fn lead(&mut self, cx: &mut Context<'_>, op: Option<OpId>) {
        self.attempt.link.commit =
            if self.attempt.link.has_predecessors() { Dependence::Predecessors } else { Dependence::None };
        // A unit that goes on after the commit keeps its place in the queues.
        let is_last = self.evaluation.results.len() == self.units.len();
        if let Some(op) = op
            && is_last
            && self.units[0].contention.is_queued
            && !self.latch.is_held()
            && !self.fallbacks.searches_unacked
            && self.evaluation.buffer.can_be_laid_over()
        {
            let before = self.evaluation.bytes();
            let buffer = std::mem::take(&mut self.evaluation.buffer);
            self.attempt.link.lent_bytes = before - self.evaluation.bytes();
            // If the commit's outcome is unknown, a unit that has written nothing runs again or fails for certain.
            // Its follower must then have no effect, and so cannot depend on the commit.
            let is_final =
                |at| self.evaluation.writers.contains(&at) || mutated!(cx.backend, EarlyUnitTrustsReport);
            let evaluated = self.units.iter().zip(&self.evaluation.results).enumerate();
            let completes = evaluated.filter(|(at, _)| is_final(*at)).filter_map(|(_, (unit, result))| {
                unit.order
                    .name
                    .filter(|_| result.as_ref().is_ok_and(|done| completes(cx.backend, unit, done)))
            });
            cx.pipeline.add(
                &cx.backend.client,
                (self.id, op),
                (buffer, completes.collect()),
                &self.inputs.seen,
            );
        }
    }

    /// Takes the pops that have found nothing. They have no part in the commit, and the next transaction may have a push
    /// for them.
    pub(in crate::execution) fn take_parked(&mut self) -> Vec<Unit> {
        let mut parked = Vec::new();
        for at in (0..self.units.len()).rev() {
            if self.units[at].must_park() && self.units.len() > 1 && self.evaluation.forget(at) {
                parked.push(self.units.remove(at));
            }
        }
        parked.reverse();
        parked
    }

    /// Takes the transaction's commit out of the pipeline. See [`News::version`].
    pub(super) fn unlink(&mut self, cx: &mut Context<'_>, version: Option<Version>) {
        if let Some(buffer) = cx.pipeline.remove(self.id, version) {
            self.evaluation.buffer = buffer;
            self.attempt.link.lent_bytes = 0;
        }
    }

    /// Tells the successors how the commit has ended. Returns the transaction's progress if the outcome needs
    /// no further handling, because it is due to the predecessors or the commit has had only conditions.
    pub(super) fn end_link(&mut self, cx: &mut Context<'_>, outcome: &Outcome) -> Option<TxnResult> {
        let version = match outcome {
            Ok(Answer::Executed { at, verdict: Verdict::Then(_) }) => Some(*at),
            _ => None,
        };
        self.unlink(cx, version.filter(|at| *at != UNCOMMITTED));
        let is_refused = matches!(
            outcome,
            Ok(Answer::NeverApplies)
                | Err(Failure::Refused(_) | Failure::Declined(_) | Failure::Unmergeable | Failure::Split)
        );
        let has_failed = is_refused
            || matches!(outcome, Ok(Answer::Executed { .. } | Answer::Unusable(_))) && version.is_none();
        match std::mem::take(&mut self.attempt.link.commit) {
            Dependence::Orphaned if has_failed => Some(Ok(self.abandon())),
            // A leader judges a commit by the applied state, which lacked the predecessors' writes.
            Dependence::Predecessors if is_refused => Some(self.await_predecessors(cx)),
            Dependence::Predecessors | Dependence::Orphaned
                if matches!(outcome, Err(Failure::Uncertain(_))) && self.evaluation.writers.is_empty() =>
            {
                Some(Err(Failure::timeout("its partition did not answer in time")))
            }
            _ => None,
        }
    }
}
