//! After any churn, resident memory returns to 1.4 times the counted data plus 48 MiB.

use haystack_e2e::poll;

use super::super::{NAMES, Store};
use super::{MIB, in_containers, process_mib};

/// The bytes that the tests store at a time.
const FILL: usize = 85 << 20;

/// A client that knows the length of each key's value, by the key's number. Zero stands for a deleted key.
struct Churn {
    store: Store,
    daemons: usize,
    lengths: Vec<usize>,
}

fn value(key: usize, len: usize) -> Vec<u8> {
    vec![key as u8; len]
}

impl Churn {
    fn start(daemons: usize, flags: &[&str]) -> Self {
        Self { store: in_containers(daemons, 256, flags), daemons, lengths: Vec::new() }
    }

    fn counted(&self) -> usize {
        self.lengths.iter().filter(|len| **len > 0).map(|len| len + 40).sum()
    }

    /// Sets or deletes these keys, according to `lengths`.
    fn write(&self, keys: &[usize]) {
        let mut connection = self.store.connect(0);
        let longest = keys.iter().map(|key| self.lengths[*key]).max().unwrap();
        for batch in keys.chunks(((1 << 20) / (longest + 2000)).max(1)) {
            let mut pipe = redis::pipe();
            for &key in batch {
                match self.lengths[key] {
                    0 => pipe.del(key),
                    len => pipe.cmd("SET").arg(key).arg(value(key, len)),
                };
            }
            pipe.exec(&mut connection).unwrap();
        }
    }

    /// Adds keys with these lengths in turn, up to [`FILL`].
    fn fill(&mut self, lengths: &[usize]) {
        let first = self.lengths.len();
        let rounds = (FILL - self.counted()) / lengths.iter().map(|len| len + 40).sum::<usize>();
        self.lengths.extend(lengths.repeat(rounds));
        self.write(&Vec::from_iter(first..self.lengths.len()));
    }

    /// Gives each key the length that `new` returns for its old length and a pseudo-random percentile.
    fn change(&mut self, new: impl Fn(usize, usize) -> usize) {
        let salt = self.lengths.len();
        let mut changed = Vec::new();
        for (key, len) in self.lengths.iter_mut().enumerate().filter(|(_, len)| **len > 0) {
            let hash = (key + salt).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let percentile = ((hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) % 100;
            let old = *len;
            *len = new(old, percentile);
            if *len != old {
                changed.push(key);
            }
        }
        self.write(&changed);
    }

    /// Waits without any traffic until every daemon is within the bound, and then checks the values.
    fn settle(&self) {
        let bound = self.counted() as u64 * 14 / 10 / MIB + 48;
        for name in &NAMES[..self.daemons] {
            let pid = self.store.cluster.pid(name);
            // Allow 10 MiB for the code, of which an unoptimized daemon has much more.
            let is_within = || (process_mib(pid, "RssAnon:") + 10 <= bound).then_some(());
            poll(&format!("{name} to shrink to {bound} MiB"), is_within);
        }
        let mut connection = self.store.connect(0);
        for (key, len) in self.lengths.iter().enumerate().filter(|(_, len)| **len > 0).step_by(15) {
            let stored: Vec<u8> = redis::cmd("GET").arg(key).query(&mut connection).unwrap();
            assert!(stored == value(key, *len), "key {key}");
        }
    }
}

#[test]
#[ignore = "tests/run e2e"]
fn values_that_grow_while_keys_end_leave_no_waste() {
    let mut churn = Churn::start(3, &[]);
    for len in [3000, 4500, 7000, 10_000] {
        churn.fill(&[len]);
        churn.change(|len, percentile| if percentile < 60 { 0 } else { len });
    }
    churn.settle();
    assert!((0..3).all(|daemon| churn.store.peak_mib(daemon) < 256));
}

/// The records that a daemon has loaded from disk lie in the heap of a thread that sleeps afterwards.
#[test]
#[ignore = "tests/run e2e"]
fn deleting_interleaved_sizes_after_a_restart_returns_their_memory() {
    let mut churn = Churn::start(1, &["--durable=true"]);
    churn.fill(&[1500, 1600, 2500, 20_000, 1700]);
    churn.store.cluster.stop(NAMES[0]);
    churn.store.cluster.start_all();
    churn.change(|len, percentile| if len == 1600 || len > 2000 && percentile >= 85 { len } else { 0 });
    churn.settle();
}

#[test]
#[ignore = "tests/run e2e"]
fn long_values_that_shrink_return_their_memory() {
    let mut churn = Churn::start(1, &[]);
    churn.fill(&[125_000, 1_000_000]);
    churn.change(|len, _| len * 53 / 100);
    churn.settle();
    churn.change(|_, _| 10);
    churn.settle();
}
