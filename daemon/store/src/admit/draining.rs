//! How far consumers may grow a full store (daemon/store/src/admit/balance.rs).
//!
//! A delivery to a consumer group takes memory until it is acknowledged, which may never happen. The more entries are
//! unacknowledged, the earlier deliveries therefore stop, so that a stuck consumer leaves room for all others.

use bytes::Bytes;
use haystack_wire::codec::decode_whole;
use haystack_wire::layout::stream::groups::{ids_beside, source_of};
use haystack_wire::message::data::{Action, Call, Op};
use haystack_wire::message::rows::{Index, Type};

use super::Admitter;
use crate::tables::Table;

/// The allowances in eighths of the overdraft: for commits that record nothing in a group, then for groups and for
/// consumers with few pending entries, and for all other deliveries.
const PLAIN: u64 = 4;
const TIMELY_GROUP: u64 = 3;
const TIMELY_CONSUMER: u64 = 2;
const OVERDUE: u64 = 1;
/// A group or consumer is timely while it has no more pending entries than this.
const TIMELY_ENTRIES_MAX: u64 = 1000;

impl Admitter<'_> {
    /// The bytes of the `overdraft` by which a call of a draining transaction may grow the store.
    pub fn draining_allowance(&self, call: &Bytes, overdraft: u64) -> u64 {
        let is_stream =
            |key: &[u8]| self.keys.collections().get(key).is_some_and(|it| it.head.kind == Type::Stream);
        let eighths = match decode_whole(call, "call") {
            // A participant does not see the edit.
            Ok(Call::Prepare { keys, .. }) if keys.iter().any(|wanted| is_stream(&wanted.key)) => OVERDUE,
            Ok(Call::Execute { transaction, .. } | Call::ExecuteFor { transaction, .. }) => {
                transaction.ops().filter_map(|op| self.eighths_for_groups(op)).min().unwrap_or(PLAIN)
            }
            _ => PLAIN,
        };
        overdraft / 8 * eighths
    }

    /// `None` unless the operation sets rows of the consumer groups of a local stream.
    fn eighths_for_groups(&self, Op { key, action }: &Op) -> Option<u64> {
        let Action::Edit(edit) = action else { return None };
        let stream = self.keys.collections().get(key).filter(|_| edit.kind == Type::Stream)?;
        let mut set =
            edit.rows.iter().filter(|row| row.index == Index::Names && row.value.is_some()).peekable();
        set.peek()?;
        // Each pending entry has one row among those of its consumer, which is derived from one among those of its group.
        let mut delivered = set.filter_map(|row| Some((&row.subkey, source_of(&row.subkey)?)));
        let Some((of_consumer, of_group)) = delivered.next() else { return Some(TIMELY_CONSUMER) };
        let added = 1 + delivered.count() as u64;
        let is_timely = |subkey: &[u8]| {
            let ids = ids_beside(subkey);
            let rank =
                |subkey| self.keys.rows.table(Table::Rows).rank(&stream.id.row_key(Index::Names, subkey));
            rank(&ids.end) - rank(&ids.start) + added <= TIMELY_ENTRIES_MAX
        };
        Some(if is_timely(&of_group) {
            TIMELY_GROUP
        } else if is_timely(of_consumer) {
            TIMELY_CONSUMER
        } else {
            OVERDUE
        })
    }
}
