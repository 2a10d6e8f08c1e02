//! The wrong code of the executor's mutations (docs/internals/testing.md#mutations).

use crate::execution::unit::{Kind, Unit};

pub(super) fn without_watches(unit: Unit) -> Unit {
    if unit.watches().is_empty() { unit } else { Unit { kind: Kind::Atomic(Vec::new()), ..unit } }
}

pub(super) fn without_transactions(unit: Unit) -> Unit {
    if unit.is_pipeline() { Unit { kind: Kind::Pipeline(Box::default()), ..unit } } else { unit }
}
