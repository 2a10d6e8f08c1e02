//! The kinds and rates of faults and reconfigurations that a seed selects.

use std::time::Duration;

use haystack_core::broadcast::Limits;
use haystack_kit::{Dice, Faults, Ppm};

pub(super) const MS: u64 = 1_000_000;
/// The maximum number of live hosts.
pub(super) const HOSTS_MAX: usize = 9;

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    CutOneWay,
    CutBothWays,
    Partition,
    Isolate,
    Heal,
    Pause,
    Crash,
    CrashLeader,
    CrashLearner,
    Lead,
}

impl Fault {
    pub(super) const ALL: [Self; 10] = [
        Self::CutOneWay,
        Self::CutBothWays,
        Self::Partition,
        Self::Isolate,
        Self::Heal,
        Self::Pause,
        Self::Crash,
        Self::CrashLeader,
        Self::CrashLearner,
        Self::Lead,
    ];
}

/// The parameters of one run. Times are in nanoseconds.
#[derive(Clone, Debug)]
pub(super) struct Plan {
    /// The initial number of hosts.
    pub(super) hosts: usize,
    /// Replicas of the first view.
    pub(super) replicas: usize,
    pub(super) clients: usize,
    /// The duration of the fault phase.
    pub(super) fault_phase: u64,
    pub(super) limits: Limits,
    pub(super) loss: Ppm,
    pub(super) repeat: Ppm,
    /// The share of messages that arrive, or are duplicated, seconds late.
    pub(super) late: Ppm,
    /// The probability that a fault hits a replica right after it appends a stop-sign or ends a view.
    pub(super) critical: Ppm,
    /// Whether messages between two hosts are delivered in order.
    pub(super) fifo: bool,
    pub(super) delay: (u64, u64),
    /// Mean time between two faults.
    pub(super) faults: u64,
    /// Weights of the faults, in the order of [`Fault::ALL`].
    pub(super) weights: Vec<u32>,
    /// Mean time between two proposals of a coordinator.
    pub(super) proposal_interval: u64,
    pub(super) coordinators: usize,
    /// The probability that a coordinator abandons an incomplete proposal.
    pub(super) abandon: Ppm,
    /// The probability that a proposal names arbitrary hosts, instead of changing one or two replicas.
    pub(super) arbitrary: Ppm,
    /// The probability that a host receives the map in each round of distribution.
    pub(super) maps: Ppm,
    pub(super) writers: u32,
    /// The duration of read leases.
    pub(super) lease: Duration,
    /// Mean time between two operations of a client.
    pub(super) think_time: u64,
    pub(super) value: usize,
}

/// Draws limits so small that a few entries trigger chunking, flow control, gap handling, compaction and snapshots.
fn tiny(dice: &mut Dice) -> Limits {
    let entries = |count: u64| count * 130;
    Limits {
        chunk: entries(dice.range(1, 4)),
        window: entries(8),
        gap: entries(6),
        inflight: entries(24),
        tail_min: entries(dice.range(0, 4)),
        tail_lagging: entries(10),
        tail_transfer: entries(20),
        stage: entries(200),
        timeout: Duration::from_secs(2),
        ..Limits::default()
    }
}

impl Plan {
    /// The network's behaviour until it heals.
    pub(super) fn network(&self) -> Faults {
        let [loss, duplication, late] = [self.loss, self.repeat, self.late].map(|ppm| f64::from(ppm) / 1e6);
        let [delay, max] = [self.delay.0, self.delay.1].map(Duration::from_nanos);
        let jitter = max - delay;
        let reorder_window = 8 * max;
        Faults { delay, jitter, fifo: self.fifo, loss, duplication, reorder_window, late, ..Faults::NONE }
    }

    pub(super) fn draw(seed: u64) -> Self {
        let mut dice = Dice::new(seed, "views");
        let hosts = dice.range(4, 7) as usize;
        let some = |dice: &mut Dice, most: u64| if dice.coin() { dice.below(most) as Ppm } else { 0 };
        let slow = dice.range(1, 40) * MS;
        let weights = Fault::ALL.map(|_| if dice.coin() { dice.range(1, 9) as u32 } else { 0 });
        Self {
            hosts,
            replicas: dice.pick(&[1, 2, 3, 3, 3, 4]).unwrap_or(3),
            clients: dice.range(1, 3) as usize,
            fault_phase: dice.range(3_000, 20_000) * MS,
            limits: if dice.below(5) == 0 { Limits::default() } else { tiny(&mut dice) },
            loss: some(&mut dice, 150_000),
            repeat: some(&mut dice, 150_000),
            late: some(&mut dice, 30_000),
            critical: some(&mut dice, 700_000),
            fifo: dice.coin(),
            delay: (MS / 10, MS / 5 + dice.below(slow)),
            faults: dice.magnitude(50, 3_000) * MS,
            weights: weights.to_vec(),
            proposal_interval: dice.magnitude(200, 4_000) * MS,
            coordinators: if dice.below(4) == 0 { 2 } else { 1 },
            abandon: some(&mut dice, 300_000),
            arbitrary: some(&mut dice, 600_000),
            maps: dice.pick(&[0, 200_000, 900_000]).unwrap_or(0),
            writers: if dice.below(4) == 0 { dice.range(2, 3) as u32 } else { 1 },
            lease: crate::scenario::lease(seed, &|_| true),
            think_time: dice.magnitude(2, 200) * MS,
            value: dice.pick(&[10, 40, 400]).unwrap_or(40),
        }
    }
}
