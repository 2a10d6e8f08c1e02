//! Proves that the code of a transaction's functions is current (docs/internals/redis.md#functions).
//!
//! A call brings the version that a stamp had before its code was read. A commit has that version as a condition. A
//! transaction without a commit reads the stamp, with its keys or after them. Versions never return, so the code was then
//! current at every earlier moment of the transaction too.
//!
//! Stamps are not among the transaction's inputs. It thus neither queues for them nor latches them, and calls on different
//! keys do not wait for each other.

use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_commands::functions::unchanged;
use haystack_instrument::mutate;
use haystack_wire::ids::Version;
use haystack_wire::message::data::Condition;

use super::{Context, Progress, Purpose, Txn, TxnResult};
use crate::execution::backend::Failure;
use crate::execution::snapshot::{Mode, Round, Wants};
use crate::execution::unit::Unit;

/// The version that each stamp must have.
#[derive(Debug, Default)]
pub(super) struct Proofs {
    versions: BTreeMap<Bytes, Option<Version>>,
    /// Whether the current round ends with the stamps.
    is_asked: bool,
}

impl Proofs {
    /// # Errors
    /// If two calls expect different versions, since one of them is then outdated.
    pub(super) fn of(units: &[Unit]) -> Result<Self, Failure> {
        let mut versions = BTreeMap::new();
        for proof in units.iter().flat_map(Unit::calls).flat_map(|call| call.proofs()) {
            if versions.insert(proof.key.clone(), proof.version()).is_some_and(|it| it != proof.version()) {
                return Err(Failure::Outdated);
            }
        }
        Ok(Self { versions, is_asked: false })
    }

    pub(super) fn conditions(&self) -> impl Iterator<Item = Condition> {
        self.versions.iter().map(|(key, version)| unchanged(key, *version))
    }

    /// Adds the stamps to a round that is about to begin, or notes that it has none.
    pub(super) fn ask(&mut self, wants: &mut Wants, is_asked: bool) {
        self.is_asked = is_asked && !self.versions.is_empty();
        if self.is_asked {
            wants.add_versions_of(self.versions.keys());
        }
    }

    /// Removes the stamps from a finished round, and returns whether it had any.
    ///
    /// # Errors
    /// If one has changed.
    pub(super) fn check(&mut self, round: &mut Round) -> Result<bool, Failure> {
        if !std::mem::take(&mut self.is_asked) {
            return Ok(false);
        }
        let stamps = round.seen.drain(round.seen.len() - self.versions.len()..);
        let is_current = stamps.map(|seen| seen.version()).eq(self.versions.values().copied());
        if is_current { Ok(true) } else { Err(Failure::Outdated) }
    }
}

impl Txn {
    /// Ends a transaction without writes, whose keys outside its scopes are validated.
    pub(super) fn prove_code(&mut self, cx: &mut Context<'_>) -> TxnResult {
        mutate!(cx.backend, ReadOmitsStamps => return self.check_scopes(cx));
        if self.proofs.versions.is_empty() || self.attempt.is_proven {
            return self.check_scopes(cx);
        }
        Ok(self.begin_round(cx, Mode::Confirmed, Wants::versions_of([]), Purpose::Prove))
    }

    /// Starts over after a condition of the commit has failed, unless that was a stamp's.
    pub(super) fn on_conflict(&mut self, cx: &mut Context<'_>) -> Progress {
        if self.proofs.versions.is_empty() {
            return self.take_latch(cx);
        }
        self.begin_round(cx, Mode::Confirmed, Wants::versions_of([]), Purpose::Blame)
    }

    /// Whether a round reads the stamps too. That spares a transaction without writes a round of their own.
    pub(super) fn reads_stamps(&self, mode: Mode, purpose: &Purpose) -> bool {
        match purpose {
            Purpose::Start => matches!(mode, Mode::Confirmed) && !self.attempt.is_pinned,
            Purpose::Validate | Purpose::Prove | Purpose::Blame => true,
            Purpose::CheckPins(..) | Purpose::Supplement | Purpose::Probe(_) => false,
        }
    }
}
