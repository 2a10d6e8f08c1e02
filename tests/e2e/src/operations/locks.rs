//! Fenced writes of different holders never interleave, and fencing tokens rise.

use std::time::Duration;

use haystack_client::{BlockingClient, ClientError, Condition, LockOptions, Op, OpResult, Txn};

use super::{PATIENT, Worker, numbers, spread_keys};

/// The lock's time to live: shorter than a failover, so that faults make holders lose the lock.
const TTL: Duration = Duration::from_millis(600);
const WRITES_PER_TURN: usize = 4;

/// For each acquisition, its fencing token and the positions of its writes in the journal.
pub(super) type Seen = Vec<(u64, Vec<i64>)>;

/// The lock's key, and the key of the journal: a counter that each fenced write increments. The two keys lie in
/// different partitions.
fn keys() -> (String, String) {
    (spread_keys("ops/lock/", 2).remove(0), spread_keys("ops/journal/", 2).remove(1))
}

pub(super) fn hold(mut worker: Worker) -> Seen {
    let (name, journal) = keys();
    let mut seen = Seen::new();
    let patient = worker.client.with_timeout(PATIENT);
    let append = |worker: &Worker, fence: Condition| {
        let outcome = worker.settle(Txn::new().when(fence).then(Op::incr(&journal, 1)))?;
        worker.count(if outcome.succeeded { "fenced writes" } else { "writes stopped by the fence" });
        let [OpResult::Number(position)] = outcome.results[..] else { return None };
        Some(position)
    };
    let mut ttl = TTL;
    while worker.keep_running() {
        let guard = match patient.lock(&name, LockOptions::new().ttl(ttl)) {
            Err(ClientError::LockLost) => continue,
            Err(ClientError::TtlTooShort) => {
                ttl *= 2;
                continue;
            }
            guard => guard.unwrap(),
        };
        let mut positions = Vec::new();
        for write in 0..WRITES_PER_TURN {
            // Imitates a lock that expires during a pause: this client keeps writing while another acquires the lock.
            if write == 1 && worker.rng.below(4) == 0 {
                patient.txn(Txn::new().when(guard.fence()).then(Op::delete(&name))).unwrap();
            }
            positions.extend(append(&worker, guard.fence()));
        }
        seen.push((guard.fencing_token(), positions));
        worker.count(if guard.is_held() { "acquisitions" } else { "acquisitions that lapsed" });
    }
    seen
}

pub(super) fn check(client: &BlockingClient, seen: &[Seen]) {
    let mut turns = seen.concat();
    turns.sort();
    let repeated = turns.windows(2).find(|pair| pair[0].0 == pair[1].0);
    assert_eq!(repeated, None, "two holders had the same fencing token");
    let mut length = 0;
    for (token, positions) in &turns {
        for position in positions {
            length += 1;
            assert_eq!(*position, length, "the writes of token {token} interleave with others");
        }
    }
    assert_eq!(numbers(client, &[keys().1]), [length]);
}
