//! Recognizes the calls that a replica of an earlier release could not decode. It would halt at such an entry.

use bytes::Bytes;
use haystack_wire::codec::decode_whole;
use haystack_wire::level::{Feature, Level};
use haystack_wire::message::data::{Action, Call, Change};
use haystack_wire::message::large::{LargeCall, Step, Target};
use haystack_wire::message::latch::Envelope;
use haystack_wire::message::patch::Patch;
use haystack_wire::message::rows::{Base, Edit, Index};

/// Whether a call needs a feature that `level` lacks.
#[inline]
pub(crate) fn exceeds_level(request: &Bytes, level: Level) -> bool {
    level != Level::LATEST && Check(level).request(request)
}

/// Each method tells whether its part of a call exceeds the level.
#[derive(Clone, Copy)]
struct Check(Level);

impl Check {
    #[cold]
    fn request(self, request: &Bytes) -> bool {
        let envelope = Envelope::open(request);
        let call = envelope.as_ref().map_or(request, |envelope| &envelope.call);
        if let Some(LargeCall::Stage { parts, .. }) = LargeCall::of(call) {
            return parts.iter().flat_map(|part| &part.pieces).any(|piece| self.step(&piece.step));
        }
        match decode_whole(call, "call") {
            Ok(Call::Execute { transaction, .. } | Call::ExecuteFor { transaction, .. }) => {
                transaction.ops().any(|op| self.action(&op.action))
            }
            Ok(Call::Finish { updates, .. }) => updates.iter().any(|update| self.change(&update.change)),
            _ => false,
        }
    }

    fn action(self, action: &Action) -> bool {
        match action {
            Action::Edit(edit) => self.edit(edit),
            Action::Patch(patch) => self.patch(patch),
            _ => false,
        }
    }

    fn change(self, change: &Change) -> bool {
        match change {
            Change::Edit(edit) => self.edit(edit),
            Change::Patch(patch) => self.patch(patch),
            _ => false,
        }
    }

    fn step(self, step: &Step) -> bool {
        match step {
            Step::Change(change) => self.change(change),
            Step::Fragment { target: Target::Row { index, .. }, .. } => self.index(*index),
            _ => false,
        }
    }

    fn edit(self, edit: &Edit) -> bool {
        matches!(edit.base, Base::Adopted(_)) && !self.0.has(Feature::Adoption)
            || edit.rows.iter().any(|row| self.index(row.index))
    }

    fn patch(self, patch: &Patch) -> bool {
        patch.source.is_some() && !self.0.has(Feature::Adoption)
    }

    fn index(self, index: Index) -> bool {
        index == Index::Deadlines && !self.0.has(Feature::FieldExpiry)
    }
}

#[cfg(test)]
mod tests {
    use haystack_wire::codec::encode_whole;
    use haystack_wire::ids::{GroupId, LogIndex, SessionId};
    use haystack_wire::message::data::{Expiry, Transaction};
    use haystack_wire::message::rows::{RowState, Type};

    use super::*;

    #[test]
    fn deadlines_and_adoptions_exceed_the_level_of_the_previous_release() {
        let key = Bytes::from_static(b"key");
        for (base, index, is_new) in [
            (Base::Own, Index::Names, false),
            (Base::Own, Index::Deadlines, true),
            (Base::Adopted(key.clone()), Index::Names, true),
        ] {
            let rows = vec![RowState { index, subkey: Bytes::new(), value: None }];
            let edit = Edit { kind: Type::Hash, base, metadata: Bytes::new(), expiry: Expiry::Keep, rows };
            let call = encode_whole(&Call::Execute {
                session: SessionId { group: GroupId(1), index: LogIndex(1) },
                seq: 1,
                ack_below: 1,
                transaction: Transaction::single(key.clone(), Action::Edit(Box::new(edit))),
                remote: Vec::new(),
            });
            assert_eq!(
                [Level::OLDEST, Level::LATEST].map(|level| exceeds_level(&call, level)),
                [is_new, false]
            );
        }
    }
}
