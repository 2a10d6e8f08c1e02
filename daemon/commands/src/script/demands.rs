//! The interpreter's side of reads on demand (daemon/resp/src/execution/job/demands.rs).

use serde::{Deserialize, Serialize};

use crate::op::Op;
use crate::protocol::Reply;
use crate::view::{Needs, Supply, View};

/// The data for which a script is suspended.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Demand {
    /// The ID of the script's job.
    pub job: u64,
    /// The script's index among those of its job in the batch.
    pub script: usize,
    /// The keys and rows to read.
    pub needs: Needs,
}

/// Takes a demand to the gateway, and blocks until it has the answer.
pub type Supplier = dyn Fn(Demand) -> Supply;

/// A script's permission to make demands.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Quota {
    /// See [`Demand::job`].
    pub job: u64,
    /// See [`Demand::script`].
    pub script: usize,
    /// The number of demands that remain.
    pub demands: u32,
}

fn attempt(op: &Op, view: &mut View) -> Reply {
    let mut ready = Ok(());
    op.for_each_key(|key, needs_value| {
        let required =
            if op.allows_parts() { view.require_parts(key) } else { view.require(key, needs_value) };
        if let Err(error) = required {
            ready = Err(error);
        }
    });
    ready.err().unwrap_or_else(|| op.execute(view))
}

/// What a command would miss of the keys that a view lacks.
fn lacking(op: &Op, view: &View) -> Needs {
    let mut is_lacking = false;
    let mut empty = View::new(view.limits);
    op.for_each_key(|key, _| is_lacking |= view.lacks(key));
    if is_lacking {
        attempt(op, &mut empty);
        empty.misses.needs.retain(|key, _| view.lacks(key));
    }
    empty.misses.needs
}

impl Quota {
    /// Runs a command. Whatever it needs and does not get on demand is left in the view's misses.
    pub(super) fn execute(&mut self, op: &Op, view: &mut View, supplier: &Supplier) -> Reply {
        if self.demands == 0 {
            return attempt(op, view);
        }
        // A write cannot be undone, so its keys are read before it runs.
        if op.writes() {
            self.read(view, &lacking(op, view), supplier);
        }
        view.run_supplied(|view| attempt(op, view), |view, needs| self.read(view, needs, supplier))
    }

    /// Returns whether data was added to the view.
    fn read(&mut self, view: &mut View, needs: &Needs, supplier: &Supplier) -> bool {
        if self.demands == 0 || needs.is_empty() || !view.can_take(needs) {
            return false;
        }
        let supply = supplier(Demand { job: self.job, script: self.script, needs: needs.clone() });
        let is_supplied = !supply.is_empty();
        self.demands = if is_supplied { self.demands - 1 } else { 0 };
        view.take_supply(supply);
        is_supplied
    }
}
