//! Lowers a node's memory limit while its daemon is short of memory.
//!
//! The daemon's measurement (`daemon/haystackd/src/footprint.rs`) covers its resident memory, that of its script
//! interpreters, and the kernel's buffers of busy sockets. It also reads the charge of each limited cgroup, less the page
//! cache and reclaimable slabs, or `MemAvailable` in an LXC container. The daemon counts as at least as close to its
//! ceiling as the tightest of these is to its limit, whichever process uses the memory.
//!
//! The node *withholds* the part of its `memory_limit` for which the daemon has no memory, and tells its leaders in its
//! `Memory` report. They enforce the lowered limit like any other. Status and placement keep using the configured one.
//!
//! | State | Records may grow to |
//! |---|---|
//! | Ordinarily | About two thirds of the ceiling, or further while the budget has room. Commands give way to them, apart from a reserve of 1/16 of the ceiling, up to 256 MiB |
//! | From 31/32 of the ceiling, until memory falls below 15/16 | The smallest size that they have had in this state |
//!
//! The first row affects only a `memory_limit` that is too large for its ceiling. It lets leaders slow down in time,
//! whereas the second acts only after the memory has been measured and reported.

use std::time::Duration;

use haystack_memory::Budget;
use haystack_wire::Instant;
use haystack_wire::message::memory::{Footprint, MemoryUsage, Pressure};
use slog::{Logger, info, warn};

/// A node that its ceiling has filled counts as full until it has this fraction of its lowered limit more room.
const HYSTERESIS: u64 = 50;
/// The time that the memory of evicted keys gets to return to the kernel.
const RETURN_TIME: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct CeilingGuard {
    memory: Budget,
    /// The counted bytes that the daemon has memory for, whatever its `memory_limit` is.
    allowed: u64,
    /// Whether that keeps the records from growing.
    is_refusing: bool,
    /// Whether the caches have been lowered for the current shortage, and their memory may still return.
    is_lowered: bool,
    /// When they are lowered further, if the shortage lasts.
    next_lowering: Instant,
}

impl CeilingGuard {
    pub(super) fn new(memory: Budget) -> Self {
        Self { memory, allowed: u64::MAX, ..Self::default() }
    }

    pub(super) fn handle_tick(&mut self, now: Instant) {
        if !self.is_lowered || now >= self.next_lowering {
            self.is_lowered = false;
            self.next_lowering = now + RETURN_TIME;
        }
    }

    /// The part of `limit` that the node cannot use. It is never 0 while writes are refused, so that leaders know why.
    pub(super) fn withheld(&self, limit: u64) -> u64 {
        limit.saturating_sub(self.allowed).max(self.is_refusing.into())
    }

    /// Follows the latest measurement. Without one, nothing is known about what the records take.
    pub(super) fn review(&mut self, MemoryUsage { used, limit }: MemoryUsage, evictable: u64, log: &Logger) {
        let resident @ 1.. = self.memory.resident() else { return };
        let is_near = self.memory.is_near_ceiling();
        // The limit must not follow the records upward, or writes on the overdraft would renew that overdraft.
        // Nor may it follow evictions at once. Their memory returns later, so the caches would be emptied in the meantime.
        if !is_near {
            self.allowed = self.memory.records_limit(used);
        } else if !self.is_lowered || evictable == 0 {
            self.allowed = self.allowed.min(used);
        }
        self.is_lowered = is_near;
        let padding = if self.is_refusing { self.allowed / HYSTERESIS } else { 0 };
        let usage = MemoryUsage { used: used + padding, limit: self.allowed }.without(evictable);
        let is_refusing = is_near || self.allowed < limit && usage.pressure() == Pressure::Full;
        if std::mem::replace(&mut self.is_refusing, is_refusing) == is_refusing {
            return;
        }
        let ceiling = self.memory.effective_ceiling();
        if is_refusing {
            warn!(log, "memory is near the ceiling; writes that add data will be refused";
                "resident_bytes" => resident, "ceiling_bytes" => ceiling, "used_bytes" => used,
                "remedy" => "delete keys, add nodes, or give the daemon more memory (memory_ceiling, or the limit of its container)");
        } else {
            info!(log, "memory is no longer near the ceiling"; "resident_bytes" => resident, "ceiling_bytes" => ceiling);
        }
    }

    /// `None` unless the driver measures memory.
    pub(super) fn footprint(&self) -> Option<Footprint> {
        let resident = self.memory.resident();
        (resident > 0).then(|| Footprint {
            resident,
            ceiling: self.memory.effective_ceiling(),
            is_near_ceiling: self.is_refusing,
        })
    }
}
