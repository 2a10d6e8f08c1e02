//! The behaviour of administrators.

use haystack_kit::{Dice, Ppm};

use super::{MILLIS, SECONDS};

/// The administrators' workload.
#[derive(Clone, Debug, Default)]
pub(crate) struct Habits {
    /// The number of administrators.
    pub(crate) administrators: usize,
    /// Mean nanoseconds between two requests of one administrator.
    pub(crate) think: u64,
    /// Weights of the [`AdminAction`]s.
    pub(crate) actions: [u32; AdminAction::ALL.len()],
    /// The share of requests that are dry runs.
    pub(crate) dry: Ppm,
    /// Whether a script sends the requests and reads the replies, instead of the random workload.
    pub(crate) is_scripted: bool,
    /// Mean nanoseconds between two changes of the read lease by one administrator, or `None` if the lease is fixed.
    pub(crate) lease_think: Option<u64>,
    /// Whether changing the read lease and the feature level are the administrators' only tasks.
    pub(crate) is_mode_only: bool,
    /// Whether the administrators give up on orders early, and take many of them back at once.
    pub(crate) is_hasty: bool,
}

impl Habits {
    /// Whether any administrator sends requests that change the cluster's members or partitions.
    pub(crate) const fn gives_orders(&self) -> bool {
        self.administrators > 0 && !self.is_mode_only
    }

    /// In a quarter of the seeds, makes the administrators change the read lease, and adds one if there is none. Uses a
    /// separate random stream.
    pub(super) fn add_lease_changes(&mut self, seed: u64) {
        let mut dice = Dice::new(seed, "lease changes");
        if dice.chance(250_000) {
            self.change_leases(&mut dice);
        }
    }

    /// Adds an administrator that gives no orders, unless there is one.
    pub(super) fn require_one(&mut self) {
        if self.administrators == 0 {
            *self = Self { administrators: 1, is_mode_only: true, ..Self::default() };
        }
    }

    pub(super) fn change_leases(&mut self, dice: &mut Dice) {
        self.require_one();
        self.lease_think = Some(dice.magnitude(200 * MILLIS, 5 * SECONDS));
    }

    /// Leaves one hasty administrator, with frequent orders that can be taken back. A second one would blur which order is last.
    pub(super) fn hasten(&mut self, dice: &mut Dice) {
        self.administrators = 1;
        self.is_mode_only = false;
        self.is_hasty = true;
        self.think = dice.range(80, 200) * MILLIS;
        self.lease_think = self.lease_think.map(|_| self.think);
        for (action, weight) in [
            (AdminAction::Drain, 20),
            (AdminAction::Keep, 10),
            (AdminAction::Degree, 10),
            (AdminAction::Retire, 20),
        ] {
            self.actions[action as usize] = weight;
        }
    }
}

/// The kinds of action that an administrator takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AdminAction {
    Drain,
    Keep,
    Remove,
    Replace,
    Rebalance,
    Degree,
    Split,
    Lead,
    Abort,
    Set,
    /// Stops a node that is fully drained.
    Retire,
}

impl AdminAction {
    pub(crate) const ALL: [Self; 11] = [
        Self::Drain,
        Self::Keep,
        Self::Remove,
        Self::Replace,
        Self::Rebalance,
        Self::Degree,
        Self::Split,
        Self::Lead,
        Self::Abort,
        Self::Set,
        Self::Retire,
    ];
}
