//! Compares the incremental digest with a full recomputation.

use std::assert_matches;

use haystack_wire::rng::Rng;

use super::*;
use crate::digest::KeyHash;

/// Recomputes a store's digest from its contents.
pub(super) fn from_scratch(store: &Store) -> u128 {
    let mut digest = Digest::new(store.keys.rows.group, store.keys.rows.first, store.keys.rows.last);
    for record in store.keys.rows.trees.records().iter(None) {
        digest.add_record(KeyHash::new(&record.key), record.value, record.version);
    }
    let sessions = store.sessions.iter(None).map(|(id, session)| session.digest(id));
    sessions.fold(digest, Digest::with).value()
}

/// Uses more sessions than `CHANGED_LIMIT`, so that the queue of sessions awaiting rehashing overflows.
#[test]
fn incremental_digest_matches_recomputation_with_many_changed_sessions() {
    let mut log = Log::new();
    let mut rng = Rng::from_u64(7);
    let sessions = 3_000;
    while log.next < sessions {
        log.apply(&Command::OpenSession);
    }
    let keys: Vec<Bytes> = (0..20).map(|n| key(true, n)).collect();
    for round in 0..20_000u64 {
        let session = rng.below(sessions);
        // Advance the window slowly, so that a session's roughly seven uses acknowledge some of its replies.
        let ack_below = 1 + round / 2_000;
        let key = &keys[rng.below(20) as usize];
        let command = match rng.below(20) {
            0 => Command::ExpireSessions { sessions: vec![id(session)] },
            1 => write(session, ack_below + 8, ack_below, cas(key, Expect::Absent, "c")),
            _ => write(session, ack_below + rng.below(9), ack_below, put(key, "v")),
        };
        log.apply(&command);
        if rng.chance(0.005) {
            assert_eq!(log.store.digest(), from_scratch(&log.store), "in round {round}");
        }
    }
    let there = log.store.divide(LogIndex(log.next), Slot(8192), GroupId(9)).expect("the split is valid");
    for half in [&log.store, &there] {
        assert!(half.sessions() > 1_000 && half.sessions.replies() > 1_000);
        assert_eq!(half.digest(), from_scratch(half));
    }
}

/// Long values remember their terms in the digest, whereas the recomputation hashes every value.
#[test]
fn incremental_digest_matches_recomputation_with_long_values() {
    let mut log = Log::new();
    let mut rng = Rng::from_u64(8);
    let keys: Vec<Bytes> = (0..8).map(|n| key(true, n)).collect();
    for seq in 1..200_u64 {
        let key = &keys[rng.below(8) as usize];
        let value = seq.to_string().repeat([1, 5_000, 17_000][rng.below(3) as usize]);
        let change = match rng.below(5) {
            0 => Write::Delete { key: key.clone() },
            1 => cas(key, Expect::Absent, &value),
            _ => put(key, &value),
        };
        assert_matches!(log.apply(&write(0, seq, seq, change)), Outcome::Applied { .. });
        assert_eq!(log.store.digest(), from_scratch(&log.store), "after write {seq}");
    }
    let there = log.store.divide(LogIndex(log.next), Slot(8192), GroupId(9)).expect("the split is valid");
    for half in [&log.store, &there] {
        assert_eq!(half.digest(), from_scratch(half));
    }
}

#[test]
fn a_value_keeps_the_buffer_of_its_entry_only_if_it_fills_it() {
    let value = "v".repeat(100_000);
    for (key, is_shared) in [(key(true, 0), true), (bytes(&format!("{{{}}}", "k".repeat(4000))), false)] {
        let mut copying = Store::new(GROUP, Slot(0), Slot(16383), Limits::default());
        let mut sharing = Store::new(GROUP, Slot(0), Slot(16383), Limits::default());
        let entries = [body(&Command::OpenSession), body(&write(0, 1, 1, put(&key, &value)))];
        for (index, entry) in (0..).map(LogIndex).zip(&entries) {
            assert_eq!(sharing.apply_long(index, entry), copying.apply(index, entry));
        }
        assert_eq!(sharing.digest(), copying.digest());
        let stored = sharing.keys.rows.records().get(&key).unwrap().value;
        assert!(stored == value.as_bytes());
        assert_eq!(entries[1].as_ptr_range().contains(&stored.as_ptr()), is_shared);
    }
}
