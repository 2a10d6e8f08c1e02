//! Forced recovery: after the permanent loss of a majority, one replica continues alone in a new history.
//!
//! Only an administrator starts a forced recovery. The replica treats its whole log as decided, although the log may
//! lack acknowledged writes or contain unacknowledged ones. The new history's log indexes therefore start far above the
//! old history's. Clients of the old history are refused, and its surviving replicas retire when they learn of the new
//! history.

use haystack_wire::ids::{HistoryId, LogIndex, NodeId};
use haystack_wire::message::directory::PartitionMap;
use haystack_wire::message::view::ViewStart;
use haystack_wire::rng::Rng;

use crate::directory::history;

/// The first view of a new history, with `me` as the only voter. `old` is the newest known view.
pub fn alone_after(old: ViewStart, me: NodeId, rng: &mut Rng) -> ViewStart {
    alone_in(history::next(old.history, rng), old, me, rng)
}

/// Like [`alone_after`], in a given history.
pub fn alone_in(history: HistoryId, old: ViewStart, me: NodeId, rng: &mut Rng) -> ViewStart {
    ViewStart {
        history,
        view: history::next_view(old.view, rng),
        replicas: vec![me],
        start: LogIndex(history::first_of(history)),
        chain: rng.u64(),
        ..old
    }
}

/// The initial map of a recovered directory. Its epoch exceeds that of any lost map.
pub fn recovered_map(mut map: PartitionMap, start: &ViewStart) -> PartitionMap {
    map.history = start.history;
    map.epoch.0 = map.epoch.0.max(history::first_of(start.history));
    map.directory.view = start.view;
    map.directory.replicas.clone_from(&start.replicas);
    map
}
