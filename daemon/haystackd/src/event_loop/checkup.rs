//! Gives the node what it cannot observe about its own health (docs/internals/membership.md#health).

use std::time::Duration;

use haystack_core::membership::health::Processor;
use haystack_wire::Instant;
use haystack_wire::message::health::{Concern, Finding, Term};
use xxhash_rust::xxh3::xxh3_64;

use super::{EventLoop, Parts};
use crate::processor;

/// How old the figure of the used processor time may be.
const USAGE_PERIOD: Duration = Duration::from_millis(50);
/// How old the terms and findings may be.
const REVIEW_PERIOD: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct Checkup {
    used: Duration,
    measure_at: Instant,
    review_at: Instant,
}

impl EventLoop {
    /// Call this before the node's timers fire.
    pub(super) fn note_health(&mut self, now: Instant) {
        if now >= self.checkup.measure_at {
            self.checkup.measure_at = now + USAGE_PERIOD;
            self.checkup.used = processor::used();
        }
        self.parts.node.note_processor(Processor {
            wanted: self.took.sum + self.visits_took + self.starved,
            used: self.checkup.used,
            quota_permille: processor::quota_permille(),
        });
        if now >= self.checkup.review_at {
            self.checkup.review_at = now + REVIEW_PERIOD;
            self.review_terms(now);
        }
    }

    fn review_terms(&mut self, now: Instant) {
        let Parts { node, config, redis, inherits_memory_mode, .. } = &mut self.parts;
        let mut keys: Vec<[u8; 4]> = node.keys().cluster_keys().map(|id| id.0.to_be_bytes()).collect();
        keys.sort_unstable();
        let port_terms = redis.iter().flat_map(|redis| redis.terms()).collect::<Vec<_>>();
        let mut terms = vec![
            Term { concern: Concern::Keys, value: xxh3_64(keys.as_flattened()) },
            Term { concern: Concern::ValueLimit, value: config.value_limit as u64 },
        ];
        // A daemon that is starting does not know yet whether other hosts can reach its port.
        if redis.is_none() || self.ready || !port_terms.is_empty() {
            terms.push(Term { concern: Concern::RedisPort, value: u64::from(!port_terms.is_empty()) });
        }
        terms.extend(port_terms);
        let mut findings =
            redis.as_mut().map(|redis| redis.findings(now, node, self.ready)).unwrap_or_default();
        findings.extend(self.reload.has_failed.then_some(Finding::of(Concern::ReloadFailed)));
        findings.extend(inherits_memory_mode.then_some(Finding::of(Concern::MemoryMode)));
        let pending = self.reload.pending_keys as u64;
        findings
            .extend((pending > 0).then_some(Finding { concern: Concern::RestartPending, amount: pending }));
        let safe_limit = config.memory.safe_limit();
        if node.shared().memory_limit.is_some_and(|limit| limit > safe_limit) {
            findings.push(Finding { concern: Concern::MemoryLimit, amount: safe_limit });
        }
        node.note_driver(terms, findings);
    }
}
