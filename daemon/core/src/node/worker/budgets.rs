//! Divides the node's memory for log tails among its replicas (docs/internals/large-partitions.md#log-tails).

use haystack_wire::Instant;
use haystack_wire::message::maintenance::LEVEL_PROGRESS;
use haystack_wire::message::view::ViewMessage;
use haystack_wire::slot::SLOTS;

use super::Worker;
use crate::broadcast::Tails;
use crate::config::Config;
use crate::group::{Group, Out};
use crate::mutation::mutated;

/// A partition's size divided by this number bounds the tail that it keeps while no peer lags.
const SIZE_PER_TAIL: u64 = 64;

impl Worker {
    /// Adapts every replica's budgets to its current size and the feature level.
    pub(super) fn assign_budgets(&mut self) {
        self.update_shares();
        let total = self.groups.values().map(Group::stored_bytes).sum();
        let value_limit = self.config.value_limit_at(self.mode.level);
        for group in self.groups.values_mut() {
            let slots = group.slots().map_or(0, |slots| u64::from(slots.last.0 - slots.first.0) + 1);
            let tails = tails(&self.config, self.mode.level, slots, group.stored_bytes(), total);
            group.set_budgets(tails, value_limit, self.mode.level >= LEVEL_PROGRESS);
        }
    }

    /// Runs the replicas' periodic work for lagging peers, and reports on the snapshots that are being saved here.
    pub(super) fn review_lags(&mut self, now: Instant) {
        self.assign_budgets();
        self.groups.values_mut().for_each(|group| group.handle_tick(now, &mut self.outputs));
        let Some(journal) = self.journal.as_mut().filter(|_| self.mode.level >= LEVEL_PROGRESS) else {
            return;
        };
        for (group, bytes) in journal.poll_saving() {
            if let Some(log) =
                self.groups.get(&group).map(Group::broadcast).filter(|log| log.promised().n > 0)
            {
                let message = ViewMessage::Saving { group, bytes };
                self.outputs.push_back(Out::View { to: vec![log.promised().node], message });
            }
        }
    }
}

/// The tails of a partition that has `slots` slots and `bytes` of the node's `total` bytes.
fn tails(config: &Config, level: u32, slots: u64, bytes: u64, total: u64) -> Tails {
    let least = Tails::unscaled(&config.limits);
    if mutated!(config, TailUnscaled) {
        return least;
    }
    // One hash tag can put most of a node's data into a partition with few slots, so the larger share counts.
    let share = |whole: u64| {
        let by_bytes = u128::from(whole) * u128::from(bytes) / u128::from(total.max(1));
        (whole * slots / u64::from(SLOTS)).max(by_bytes as u64)
    };
    let factor = share(config.limits.tail_scale);
    // Earlier releases cannot stage a Sync of much more than `tail_transfer`.
    let transfer_max = least.transfer * if level >= LEVEL_PROGRESS { 2 } else { 1 };
    Tails {
        busy: (least.busy * factor).min(bytes / SIZE_PER_TAIL).max(least.busy),
        lagging: (least.lagging * factor).min(share(config.retention(1))).min(bytes).max(least.lagging),
        transfer: (bytes / 2).min(config.memory_limit / 8).clamp(least.transfer, transfer_max),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tails_grow_with_the_share_of_slots_or_of_bytes() {
        let config = Config::new("n1", ([127, 0, 0, 1], 7400).into(), Vec::new());
        let of = |slots, bytes, total| tails(&config, LEVEL_PROGRESS, slots, bytes, total);
        let longest = Tails { busy: 8 << 20, lagging: 256 << 20, transfer: 512 << 20 };
        assert_eq!(of(16_384, 2 << 30, 2 << 30), longest);
        assert_eq!(of(1, 2 << 30, 2 << 30), longest);
        assert_eq!(of(256, 32 << 20, 2 << 30), Tails::unscaled(&config.limits));
        assert_eq!(of(16_384, 1 << 20, 1 << 20), Tails::unscaled(&config.limits));
        assert_eq!(tails(&config, LEVEL_PROGRESS - 1, 1, 2 << 30, 2 << 30).transfer, 256 << 20);
        assert!(config.limits.stage > longest.transfer + config.limits.inflight);
    }
}
