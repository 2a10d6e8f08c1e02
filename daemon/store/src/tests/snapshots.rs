//! Snapshot cases that the random tests do not reach.

use std::assert_matches;

use haystack_wire::message::snapshot::Part;
use haystack_wire::rng::Rng;

use super::*;

fn fill(log: &mut Log, count: usize, value: &str, seq: &mut u64) {
    for n in 0..count {
        let key = Bytes::from(format!("{n:06}"));
        let outcome = log.apply(&write(0, *seq, *seq, put(&key, value)));
        assert_matches!(outcome, Outcome::Applied { .. });
        *seq += 1;
    }
}

/// A log of a group that owns all slots.
fn log() -> Log {
    let mut log = Log { store: Store::new(GROUP, Slot(0), Slot(16_383), Limits::default()), next: 0 };
    log.apply(&Command::OpenSession);
    log
}

/// The requested part, the returned bytes, and whether more of the part remains.
pub(super) type Piece = (Part, Bytes, bool);

fn piece(store: &Store, id: FrozenId, part: &Part, limit: usize) -> (Bytes, Option<Part>) {
    match store.chunk(id, part, limit) {
        Chunk::Bytes { bytes, rest } => (bytes, rest),
        Chunk::Gone => panic!("the snapshot is gone"),
    }
}

/// Reads a whole snapshot, with parts in random order and pieces of random size.
pub(super) fn pull(store: &Store, id: FrozenId, rng: &mut Rng) -> Vec<Piece> {
    let mut pieces = Vec::new();
    let mut parts = vec![Part::Contents];
    let mut restore = Restore::new(
        store.keys.rows.group,
        store.keys.rows.first,
        store.keys.rows.last,
        store.keys.rows.limits,
        id,
    );
    while !parts.is_empty() {
        let part = parts.swap_remove(rng.below(parts.len() as u64) as usize);
        let (bytes, rest) = piece(store, id, &part, 1 + rng.below(700) as usize);
        parts.extend(restore.push(&part, &bytes, rest.is_some()).expect("the snapshot piece is valid"));
        pieces.push((part, bytes, rest.is_some()));
        parts.extend(rest);
    }
    pieces
}

/// Restores `pieces` into a store with the group, slots and limits of `like`.
pub(super) fn restore(like: &Store, id: FrozenId, pieces: &[Piece]) -> Result<Store, RestoreError> {
    let mut restore =
        Restore::new(like.keys.rows.group, like.slots().first, like.slots().last, *like.limits(), id);
    for (part, bytes, left) in pieces {
        restore.push(part, bytes, *left)?;
    }
    restore.finish()
}

/// The encoding of all sessions and records, read in pieces of `limit` bytes.
pub(super) fn read(store: &Store, id: FrozenId, limit: usize) -> Vec<u8> {
    let mut all = Vec::new();
    let sessions = Part::Sessions { after: None, skip: 0 };
    for first in [sessions, Part::Records { from: Bytes::new(), until: None }] {
        let mut next = Some(first);
        while let Some(part) = next {
            let (bytes, rest) = piece(store, id, &part, limit);
            all.extend_from_slice(&bytes);
            next = rest;
        }
    }
    all
}

#[test]
fn freeze_returns_the_existing_snapshot_until_it_is_thawed() {
    let mut log = log();
    let mut seq = 1;
    let next = LogIndex(log.next);
    let first = log.store.freeze(next);
    assert_eq!(first, FrozenId { index: next, digest: log.store.digest() });
    fill(&mut log, 3, "x", &mut seq);
    assert_eq!(log.store.freeze(LogIndex(log.next)), first);
    log.store.thaw();
    assert_eq!(log.store.chunk(first, &Part::Contents, 100), Chunk::Gone);
    let second = log.store.freeze(LogIndex(log.next));
    assert_eq!(second.index, LogIndex(log.next));
    assert_eq!(log.store.chunk(first, &Part::Contents, 100), Chunk::Gone);
    assert_eq!(log.store.frozen(), Some(second));
}

#[test]
fn an_overlay_that_grows_too_large_ends_the_snapshot() {
    let mut log = log();
    let mut seq = 1;
    fill(&mut log, 100, &"x".repeat(100), &mut seq);
    log.store.set_limits(Limits { overlay: 10_000, ..Limits::default() });
    let id = log.store.freeze(LogIndex(log.next));
    fill(&mut log, 50, "y", &mut seq);
    assert!((5_000..10_000).contains(&log.store.overlays().bytes()), "{}", log.store.overlays().bytes());
    let kept = log.store.overlays().bytes();
    fill(&mut log, 50, "z", &mut seq);
    assert_eq!(log.store.overlays().bytes(), kept, "the overlay saves a record only once");
    assert_matches!(log.store.chunk(id, &Part::Contents, 10), Chunk::Bytes { .. });
    fill(&mut log, 100, "y", &mut seq);
    assert_eq!(log.store.chunk(id, &Part::Contents, 10), Chunk::Gone);
    assert_eq!((log.store.overlays().bytes(), log.store.stats().overrun), (0, 1));
}

#[test]
#[ignore = "tests/run full-size"]
fn each_snapshot_piece_scans_a_bounded_range_and_makes_progress() {
    let mut log = log();
    let mut seq = 1;
    fill(&mut log, 10, "x", &mut seq);
    // This key sorts after all the keys that are added below.
    log.apply(&write(0, seq, seq, put(&Bytes::from_static(b"z"), "last")));
    seq += 1;
    let id = log.store.freeze(LogIndex(log.next));
    let before = read(&log.store, id, 50);
    fill(&mut log, 80_000, "new", &mut seq);
    let mut next = Some(Part::Records { from: Bytes::from_static(b"00001"), until: None });
    let mut empty = 0;
    while let Some(part) = next {
        let (bytes, rest) = piece(&log.store, id, &part, 1000);
        empty += u32::from(bytes.is_empty());
        next = rest;
    }
    assert_eq!(empty, 2, "80,000 new records are more than one call looks at");
    assert_eq!(read(&log.store, id, 50), before);
}

#[test]
fn large_values_in_records_and_replies_get_their_own_snapshot_pieces() {
    let mut log = log();
    let mut seq = 1;
    let value: String = (0..300_000).map(|n| char::from(b'a' + (n % 23) as u8)).collect();
    fill(&mut log, 5, &value, &mut seq);
    let failed = cas(&Bytes::from_static(b"000001"), Expect::Absent, "never");
    for n in 0..5 {
        log.apply(&write(0, seq + n, seq, failed.clone()));
    }
    let id = log.store.freeze(LogIndex(log.next));
    let mut rng = Rng::from_u64(1);
    let pieces = pull(&log.store, id, &mut rng);
    assert!(pieces.len() > 10 && pieces.iter().all(|(_, bytes, _)| bytes.len() < 301_000));
    assert_eq!(read(&log.store, id, 7_777), read(&log.store, id, usize::MAX));
    assert_eq!(restore(&log.store, id, &pieces).map(|store| store.digest()), Ok(id.digest));
}

#[test]
fn snapshot_parts_from_different_replicas_restore_one_state() {
    let mut a = log();
    let mut b = log();
    let shape = Shape { slots: 12, fanout: 5, ..Shape::TINY };
    b.store = Store::with_shape(GROUP, Slot(0), Slot(16_383), Limits::default(), shape);
    b.store.apply(LogIndex(0), &body(&Command::OpenSession));
    for log in [&mut a, &mut b] {
        let mut seq = 1;
        fill(log, 3_000, "value", &mut seq);
    }
    let id = a.store.freeze(LogIndex(a.next));
    assert_eq!(b.store.freeze(LogIndex(b.next)), id);
    let mut rng = Rng::from_u64(2);
    let mut seq = 3_001;
    fill(&mut a, 1_000, "later", &mut seq);
    let pieces = pull(&b.store, id, &mut rng);
    assert!(pieces.iter().filter(|(part, ..)| matches!(part, Part::Records { .. })).count() > 100);
    let mixed: Vec<Piece> = pieces
        .into_iter()
        .map(|(part, bytes, left)| {
            let same = match part {
                Part::Contents => bytes.clone(),
                // Request the same length from the other replica.
                _ => piece(&a.store, id, &part, bytes.len().max(1)).0,
            };
            assert!(same.len() >= bytes.len() && same.starts_with(&bytes));
            (part, bytes, left)
        })
        .collect();
    assert_eq!(restore(&a.store, id, &mixed).map(|store| store.digest()), Ok(id.digest));
}

#[test]
fn snapshot_with_wrong_digest_or_group_is_rejected() {
    let mut log = log();
    let mut seq = 1;
    fill(&mut log, 5, "x", &mut seq);
    let id = log.store.freeze(LogIndex(log.next));
    let all = pull(&log.store, id, &mut Rng::from_u64(1));
    let take = |group, last, id| {
        let like = Store::new(group, Slot(0), last, Limits::default());
        restore(&like, id, &all).map(|store| store.len())
    };
    assert_eq!(take(GROUP, Slot(16_383), id), Ok(5));
    let other = FrozenId { digest: id.digest ^ 1, ..id };
    assert_eq!(take(GROUP, Slot(16_383), other), Err(RestoreError::Digest));
    let earlier = FrozenId { index: LogIndex(3), ..id };
    assert_matches!(take(GROUP, Slot(16_383), earlier), Err(RestoreError::Malformed(_)));
    assert_matches!(take(GroupId(9), Slot(16_383), id), Err(RestoreError::Malformed(_)));
    assert_matches!(take(GROUP, Slot(9), id), Err(RestoreError::Malformed(_)));
}

#[test]
fn restore_does_not_preallocate_for_huge_counts_in_the_snapshot_header() {
    let mut claim = Vec::new();
    claim.push(frozen::FORMAT);
    haystack_wire::codec::Encode::encode(&GROUP, &mut claim);
    claim.extend_from_slice(&[0, 0, 0x3f, 0xff]);
    claim.extend_from_slice(&[0xff; 16]);
    let id = FrozenId { index: LogIndex(u64::MAX >> 4), digest: 0 };
    let mut restore = Restore::new(GROUP, Slot(0), Slot(16_383), Limits::default(), id);
    assert_eq!(restore.push(&Part::Contents, &claim, false).map(|parts| parts.len()), Ok(2));
    assert_eq!(restore.finish().map(|_| ()), Err(RestoreError::Incomplete));
}

/// Restores a hand-encoded snapshot of the given `(key, version index)` records.
fn of_records(records: &[(&str, u64)]) -> Result<u64, RestoreError> {
    let contents = [frozen::FORMAT, GROUP.0 as u8, 0, 0, 0x3f, 0xff, 0, records.len() as u8];
    let mut encoding = Vec::new();
    for (key, index) in records {
        encoding.extend([key.len() as u8, GROUP.0 as u8, *index as u8, 1]);
        encoding.extend_from_slice(key.as_bytes());
        encoding.push(b'v');
    }
    let mut digest = Digest::new(GROUP, Slot(0), Slot(16_383));
    for (key, index) in records {
        digest.add_record(digest::KeyHash::new(key.as_bytes()), b"v", version(*index));
    }
    let id = FrozenId { index: LogIndex(9), digest: digest.value() };
    let mut restore = Restore::new(GROUP, Slot(0), Slot(16_383), Limits::default(), id);
    restore.push(&Part::Contents, &contents, false)?;
    restore.push(&Part::Records { from: Bytes::new(), until: None }, &encoding, false)?;
    restore.finish().map(|store| store.len())
}

#[test]
fn malformed_snapshot_is_rejected_despite_a_matching_digest() {
    assert_eq!(of_records(&[("a", 1), ("b", 8), ("c", 3)]), Ok(3));
    for wrong in
        [[("a", 1), ("c", 8), ("b", 3)], [("a", 1), ("b", 8), ("b", 8)], [("a", 1), ("b", 9), ("c", 3)]]
    {
        assert_matches!(of_records(&wrong), Err(RestoreError::Malformed(_)), "{wrong:?}");
    }
}

#[test]
fn checkpoint_keeps_old_values_only_for_keys_that_it_has_yet_to_write() {
    let mut log = log();
    let mut seq = 1;
    fill(&mut log, 100, &"x".repeat(100), &mut seq);
    log.store.begin_checkpoint(LogIndex(log.next));
    fill(&mut log, 50, "y", &mut seq);
    let mut part = Part::Contents;
    for _ in 0..3 {
        part = log.store.checkpoint_piece(&part, 10_000).unwrap().1.unwrap();
    }
    fill(&mut log, 100, "z", &mut seq);
    let kept = log.store.overlays().checkpoint_bytes();
    assert!((1..4_000).contains(&kept), "{kept}");
    log.store.end_checkpoint();
    assert!(log.store.take_discarded().is_some(), "the rest is freed incrementally");
}

#[test]
fn the_owner_of_a_session_survives_a_snapshot_and_a_split_and_counts_in_the_digest() {
    use haystack_wire::keys::UserKey;
    use haystack_wire::message::access::{Ownership, Principal};

    let owners =
        [Principal::TRUSTED, Principal::User(UserKey::new([1; 8])), Principal::User(UserKey::new([2; 8]))];
    let digests = owners.map(|owner| {
        let mut log = log();
        log.apply(&Command::OpenSessionAs(owner));
        log.apply(&write(1, 1, 1, put(&bytes("k"), "v")));
        let frozen = log.store.freeze(LogIndex(log.next));
        let mut copy = restore(&log.store, frozen, &pull(&log.store, frozen, &mut Rng::from_u64(0))).unwrap();
        let half = copy.divide(LogIndex(log.next), Slot(100), GroupId(GROUP.0 + 1)).unwrap();
        for store in [copy, half] {
            let expected = [Ownership::Unrecorded, Ownership::Owner(owner)].map(Some);
            assert_eq!([0, 1].map(|index| store.session_owner(id(index))), expected);
        }
        frozen.digest
    });
    assert!(digests[0] != digests[1] && digests[1] != digests[2]);
}
