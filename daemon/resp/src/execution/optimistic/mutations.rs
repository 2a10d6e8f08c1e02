//! The wrong code of the optimistic transactions' mutations (docs/internals/testing.md#mutations).

use haystack_client_core::data::Request;
use haystack_wire::layout::stream::groups::Record;
use haystack_wire::message::data::{Action, Condition, Op, Test, Transaction, UNCOMMITTED};
use haystack_wire::message::rows::{Index, Row, RowState, Type};

use super::{Context, Txn};

/// Omits either the added or the removed pending entries of consumer groups from a commit.
pub(super) fn omit_pending(mut ops: Vec<Op>, omits_added: bool) -> Vec<Op> {
    let is_omitted = |RowState { index, subkey, value }: &RowState| {
        let record = Record::from_row(&Row { subkey: subkey.clone(), value: Default::default() });
        *index == Index::Names
            && value.is_some() == omits_added
            && matches!(record, None | Some(Record::Pending(_)))
    };
    for op in &mut ops {
        if let Action::Edit(edit) = &mut op.action
            && edit.kind == Type::Stream
        {
            edit.rows.retain(|row| !is_omitted(row));
        }
    }
    ops
}

impl Txn {
    pub(super) fn omit_under_latch(&self, conditions: Vec<Condition>) -> Vec<Condition> {
        if self.latch.is_held() { Vec::new() } else { conditions }
    }

    pub(super) fn omit_stamps(&self, conditions: Vec<Condition>) -> Vec<Condition> {
        conditions.into_iter().filter(|it| self.inputs.seen.contains_key(&it.key)).collect()
    }

    pub(super) fn omit_discovered(&self, conditions: Vec<Condition>) -> Vec<Condition> {
        conditions.into_iter().filter(|it| !self.inputs.discovered.contains(&it.key)).collect()
    }

    pub(super) fn omit_pipelined(mut conditions: Vec<Condition>) -> Vec<Condition> {
        conditions.retain(|it| !matches!(it.test, Test::Version(at) if at.group == UNCOMMITTED.group));
        conditions
    }

    pub(super) fn post_separately(&self, cx: &mut Context<'_>, transaction: &mut Transaction) {
        if let Some(Op { key, action }) = transaction.then.pop() {
            let request = Request::from(Transaction::single(key, action));
            let _ = cx.backend.client.submit(cx.now, request, self.deadline.attempt);
        }
    }
}
