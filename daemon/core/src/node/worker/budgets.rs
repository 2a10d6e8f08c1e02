//! Gives each replica its limits: those that suit its size, lowered to
//! the node's allowances.
//!
//! A *tail* is the applied entries that a replica keeps, so that a lagging peer can catch up without a snapshot. A
//! partition's *share* is its fraction of all slots or of the node's bytes, whichever is larger.
//!
//! | Log that is kept | At least | Grows to | But at most |
//! |---|---|---|---|
//! | While the group takes writes | 128 KiB | Its share of 8 MiB | 1/64 of the partition |
//! | For a lagging peer that has responded within 10 s | 16 MiB | Its share of 256 MiB, or of an eighth of `memory_limit` if that is less | The partition's size |
//! | During a copy (the *transfer budget*) | 256 MiB | Half of the partition | 512 MiB, and an eighth of `memory_limit` |

use haystack_wire::Instant;
use haystack_wire::message::view::ViewMessage;
use haystack_wire::slot::SLOTS;

use super::Worker;
use super::allowances::{Allowances, Holding};
use crate::broadcast::Tails;
use crate::config::Config;
use crate::group::{Group, Out};
use crate::mutation::mutate;
use crate::storage::Journal;

/// A partition's size divided by this number bounds the tail that it keeps while no peer lags.
const SIZE_PER_TAIL: u64 = 64;

impl Worker {
    /// Measures the node, and adapts all limits to its memory and the replicas' sizes.
    pub(super) fn assign_budgets(&mut self) {
        let held = self.update_shares();
        let holdings: Vec<Holding> = self.groups().map(holding).collect();
        let allowances = Allowances::new(self.shares.allowance(), held, self.waiting_bytes(), &holdings);
        self.allowances = allowances;
        let total = self.groups.values().map(Group::unpacked_bytes).sum();
        let value_limit = self.config.value_limit;
        // One short write can move a long value into an overlay, which must not end a copy or stop the writes.
        let overlay_margin = allowances.readers.min(value_limit as u64);
        let retention = self.config.retention(self.groups.len()).min(allowances.tail);
        let sync_time = self.journal().map(Journal::sync_time).unwrap_or_default();
        for (group, holding) in self.groups.values_mut().zip(holdings) {
            let slots = group.slots().map_or(0, |slots| u64::from(slots.last.0 - slots.first.0) + 1);
            let most = tails(&self.config, slots, group.unpacked_bytes(), total);
            let is_stalled = !holding.is_copying && group.broadcast().serves_copy();
            let transfer = if holding.is_copying {
                allowances.transfer(holding.transfer(), group.broadcast().tails().transfer)
            } else if is_stalled {
                allowances.transfers.min(allowances.tail)
            } else {
                allowances.transfers
            };
            let has_checkpoint = group.store().is_some_and(|store| store.overlays().checkpoint_bytes() > 0);
            let overlay = if is_stalled && !has_checkpoint {
                transfer
            } else {
                transfer.max(allowances.checkpoint) + overlay_margin
            };
            let tail = if holding.is_copying { transfer } else { allowances.tail };
            let tails = Tails {
                busy: most.busy.min(tail),
                lagging: most.lagging.min(tail),
                transfer: most.transfer.min(transfer),
            };
            group.broadcast_mut().set_disk(sync_time, retention);
            group.set_budgets(tails, overlay.min(most.transfer), value_limit);
            if holding.tail > if is_stalled { transfer } else { tail } {
                group.broadcast_mut().cut_tail();
            }
        }
        if let Some(journal) = &mut self.journal {
            journal.set_overlay_target(allowances.checkpoint);
        }
        self.throttle_congested();
    }

    /// Runs the replicas' periodic work for lagging peers, and reports on the snapshots that are being saved here.
    pub(super) fn review_lags(&mut self, now: Instant) {
        self.shares.handle_tick(now);
        self.assign_budgets();
        self.groups.values_mut().for_each(|group| group.handle_tick(now, &mut self.outputs));
        let Some(journal) = self.journal.as_mut() else {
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

fn holding(group: &Group) -> Holding {
    let unapplied = group.broadcast().unapplied_bytes();
    Holding {
        unapplied,
        tail: group.broadcast().log_bytes() - unapplied,
        overlay: group.store().map_or(0, |store| store.overlays().snapshot_bytes()),
        is_copying: group.is_copying(),
    }
}

/// The longest tails of a partition that has `slots` slots and `bytes` of the node's `total` bytes.
fn tails(config: &Config, slots: u64, bytes: u64, total: u64) -> Tails {
    let least = Tails::unscaled(&config.limits);
    mutate!(config, TailUnscaled => return least);
    // One hash tag can put most of a node's data into a partition with few slots, so the larger share counts.
    let share = |whole: u64| {
        let by_bytes = u128::from(whole) * u128::from(bytes) / u128::from(total.max(1));
        (whole * slots / u64::from(SLOTS)).max(by_bytes as u64)
    };
    let factor = share(config.limits.tail_scale);
    Tails {
        busy: (least.busy * factor).min(bytes / SIZE_PER_TAIL).max(least.busy),
        lagging: (least.lagging * factor).min(share(config.retention(1))).min(bytes).max(least.lagging),
        transfer: (bytes / 2).min(config.memory_limit / 8).clamp(least.transfer, 2 * least.transfer),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tails_grow_with_the_share_of_slots_or_of_bytes() {
        let config = Config::new("n1", ([127, 0, 0, 1], 7400).into(), Vec::new());
        let of = |slots, bytes, total| tails(&config, slots, bytes, total);
        let longest = Tails { busy: 8 << 20, lagging: 256 << 20, transfer: 512 << 20 };
        assert_eq!(of(16_384, 2 << 30, 2 << 30), longest);
        assert_eq!(of(1, 2 << 30, 2 << 30), longest);
        assert_eq!(of(256, 32 << 20, 2 << 30), Tails::unscaled(&config.limits));
        assert_eq!(of(16_384, 1 << 20, 1 << 20), Tails::unscaled(&config.limits));
        assert!(config.limits.stage > longest.transfer + config.limits.inflight);
    }
}
