//! Partition splits lose no data and apply no write twice.

use haystack_wire::message::snapshot;
use haystack_wire::rng::Rng;
use proptest::prelude::*;

use super::model::{Generator, Model, model_apply};
use super::snapshots::{pull, restore};
use super::*;

const NEW: GroupId = GroupId(9);
const MIDDLE: Slot = Slot(8192);

impl Log {
    /// Splits the group at the next log position. Returns the new group's log if the split is valid.
    fn split(&mut self, at: Slot, new: GroupId) -> Option<Self> {
        self.next += 1;
        let store = self.store.divide(LogIndex(self.next - 1), at, new)?;
        Some(Self { store, next: self.next })
    }
}

/// The `n`th key that moves, or stays, in a split at [`MIDDLE`].
fn half_key(moves: bool, n: usize) -> Bytes {
    let mut keys = (0..).map(|n| key(true, n)).filter(|key| (slot_of(key) >= MIDDLE) == moves);
    keys.nth(n).expect("there are many keys")
}

/// Splits at [`MIDDLE`] and returns the new group's log.
fn divide(log: &mut Log) -> Log {
    let new = log.split(MIDDLE, NEW).expect("the split is valid");
    assert_eq!(new.store.applied(), LogIndex(log.next));
    new
}

fn wrong(key: &Bytes) -> Outcome {
    Outcome::Refused(Refusal::WrongGroup { slot: slot_of(key), epoch: Epoch(0) })
}

/// Copies a store through a snapshot.
fn copy(store: &mut Store, rng: &mut Rng) -> Store {
    store.thaw();
    let id = store.freeze(store.applied());
    let pieces = pull(store, id, rng);
    store.thaw();
    restore(store, id, &pieces).expect("it has the digest that was announced")
}

#[test]
fn split_moves_records_and_replies_by_slot_and_copies_sessions() {
    let mut log = Log::new();
    let stays = half_key(false, 0);
    let moves = half_key(true, 0);
    let writes = [write(0, 1, 1, put(&stays, "s")), write(0, 2, 1, put(&moves, "m"))];
    let original = writes.clone().map(|write| log.apply(&write));
    let mut new = divide(&mut log);
    assert_eq!((log.store.len(), new.store.len()), (1, 1));
    assert_eq!((log.store.sessions(), new.store.sessions()), (1, 1));
    assert_eq!(new.store.keys().get(&moves), found("m", 2));
    assert_eq!(log.apply(&writes[0]), original[0]);
    assert_eq!(log.apply(&writes[1]), wrong(&moves));
    assert_eq!(
        new.apply(&writes[1]),
        original[1],
        "the original reply, with the version that the old group gave"
    );
    assert_eq!(new.apply(&writes[0]), wrong(&stays));
    let mut pending = Pending::default();
    assert_eq!(new.store.admit(&body(&writes[1]), &mut pending), Ok(Admitted::Answer(original[1].clone())));
}

#[test]
fn a_write_that_was_refused_by_the_old_group_applies_once_in_the_new_one() {
    let mut log = Log::new();
    let moves = half_key(true, 0);
    let mut new = divide(&mut log);
    let late = write(0, 1, 1, put(&moves, "m"));
    assert_eq!(log.apply(&late), wrong(&moves));
    let at = Version { group: NEW, index: LogIndex(new.next) };
    let original = Outcome::Applied { at, effect: Effect::Written };
    assert_eq!(new.apply(&late), original);
    assert_eq!(new.apply(&late), original);
    assert_eq!(new.store.keys().get(&moves).map(|found| found.version), Some(at));
    assert_eq!(new.store.stats().writes, 1);
}

#[test]
fn after_a_split_only_the_group_owning_the_key_resolves_a_write() {
    let mut log = Log::new();
    let moves = half_key(true, 0);
    let original = log.apply(&write(0, 1, 1, put(&moves, "m")));
    let fence = |seq| Command::Resolve { session: id(0), seq, key: moves.clone() };
    assert_eq!(log.apply(&fence(2)), Outcome::NeverApplies);
    let mut new = divide(&mut log);
    assert_eq!(log.apply(&fence(1)), wrong(&moves));
    assert_eq!(new.apply(&fence(1)), original);
    assert_eq!(new.apply(&write(0, 2, 1, put(&moves, "x"))), Outcome::NeverApplies, "it was fenced before");
    assert_eq!(new.apply(&fence(3)), Outcome::NeverApplies);
    assert_eq!(new.apply(&write(0, 3, 1, put(&moves, "x"))), Outcome::NeverApplies);
}

#[test]
fn closing_a_session_in_one_split_half_leaves_it_open_in_the_other() {
    let mut log = Log::new();
    let moves = half_key(true, 0);
    let lost = write(0, 1, 1, put(&moves, "m"));
    let original = log.apply(&lost);
    let mut new = divide(&mut log);
    // The unacknowledged reply has moved to the new group, so the old one allows the close.
    let close = Command::CloseSession { session: id(0), ack_below: 1 };
    assert_eq!(log.apply(&close), Outcome::SessionExpired);
    assert_eq!((log.store.sessions(), new.store.sessions()), (0, 1));
    // The old group cannot know the outcome of a write to a moved key.
    let Outcome::Refused(wrong) = wrong(&moves) else { panic!("not refused") };
    assert_eq!(log.store.admit(&body(&lost), &mut Pending::default()), Err(wrong.clone()));
    assert_eq!(log.apply(&lost), Outcome::Refused(wrong.clone()));
    let fence = Command::Resolve { session: id(0), seq: 1, key: moves };
    assert_eq!(log.apply(&fence), Outcome::Refused(wrong));
    assert_eq!(new.apply(&close), Outcome::Refused(Refusal::OutOfWindow));
    assert_eq!(new.apply(&lost), original);
    new.apply(&Command::ExpireSessions { sessions: vec![id(0)] });
    assert_eq!((new.store.sessions(), new.apply(&lost)), (0, Outcome::SessionExpired));
}

#[test]
fn session_opened_in_the_old_group_after_a_split_is_unknown_to_the_new_group() {
    let mut log = Log::new();
    let mut new = divide(&mut log);
    let Outcome::Opened { session } = log.apply(&Command::OpenSession) else { panic!("not opened") };
    let late = write(session.index.0, 1, 1, put(&half_key(true, 0), "m"));
    assert_eq!(new.apply(&late), Outcome::SessionExpired);
    assert_eq!(
        new.store.admit(&body(&late), &mut Pending::default()),
        Ok(Admitted::Answer(Outcome::SessionExpired))
    );
}

#[test]
fn inherited_sessions_do_not_count_against_the_limit_and_expire_when_idle() {
    use haystack_wire::time::{Duration, Instant};
    let mut log = Log::new();
    log.store.set_limits(Limits { sessions: 1, ..Limits::default() });
    let mut new = divide(&mut log);
    let open = body(&Command::OpenSession);
    assert_eq!(log.store.admit(&open, &mut Pending::default()), Err(Refusal::Overloaded));
    assert!(new.store.admit(&open, &mut Pending::default()).is_ok());
    new.apply(&Command::OpenSession);
    assert_eq!(new.store.admit(&open, &mut Pending::default()), Err(Refusal::Overloaded));
    let mut activity = Activity::new(Duration::from_secs(60));
    let at = |seconds| Instant::ZERO + Duration::from_secs(seconds);
    activity.idle(at(0), &new.store, 10);
    activity.note(at(50), SessionId { group: NEW, index: LogIndex(new.next - 1) });
    assert_eq!(activity.idle(at(61), &new.store, 10), vec![id(0)]);
}

#[test]
fn invalid_split_changes_nothing() {
    let mut log = Log::new();
    log.apply(&write(0, 1, 1, put(&half_key(true, 0), "m")));
    let digest = log.store.digest();
    for (at, new) in [
        (FIRST, NEW),
        (Slot(FIRST.0 - 1), NEW),
        (Slot(LAST.0 + 1), NEW),
        (MIDDLE, GROUP),
        (MIDDLE, GroupId(GROUP.0 - 1)),
    ] {
        assert!(log.split(at, new).is_none(), "{at} {new}");
        assert_eq!(log.store.digest(), digest);
    }
    divide(&mut log);
    assert!(log.split(MIDDLE, NEW).is_none(), "a repeated split is ignored");
}

#[test]
fn changing_the_split_point_during_preparation_preserves_the_state() {
    let mut log = Log::new();
    let all: Vec<Bytes> = (0..300).map(|n| key(true, n)).collect();
    for (seq, key) in (1..).zip(&all) {
        log.apply(&write(0, seq, seq, put(key, "v")));
    }
    let digest = log.store.digest();
    let held = pairs(&log.store, 1000);
    for (at, budget) in [(MIDDLE, 100), (Slot(MIDDLE.0 + 1000), 80), (MIDDLE, 130), (MIDDLE, 5000)] {
        log.store.keys.rows.trees.tree_mut(None).gather(at, NEW, budget);
        assert_eq!((log.store.digest(), pairs(&log.store, 1000)), (digest, held.clone()));
    }
    assert!(log.store.rows_mut().prepare_split(MIDDLE, NEW, 1));
    let mut new = divide(&mut log);
    let (stays, moves): (Vec<Pair>, Vec<Pair>) =
        held.into_iter().partition(|pair| slot_of(&pair.key) < MIDDLE);
    assert_eq!((pairs(&log.store, 1000), pairs(&new.store, 1000)), (stays, moves));
    let mut rng = Rng::from_u64(1);
    copy(&mut log.store, &mut rng);
    copy(&mut new.store, &mut rng);
}

#[test]
fn split_discards_a_frozen_snapshot() {
    let mut log = Log::new();
    let id = log.store.freeze(LogIndex(log.next));
    divide(&mut log);
    assert_eq!(
        (log.store.frozen(), log.store.chunk(id, &snapshot::Part::Contents, 100)),
        (None, Chunk::Gone)
    );
}

/// One of the groups that result from the splits.
struct Part {
    store: Store,
    model: Model,
    next: u64,
}

/// Splits repeatedly under random commands, some of which go to the wrong group.
fn run(seed: u64, entries: u64) {
    let mut generator = Generator::new(seed);
    let mut rng = Rng::from_u64(!seed);
    // Tiny nodes, so that few keys make a tall tree.
    let shape = Shape::TINY;
    let store = Store::with_shape(GROUP, FIRST, LAST, Limits::default(), shape);
    let mut parts = vec![Part { store, model: Model::new(), next: 0 }];
    let mut prepared = None;
    for _ in 0..entries {
        let count = parts.len();
        let slot = slot_of(Generator::one_of::<Bytes>(&mut rng, &generator.keys));
        let part = &mut parts[rng.below(count as u64) as usize];
        let at = part.next;
        part.next += 1;
        if rng.chance(0.05) && count < 8 {
            let new = GroupId(GROUP.0 + count as u32);
            let slot = if rng.chance(0.5) { prepared.unwrap_or(slot) } else { slot };
            let model = part.model.split(slot, new);
            let store = part.store.divide(LogIndex(at), slot, new);
            assert_eq!(store.is_some(), model.is_some(), "at {at} of seed {seed}");
            if let (Some(store), Some(model)) = (store, model) {
                part.model.check(&part.store, 700);
                model.check(&store, 700);
                let next = part.next;
                parts.push(Part { store, model, next });
            }
            continue;
        }
        if rng.chance(0.1) {
            // Prepare a few records at a time, occasionally for a different split point.
            let slot = if rng.chance(0.8) { *prepared.get_or_insert(slot) } else { slot };
            if part.store.rows().can_split(slot, NEW) {
                part.store.keys.rows.trees.tree_mut(None).gather(slot, NEW, 1 + rng.below(12) as usize);
                part.model.check(&part.store, 300);
            }
        }
        let bytes = generator.body(at, &part.model);
        let outcome = part.store.apply(LogIndex(at), &bytes);
        assert_eq!(outcome, model_apply(&mut part.model, at, &bytes), "at {at} of seed {seed}");
        if rng.chance(0.02) {
            // A replica restored from a snapshot must match one that performed the split.
            part.store = copy(&mut part.store, &mut rng);
        }
    }
    for part in &mut parts {
        part.model.check(&part.store, 500);
        copy(&mut part.store, &mut rng);
    }
}

/// Simulates clients that lose replies and retry at every group during splits.
fn run_clients(seed: u64) {
    let mut rng = Rng::from_u64(seed);
    let mut parts = vec![Log::new()];
    let keys: Vec<Bytes> = (0..40).map(|n| key(true, n)).collect();
    let mut original: Vec<(Command, Outcome)> = Vec::new();
    for seq in 1..=60 {
        if rng.chance(0.1) {
            let at = rng.below(parts.len() as u64) as usize;
            let count = parts.len() as u32;
            let slot = slot_of(Generator::one_of::<Bytes>(&mut rng, &keys));
            let new = parts[at].split(slot, GroupId(GROUP.0 + count));
            parts.extend(new);
        }
        let command = write(0, seq, 1, put(Generator::one_of(&mut rng, &keys), &seq.to_string()));
        let mut ask = |command: &Command| {
            let answers = parts.iter_mut().map(|part| part.apply(command));
            let answers: Vec<Outcome> = answers
                .filter(|original| !matches!(original, Outcome::Refused(Refusal::WrongGroup { .. })))
                .collect();
            assert_eq!(answers.len(), 1, "one part answers, of seed {seed}");
            answers.into_iter().next().expect("there is one")
        };
        original.push((command.clone(), ask(&command)));
        for (command, first) in &original {
            assert_eq!(ask(command), *first, "of seed {seed}");
        }
    }
    let writes: u64 = parts.iter().map(|part| part.store.stats().writes).sum();
    assert_eq!(writes, 60, "each write applied once, of seed {seed}");
}

proptest! {
    #![proptest_config(seeded(48))]

    #[test]
    fn store_matches_the_model_across_random_splits(seed: u64) {
        run(seed, 400);
    }

    #[test]
    fn retry_after_splits_gets_the_original_reply_from_the_owning_group(seed: u64) {
        run_clients(seed);
    }
}
