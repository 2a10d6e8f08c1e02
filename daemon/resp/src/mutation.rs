//! Deliberate bugs that the simulator must detect (docs/internals/testing.md#mutations).
//!
//! The core's `Mutation::GATEWAY` lists them. This crate does not depend on the core, so it refers to them by name.

use haystack_wire::layout::stream::groups::Record;
use haystack_wire::message::data::{Action, Op};
use haystack_wire::message::rows::{Index, Row, RowState, Type};

/// The enabled mutation, if any. Without the feature `mutations`, none can be enabled.
#[derive(Debug, Default)]
pub(crate) struct Mutation {
    #[cfg(feature = "mutations")]
    pub(crate) name: String,
}

impl Mutation {
    #[cfg(feature = "mutations")]
    pub(crate) fn is(&self, name: &str) -> bool {
        self.name == name
    }

    #[cfg(not(feature = "mutations"))]
    pub(crate) const fn is(&self, _name: &str) -> bool {
        false
    }

    /// Applies the mutations that omit the pending entries of consumer groups from a commit.
    pub(crate) fn omit_rows(&self, ops: &mut [Op]) {
        let omits_added = self.is("DeliveryNotPending");
        if !omits_added && !self.is("AcknowledgedEntryKept") {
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
}
