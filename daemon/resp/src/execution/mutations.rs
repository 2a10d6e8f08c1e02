//! The wrong code of the gateway's mutations (docs/internals/testing.md#mutations).

use haystack_instrument::mutated;
use haystack_wire::layout::stream::groups::Record;
use haystack_wire::message::data::{Action, Op};
use haystack_wire::message::rows::{Index, Row, RowState, Type};

use super::backend::Backend;

/// Applies the mutations that omit the pending entries of consumer groups from a commit.
pub(super) fn omit_rows(backend: &Backend, ops: &mut [Op]) {
    let omits_added = mutated!(backend, DeliveryNotPending);
    if !omits_added && !mutated!(backend, AcknowledgedEntryKept) {
        return;
    }
    let is_omitted = |RowState { index, subkey, value }: &RowState| {
        let record = Record::from_row(&Row { subkey: subkey.clone(), value: Default::default() });
        *index == Index::Names
            && value.is_some() == omits_added
            && matches!(record, None | Some(Record::Pending(_)))
    };
    for op in ops {
        if let Action::Edit(edit) = &mut op.action
            && edit.kind == Type::Stream
        {
            edit.rows.retain(|row| !is_omitted(row));
        }
    }
}
