//! Trackers.

use haystack_wire::message::tracking::{BATCH_KEYS_MAX, CachedKey, Prefixes, Step, TrackRequest};

use super::*;

impl Leader {
    fn track(&mut self, step: Step) -> u64 {
        self.send(&TrackRequest { slots: self.store().rows().slots(), step })
    }

    fn response(&self, id: u64) -> Option<&Response> {
        self.outcomes.get(&id).map(|outcome| match outcome {
            Outcome::Response(response) => &**response,
            other => panic!("{other:?}"),
        })
    }

    pub(super) fn open_tracker(&mut self, nonce: u64) -> u64 {
        let id = self.track(Step::Open { nonce });
        let Some(&Response::Tracker(token)) = self.response(id) else { panic!("no tracker") };
        token
    }

    /// Tracks keys that were read as absent.
    fn add_absent(&mut self, token: u64, keys: impl Iterator<Item = Bytes>) -> u64 {
        let keys =
            keys.map(|key| CachedKey { key, at: LogIndex::ZERO, version: None, expires: false }).collect();
        self.track(Step::Add { token, number: self.outcomes.len() as u64, keys, prefixes: None })
    }

    fn poll_tracker(&mut self, token: u64, from: u64) -> u64 {
        self.track(Step::Poll { token, from, wait_ms: 500 })
    }

    fn invalidated(&self, id: u64) -> Vec<&[u8]> {
        let Some(Response::Changes { events, .. }) = self.response(id) else { panic!("no changes") };
        events.iter().map(|change| &change.key[..]).collect()
    }

    fn set(&mut self, seq: u64, key: &'static str) {
        let put = Action::Put { value: "v".into(), expiry: Expiry::Never };
        assert!(self.serves(&self.transact(seq, Transaction::single(key.into(), put))));
    }
}

#[test]
fn a_tracked_key_is_reported_once_until_acknowledged_and_adds_no_entry() {
    let mut leader = Leader::new();
    leader.set(1, "a");
    let applied = leader.store().applied();
    let token = leader.open_tracker(1);
    leader.add_absent(token, keys("ab"));
    let [first, repeated] = [0, 0].map(|from| leader.poll_tracker(token, from));
    assert_eq!([leader.invalidated(first), leader.invalidated(repeated)], [[b"a"], [b"a"]]);
    assert_eq!(leader.store().applied(), applied);

    let held = leader.poll_tracker(token, 1);
    leader.set(2, "c");
    assert!(leader.waits(held));
    leader.set(3, "b");
    assert_eq!(leader.invalidated(held), [b"b"]);

    let held = leader.poll_tracker(token, 2);
    leader.set(4, "b");
    leader.pass(500);
    assert_eq!(leader.response(held), Some(&Response::Woken(Vec::new())));
}

#[test]
fn a_delayed_list_of_prefixes_does_not_replace_a_newer_one() {
    let mut leader = Leader::new();
    let token = leader.open_tracker(1);
    for (generation, list) in [(2, vec!["ab".into(), "a".into()]), (1, vec!["b".into()])] {
        leader.track(Step::Add {
            token,
            number: generation,
            keys: Vec::new(),
            prefixes: Some(Prefixes { generation, list }),
        });
    }
    (1..).zip(["b", "ac", "ac"]).for_each(|(seq, key)| leader.set(seq, key));
    let poll = leader.poll_tracker(token, 0);
    assert_eq!(leader.invalidated(poll), [b"ac", b"ac"]);
}

#[test]
fn an_idle_tracker_ends_with_its_journal_and_a_repeated_open_does_not_revive_it() {
    let mut leader = Leader::new();
    let token = leader.open_tracker(1);
    leader.pass(10_100);
    assert!(leader.store().rows().journal.is_none());
    assert_ne!(leader.open_tracker(1), token);
    let poll = leader.poll_tracker(token, 0);
    assert_eq!(leader.response(poll), Some(&Response::Ended));
}

#[test]
#[ignore = "tests/run full-size"]
fn the_largest_tracker_is_dropped_when_memory_is_short() {
    let mut leader = Leader::new();
    let [large, small] = [1, 2].map(|nonce| leader.open_tracker(nonce));
    leader.add_absent(small, keys("a"));
    let [of_large, of_small] = [large, small].map(|token| leader.poll_tracker(token, 0));
    // Each of these keys exists by now, and so is queued as a change.
    let long: &'static str = "k".repeat(100).leak();
    leader.set(1, long);
    let mut batches = 0;
    loop {
        let id = leader.add_absent(large, std::iter::repeat_n(long.into(), BATCH_KEYS_MAX));
        if leader.response(id) == Some(&Response::Ended) {
            break;
        }
        batches += 1;
        assert!(batches < 256, "the tracker has outgrown its limit");
    }
    assert!(!leader.waits(of_large) && leader.waits(of_small));
    leader.set(2, "a");
    assert_eq!(leader.invalidated(of_small), [b"a"]);
}
