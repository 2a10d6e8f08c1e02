//! The interpreter's side of reads on demand (daemon/resp/src/execution/optimistic/demands.rs).

use serde::{Deserialize, Serialize};

use crate::buffer::{Needs, Supply, WriteBuffer};
use crate::op::Op;
use crate::protocol::Reply;

/// The data for which a script is suspended.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Demand {
    /// The ID of the script's optimistic transaction.
    pub txn: u64,
    /// The script's index among those of its transaction in the batch.
    pub script: usize,
    /// The keys and rows to read.
    pub needs: Needs,
}

/// Takes a demand to the gateway, and blocks until it has the answer.
pub type Supplier = dyn Fn(Demand) -> Supply;

/// A script's permission to make demands.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Quota {
    /// See [`Demand::txn`].
    pub txn: u64,
    /// See [`Demand::script`].
    pub script: usize,
    /// The number of demands that remain.
    pub demands: u32,
    /// Whether to demand only what cannot be guessed. Without that data, the whole pass would be void.
    pub prefers_guesses: bool,
}

fn attempt(op: &Op, buffer: &mut WriteBuffer) -> Reply {
    let mut ready = Ok(());
    op.for_each_key(|key, needs_value| {
        let required =
            if op.allows_parts() { buffer.require_parts(key) } else { buffer.require(key, needs_value) };
        if let Err(error) = required {
            ready = Err(error);
        }
    });
    ready.err().unwrap_or_else(|| op.execute(buffer))
}

/// What a command would miss of the keys that a write buffer lacks.
fn lacking(op: &Op, buffer: &WriteBuffer) -> Needs {
    let mut is_lacking = false;
    let mut empty = WriteBuffer::new(buffer.limits);
    op.for_each_key(|key, _| is_lacking |= buffer.lacks(key));
    if is_lacking {
        attempt(op, &mut empty);
        empty.misses.needs.retain(|key, _| buffer.lacks(key));
    }
    empty.misses.needs
}

impl Quota {
    /// Runs a command. Whatever it needs and does not get on demand is left in the buffer's misses.
    pub(super) fn execute(&mut self, op: &Op, buffer: &mut WriteBuffer, supplier: &Supplier) -> Reply {
        if self.demands == 0 {
            return attempt(op, buffer);
        }
        // A write cannot be undone, so its keys are read before it runs.
        if op.writes() && !self.prefers_guesses {
            self.read(buffer, &lacking(op, buffer), supplier);
        }
        buffer.run_supplied(
            |buffer| attempt(op, buffer),
            |buffer, missed| {
                (missed.has_interrupted || !self.prefers_guesses)
                    && self.read(buffer, &missed.needs, supplier)
            },
        )
    }

    /// Returns whether data was added to the buffer.
    fn read(&mut self, buffer: &mut WriteBuffer, needs: &Needs, supplier: &Supplier) -> bool {
        if self.demands == 0 || needs.is_empty() || !buffer.can_take(needs) {
            return false;
        }
        let supply = supplier(Demand { txn: self.txn, script: self.script, needs: needs.clone() });
        let is_supplied = !supply.is_empty();
        self.demands = if is_supplied { self.demands - 1 } else { 0 };
        buffer.take_supply(supply);
        is_supplied
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::rc::Rc;

    use bytes::Bytes;

    use super::*;
    use crate::script::tests::call;

    /// The number of demands that a command makes for an unread key.
    fn demands_of(command: &str, prefers_guesses: bool) -> u32 {
        let mut scope = call(0).scope;
        scope.quota = Quota { demands: 8, prefers_guesses, ..Quota::default() };
        let count = Rc::new(Cell::new(0));
        let counted = Rc::clone(&count);
        let supplier = move |_| {
            counted.set(counted.get() + 1);
            Supply::default()
        };
        let words = Vec::from_iter(command.split(' ').map(|word| Bytes::from(word.to_owned())));
        scope.call_with(&words, &supplier);
        count.get()
    }

    #[test]
    fn a_script_that_prefers_guesses_demands_only_what_would_void_the_pass() {
        let commands = ["get k", "incr k", "setrange k 500000 x"];
        assert_eq!(commands.map(|command| demands_of(command, false)), [1, 1, 1]);
        assert_eq!(commands.map(|command| demands_of(command, true)), [0, 0, 1]);
    }
}
