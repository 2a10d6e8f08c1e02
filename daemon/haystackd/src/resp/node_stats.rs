//! Measures the node's replicas and the process for `INFO`, and the Redis port for the node's status.

use std::time::Duration;

use haystack_core::node::Node;
use haystack_resp::{LoadMeter, NodeStats, Pool};
use haystack_wire::Instant;
use haystack_wire::ids::GroupId;
use haystack_wire::sorted::SortedMap;

const PERIOD: Duration = Duration::from_millis(250);
/// Rates are averages over at least this time.
const RATE_PERIOD: Duration = Duration::from_secs(1);
/// The unit of the times in `/proc`, which is the same on all supported architectures.
const TICK_MS: u64 = 10;

/// The time that the process has run in user mode and in the kernel.
fn processor_times() -> Option<[Duration; 2]> {
    let text = std::fs::read_to_string("/proc/self/stat").ok()?;
    // They are the 12th and 13th field after the program's name, which may contain spaces.
    let mut fields = text.rsplit_once(')')?.1.split_whitespace().skip(11);
    let mut next = || Some(Duration::from_millis(TICK_MS * fields.next()?.parse::<u64>().ok()?));
    Some([next()?, next()?])
}

#[derive(Default)]
pub(super) struct Sampler {
    due: Instant,
    /// Each replica's counts of expired and of evicted keys in the last sample. The totals must not fall when a replica leaves.
    freed: SortedMap<GroupId, [u64; 2]>,
    freed_total: [u64; 2],
    meter: LoadMeter,
    /// When the traffic and the processor times were last read, and the traffic until then.
    read_at: Option<Instant>,
    traffic: [u64; 2],
    traffic_per_s: [u64; 2],
    processor_times: Option<[Duration; 2]>,
}

impl Sampler {
    /// Makes a sample due. Until its first one, a node tells other daemons that it has no Redis port.
    pub(super) const fn handle_new_node(&mut self) {
        self.due = Instant::ZERO;
    }

    /// Gives the node and the pool each other's figures, unless the last sample is recent.
    pub(super) fn sample(&mut self, now: Instant, node: &mut Node, pool: &Pool) {
        if now < self.due {
            return;
        }
        self.due = now + PERIOD;
        let before = std::mem::take(&mut self.freed);
        for group in node.groups() {
            let freed = group.store().map_or([0; 2], |it| [it.stats().keys_expired, it.stats().keys_evicted]);
            let earlier = before.get(&group.id()).copied().unwrap_or_default();
            for (at, total) in self.freed_total.iter_mut().enumerate() {
                *total += freed[at].saturating_sub(earlier[at]);
            }
            self.freed.insert(group.id(), freed);
        }
        let load = self.meter.measure(now, pool);
        node.note_redis_load(load, pool.cross_partition(now));
        let (hits, misses) = pool.stats().hits_and_misses();
        node.note_lookups(hits, misses);
        let commands_per_s = load.commands_per_minute.div_ceil(60);
        let [expired_keys, evicted_keys] = self.freed_total;
        let used_bytes = node.used_bytes_by_database();
        self.measure_process(now, pool);
        pool.set_node_stats(NodeStats {
            used_bytes,
            expired_keys,
            evicted_keys,
            commands_per_s,
            traffic_per_s: self.traffic_per_s,
            process_id: Some(std::process::id()),
            processor_times: self.processor_times,
        });
    }

    fn measure_process(&mut self, now: Instant, pool: &Pool) {
        let elapsed = self.read_at.map_or(RATE_PERIOD, |at| now.saturating_since(at));
        if elapsed < RATE_PERIOD {
            return;
        }
        self.read_at = Some(now);
        let before = std::mem::replace(&mut self.traffic, pool.traffic());
        let rate = |at: usize| self.traffic[at].saturating_sub(before[at]) as f64 / elapsed.as_secs_f64();
        self.traffic_per_s = [0, 1].map(|at| rate(at) as u64);
        self.processor_times = processor_times();
    }
}
