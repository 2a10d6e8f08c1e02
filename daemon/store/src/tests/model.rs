//! Applies random logs to the store and to a reference model.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use haystack_wire::message::client::SESSION_WINDOW;
use haystack_wire::message::snapshot::Part;
use haystack_wire::rng::Rng;
use haystack_wire::unlisted_variant;
use proptest::prelude::*;

use super::digests::from_scratch;
use super::snapshots::{pull, read, restore};
use super::*;
use crate::frozen::Frozen;

/// The reference model of the store, built from plain ordered maps.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Model {
    group: GroupId,
    slots: RangeInclusive<Slot>,
    pub(super) records: BTreeMap<Bytes, Versioned>,
    pub(super) sessions: BTreeMap<SessionId, ModelSession>,
}

/// A model session, with each reply's slot and outcome.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ModelSession {
    pub(super) ack_below: u64,
    pub(super) replies: BTreeMap<u64, (Slot, Outcome)>,
}

impl Model {
    pub(super) fn new() -> Self {
        Self { group: GROUP, slots: FIRST..=LAST, records: BTreeMap::new(), sessions: BTreeMap::new() }
    }

    /// Splits the model and returns the new half, or `None` if the split is invalid.
    pub(super) fn split(&mut self, at: Slot, new: GroupId) -> Option<Self> {
        if !self.slots.contains(&at) || at == *self.slots.start() || new <= self.group {
            return None;
        }
        let mut other = Self { group: new, slots: at..=*self.slots.end(), ..self.clone() };
        self.slots = *self.slots.start()..=Slot(at.0 - 1);
        for half in [&mut *self, &mut other] {
            half.records.retain(|key, _| half.slots.contains(&slot_of(key)));
            for session in half.sessions.values_mut() {
                session.replies.retain(|_, (slot, _)| half.slots.contains(slot));
            }
        }
        Some(other)
    }

    fn foreign(&self, key: &Bytes) -> Option<Outcome> {
        let slot = slot_of(key);
        let own = self.slots.contains(&slot);
        (!own).then_some(Outcome::Refused(Refusal::WrongGroup { slot, epoch: Epoch(0) }))
    }

    fn version(&self, at: u64) -> Version {
        Version { group: self.group, index: LogIndex(at) }
    }

    fn apply(&mut self, at: u64, command: &Command) -> Outcome {
        match command {
            Command::OpenSession | Command::OpenSessionAs(_) => {
                let session = SessionId { group: self.group, index: LogIndex(at) };
                self.sessions.insert(session, ModelSession { ack_below: 1, ..ModelSession::default() });
                Outcome::Opened { session }
            }
            Command::ExpireSessions { sessions } => {
                self.sessions.retain(|id, _| !sessions.contains(id));
                Outcome::SessionExpired
            }
            Command::CloseSession { session, ack_below } => {
                let Some(held) = self.sessions.get(session) else { return Outcome::SessionExpired };
                let forgotten = held.replies.keys().all(|seq| seq < ack_below);
                if !forgotten || *ack_below < held.ack_below {
                    return Outcome::Refused(Refusal::OutOfWindow);
                }
                self.sessions.remove(session);
                Outcome::SessionExpired
            }
            Command::Write { session, seq, ack_below, write } => {
                let Some(held) = self.sessions.get(session) else {
                    return self.foreign(write.key()).unwrap_or(Outcome::SessionExpired);
                };
                let low = held.ack_below.max(*ack_below);
                if *seq < low {
                    return Outcome::SessionExpired;
                }
                if *seq >= low + SESSION_WINDOW {
                    return Outcome::Refused(Refusal::OutOfWindow);
                }
                if let Some((_, reply)) = held.replies.get(seq) {
                    return reply.clone();
                }
                if let Some(refusal) = self.foreign(write.key()) {
                    return refusal;
                }
                let outcome = Outcome::Applied { at: self.version(at), effect: self.write(at, write) };
                self.remember(*session, low, *seq, slot_of(write.key()), &outcome);
                outcome
            }
            Command::Resolve { session, seq, key } => {
                let Some(held) = self.sessions.get(session) else {
                    return self.foreign(key).unwrap_or(Outcome::SessionExpired);
                };
                if *seq == 0 {
                    return Outcome::Refused(Refusal::OutOfWindow);
                }
                if *seq < held.ack_below {
                    return Outcome::SessionExpired;
                }
                if let Some((_, reply)) = held.replies.get(seq) {
                    return reply.clone();
                }
                if let Some(refusal) = self.foreign(key) {
                    return refusal;
                }
                let low = held.ack_below.max(seq.saturating_sub(SESSION_WINDOW - 1));
                self.remember(*session, low, *seq, slot_of(key), &Outcome::NeverApplies);
                Outcome::NeverApplies
            }
        }
    }

    fn remember(&mut self, session: SessionId, ack_below: u64, seq: u64, slot: Slot, outcome: &Outcome) {
        let held = self.sessions.get_mut(&session).unwrap();
        held.ack_below = ack_below;
        held.replies.retain(|seq, _| *seq >= ack_below);
        held.replies.insert(seq, (slot, outcome.clone()));
    }

    fn write(&mut self, at: u64, write: &Write) -> Effect {
        let version = self.version(at);
        let versioned = |value: &Bytes| Versioned { value: value.clone(), version };
        match write {
            Write::Put { key, value } => {
                self.records.insert(key.clone(), versioned(value));
                Effect::Written
            }
            Write::Delete { key } => {
                Effect::Deleted { previous: self.records.remove(key).map(|removed| removed.version) }
            }
            Write::Cas { key, expect, value } => {
                let actual = self.records.get(key).cloned();
                let as_expected = match expect {
                    Expect::Absent => actual.is_none(),
                    Expect::Value(value) => actual.as_ref().is_some_and(|actual| actual.value == value),
                    Expect::Version(version) => {
                        actual.as_ref().is_some_and(|actual| actual.version == *version)
                    }
                    _ => unlisted_variant(),
                };
                if as_expected {
                    self.records.insert(key.clone(), versioned(value));
                    Effect::Written
                } else {
                    Effect::Mismatch { actual }
                }
            }
            _ => unlisted_variant(),
        }
    }

    pub(super) fn check(&self, store: &Store, page: usize) {
        let expected = self.records.iter().map(|(key, held)| Pair {
            key: key.clone(),
            value: held.value.clone(),
            version: held.version,
        });
        assert_eq!(pairs(store, page), expected.collect::<Vec<_>>());
        assert_eq!(store.len(), self.records.len() as u64);
        assert_eq!(store.sessions(), self.sessions.len() as u64);
        let sessions = store.sessions.iter(None).map(|(id, session)| {
            let replies = session.replies.iter();
            let replies = replies.map(|reply| (reply.seq, (reply.slot, reply.answer.outcome())));
            assert_eq!(session.pinned, session.pinned_from(0));
            (id, ModelSession { ack_below: session.ack_below, replies: replies.collect() })
        });
        assert_eq!(sessions.collect::<BTreeMap<_, _>>(), self.sessions);
        let data: usize = self.records.iter().map(|(key, held)| key.len() + held.value.len()).sum();
        let replies: Vec<_> = self.sessions.values().flat_map(|session| session.replies.values()).collect();
        let pinned: usize = replies.iter().map(|(_, reply)| pinned(reply)).sum();
        let expected = data as u64
            + self.records.len() as u64 * RECORD_OVERHEAD
            + self.sessions.len() as u64 * SESSION_OVERHEAD
            + replies.len() as u64 * REPLY_OVERHEAD
            + pinned as u64;
        assert_eq!(store.unpacked_bytes(), expected);
        assert!(store.bytes() <= expected);
        assert_eq!(store.digest(), from_scratch(store));
    }
}

fn pinned(reply: &Outcome) -> usize {
    match reply {
        Outcome::Applied { effect: Effect::Mismatch { actual }, .. } => {
            actual.as_ref().map_or(0, |actual| actual.value.len())
        }
        _ => 0,
    }
}

/// Generates commands that are likely to conflict: few sessions and keys, sequence numbers near the window's edges, and
/// retries.
pub(super) struct Generator {
    pub(super) rng: Rng,
    pub(super) keys: Vec<Bytes>,
    opened: Vec<SessionId>,
    next_seq: u64,
    sent: Vec<Bytes>,
}

impl Generator {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = Rng::from_u64(seed);
        let own = 2 + rng.below(30) as usize;
        let keys = (0..own).map(|n| key(true, n)).chain((0..2).map(|n| key(false, n))).collect();
        Self { rng, keys, opened: Vec::new(), next_seq: 1, sent: Vec::new() }
    }

    pub(super) fn one_of<'a, T>(rng: &mut Rng, all: &'a [T]) -> &'a T {
        &all[rng.below(all.len() as u64) as usize]
    }

    fn value(&mut self) -> Bytes {
        // Most values are packed into leaves; some are large enough to be stored separately.
        let len = if self.rng.chance(0.1) { self.rng.below(3000) } else { self.rng.below(40) };
        Bytes::from(vec![self.rng.below(3) as u8; len as usize])
    }

    fn write(&mut self, model: &Model) -> Write {
        let key = Self::one_of(&mut self.rng, &self.keys).clone();
        match self.rng.below(10) {
            0..=4 => Write::Put { key, value: self.value() },
            5..=6 => Write::Delete { key },
            _ => {
                let held = model.records.get(&key);
                let expect = match (self.rng.below(4), held) {
                    (0, Some(held)) => Expect::Value(held.value.clone()),
                    (1, Some(held)) => Expect::Version(held.version),
                    (2, _) => Expect::Version(version(self.rng.below(300))),
                    (3, _) => Expect::Value(self.value()),
                    _ => Expect::Absent,
                };
                Write::Cas { key, expect, value: self.value() }
            }
        }
    }

    pub(super) fn body(&mut self, at: u64, model: &Model) -> Bytes {
        if !self.sent.is_empty() && self.rng.chance(0.2) {
            return Self::one_of(&mut self.rng, &self.sent).clone();
        }
        if self.rng.chance(0.02) {
            return Bytes::from(vec![self.rng.below(8) as u8; self.rng.below(9) as usize]);
        }
        let command = if self.opened.is_empty() || self.rng.chance(0.05) {
            self.opened.push(SessionId { group: model.group, index: LogIndex(at) });
            Command::OpenSession
        } else {
            self.with_session(model)
        };
        self.sent.push(body(&command));
        body(&command)
    }

    fn with_session(&mut self, model: &Model) -> Command {
        let opened = *Self::one_of(&mut self.rng, &self.opened);
        let group = if self.rng.chance(0.02) { GroupId(4) } else { opened.group };
        let session = SessionId { group, index: opened.index + u64::from(self.rng.chance(0.02)) };
        let seq = match self.rng.below(12) {
            0 => self.rng.below(self.next_seq + 3),
            1 => self.next_seq + SESSION_WINDOW - self.rng.below(4),
            2 => 0,
            _ => {
                self.next_seq += 1;
                self.next_seq
            }
        };
        match self.rng.below(20) {
            0 => Command::ExpireSessions { sessions: vec![opened, id(self.rng.below(99))] },
            1 => {
                let answered = self.next_seq + 1 + SESSION_WINDOW;
                let ack_below = if self.rng.chance(0.5) { answered } else { self.rng.below(answered) };
                Command::CloseSession { session, ack_below }
            }
            2..=3 => Command::Resolve { session, seq, key: Self::one_of(&mut self.rng, &self.keys).clone() },
            _ => {
                let behind = if self.rng.chance(0.1) { self.rng.below(70) } else { self.rng.below(6) };
                let ack_below = (seq + u64::from(self.rng.chance(0.02))).saturating_sub(behind);
                Command::Write { session, seq, ack_below, write: self.write(model) }
            }
        }
    }
}

pub(super) fn model_apply(model: &mut Model, at: u64, bytes: &Bytes) -> Outcome {
    match haystack_wire::codec::decode_whole(bytes, "command") {
        Ok(command) => model.apply(at, &command),
        Err(_) => Outcome::Refused(Refusal::Malformed),
    }
}

/// A snapshot, the model when it was frozen, and all entries since with their outcomes.
type Taken = (FrozenId, Model, Vec<(u64, Bytes, Outcome)>);

/// Applies a random log, freezes midway, and reads the snapshot while more entries are applied.
fn run(seed: u64, entries: u64) {
    let mut generator = Generator::new(seed);
    let mut rng = Rng::from_u64(!seed);
    let mut twin = store();
    let mut store = store();
    let mut model = Model::new();
    let mut frozen: Option<Taken> = None;
    let mut at = 0;
    for _ in 0..entries {
        // Skip some positions, as entries that never reach the store (such as stop-signs) do.
        at += 1 + u64::from(rng.chance(0.1));
        let bytes = generator.body(at, &model);
        let outcome = store.apply(LogIndex(at), &bytes);
        assert_eq!(outcome, model_apply(&mut model, at, &bytes), "at {at} of seed {seed}");
        assert_eq!(twin.apply(LogIndex(at), &bytes), outcome);
        assert_eq!(twin.digest(), store.digest(), "a frozen snapshot changes nothing");
        if let Some((_, _, after)) = &mut frozen {
            after.push((at, bytes, outcome));
        }
        if frozen.is_none() && rng.chance(0.05) {
            frozen = Some((store.freeze(LogIndex(at + 1)), model.clone(), Vec::new()));
        } else if let Some((id, _, _)) = frozen
            && rng.chance(0.1)
        {
            let _ = store.chunk(id, &Part::Contents, 1 + rng.below(900) as usize);
        }
        if rng.chance(0.03)
            && let Some((id, old, after)) = frozen.take()
        {
            model.check(&store, 1 + rng.below(2000) as usize);
            check_snapshot(&mut store, id, &old, &after, &mut rng);
            store.thaw();
        }
    }
    model.check(&store, 500);
    let overlay = store.keys.rows.overlays.snapshot.as_ref().map_or(0, |frozen| Frozen::bytes(frozen));
    assert_eq!(store.overlays().bytes(), overlay);
}

fn check_snapshot(
    store: &mut Store,
    id: FrozenId,
    old: &Model,
    after: &[(u64, Bytes, Outcome)],
    rng: &mut Rng,
) {
    let pieces = pull(store, id, rng);
    let mut restored = restore(store, id, &pieces).expect("what was frozen can be restored");
    assert_eq!(restored.digest(), id.digest);
    old.check(&restored, 300);
    let again = restored.freeze(id.index);
    let limit = 1 + rng.below(700) as usize;
    assert_eq!(read(&restored, again, limit), read(store, id, 100), "one state has one encoding");
    restored.thaw();
    for (at, bytes, outcome) in after {
        assert_eq!(restored.apply(LogIndex(*at), bytes), *outcome, "at {at} after a restore");
    }
    assert_eq!(restored.digest(), store.digest());
}

/// Admits random commands and applies them a few entries later. Checks that the store stays within the per-session
/// reply limit and, not counting fixed overheads, the memory limit.
fn run_limited(seed: u64, entries: u64) {
    let memory = 12_000;
    let pinned = 4_000;
    let mut generator = Generator::new(seed);
    let mut rng = Rng::from_u64(!seed);
    let mut store = store();
    let mut model = Model::new();
    let mut pending = Pending::default();
    store.set_limits(Limits { memory, pinned, ..Limits::default() });
    let mut waiting = std::collections::VecDeque::new();
    let mut appended = 0;
    let mut applied = 0;
    for _ in 0..entries {
        let bytes = generator.body(appended, &model);
        if let Ok(Admitted::Append(admission)) = store.admit(&bytes, &mut pending) {
            pending.push(admission);
            waiting.push_back(bytes);
            appended += 1;
        } else {
            generator.opened.retain(|id| id.index < LogIndex(appended));
        }
        while waiting.len() > rng.below(8) as usize {
            let Some(bytes) = waiting.pop_front() else { break };
            store.apply(LogIndex(applied), &bytes);
            model_apply(&mut model, applied, &bytes);
            pending.pop();
            applied += 1;
            let fixed = store.sessions() * SESSION_OVERHEAD + store.sessions.replies() * REPLY_OVERHEAD;
            assert!(store.bytes() <= memory + fixed, "{} bytes at {applied} of seed {seed}", store.bytes());
            let most = store.sessions.iter(None).map(|(_, session)| session.pinned).max();
            assert!(most.unwrap_or(0) <= pinned, "{most:?} at {applied} of seed {seed}");
        }
    }
    assert!(pending == Pending::default() || !waiting.is_empty(), "nothing is left behind");
}

proptest! {
    #![proptest_config(seeded(48))]

    #[test]
    fn store_matches_the_model_on_random_logs(seed: u64) {
        run(seed, 400);
    }

    #[test]
    fn admitted_commands_never_exceed_the_limits(seed: u64) {
        run_limited(seed, 1500);
    }

    #[test]
    fn arbitrary_entries_and_snapshot_pieces_cause_no_panic(
        bytes in proptest::collection::vec(any::<u8>(), 0..200),
    ) {
        let mut store = store();
        store.apply(LogIndex(1), &Bytes::from(bytes.clone()));
        let mut pieces = Restore::new(GROUP, FIRST, LAST, Limits::default(), FrozenId::default());
        let bytes = Bytes::from(bytes);
        for part in [
            Part::Contents,
            Part::Sessions { after: None, skip: 0 },
            Part::Records { from: bytes.slice(..bytes.len() / 2), until: None },
        ] {
            let _ = pieces.push(&part, &bytes, false);
        }
        prop_assert!(pieces.finish().is_err());
    }

    /// Validation or the digest must catch all corruption, unless it decodes to the same state.
    #[test]
    fn corrupted_snapshot_is_rejected_or_restores_the_same_state(seed: u64, place: prop::sample::Index, bit in 0..8u8) {
        let mut generator = Generator::new(seed);
        let mut store = store();
        let mut model = Model::new();
        for at in 0..60 {
            let bytes = generator.body(at, &model);
            store.apply(LogIndex(at), &bytes);
            model_apply(&mut model, at, &bytes);
        }
        let mut rng = Rng::from_u64(seed);
        let id = store.freeze(LogIndex(60));
        let mut pieces = pull(&store, id, &mut rng);
        let damaged = place.index(pieces.len());
        let mut missing = pieces.clone();
        let (_, bytes, _) = missing.remove(damaged);
        prop_assert!(bytes.is_empty() || restore(&store, id, &missing).is_err());
        let mut bytes = bytes.to_vec();
        if !bytes.is_empty() {
            let at = place.index(bytes.len());
            bytes[at] ^= 1u8 << bit;
        }
        pieces[damaged].1 = Bytes::from(bytes);
        if let Ok(restored) = restore(&store, id, &pieces) {
            model.check(&restored, 1000);
        }
    }
}
