//! Checks that all replicas agree on each view's start, stop-sign and successor.

use std::collections::BTreeMap;

use haystack_core::group::Group;
use haystack_wire::ids::{LogIndex, NodeId, ViewId};
use haystack_wire::message::view::{StopSign, ViewStart};

use super::{Check, ensure};

/// All views of a group that any replica has reported.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    views: BTreeMap<ViewId, ViewStart>,
    /// The time at which each stop-sign first appeared in a log, keyed by its view, its index and the next view's
    /// voters.
    pub(crate) endings: BTreeMap<(ViewId, LogIndex, Vec<NodeId>), u64>,
}

impl Tally {
    /// Records a view's start, or compares it with the recorded one.
    pub(crate) fn began(&mut self, who: &str, start: &ViewStart) -> Check {
        let known = self.views.entry(start.view).or_insert_with(|| start.clone());
        ensure!(known == start, Configuration, "{who} reports the view start {start:?}, expected {known:?}");
        Ok(())
    }

    /// The newest view.
    pub(crate) fn newest(&self) -> Option<&ViewStart> {
        self.views.last_key_value().map(|(_, start)| start)
    }

    pub(crate) fn view(&self, view: ViewId) -> Option<&ViewStart> {
        self.views.get(&view)
    }

    /// The number of views that have started.
    pub(crate) fn count(&self) -> u64 {
        self.views.len() as u64
    }

    /// Records a stop-sign seen in a replica's log. Returns whether it is new.
    pub(crate) fn ends(&mut self, now: u64, view: ViewId, stop: LogIndex, sign: StopSign) -> bool {
        let count = self.endings.len();
        self.endings.entry((view, stop, sign.replicas)).or_insert(now);
        self.endings.len() > count
    }

    /// Checks that a replica decides nothing after a stop-sign, and does not lead before it has all of the previous
    /// view's entries.
    pub(crate) fn check(&self, who: &str, group: &Group) -> Check {
        let broadcast = group.broadcast();
        if let Some(stop) = broadcast.stop_index() {
            ensure!(
                broadcast.decided() <= stop + 1,
                Log,
                "{who} has decided {} entries in a view that ends at {stop}",
                broadcast.decided()
            );
        }
        ensure!(
            !group.leads() || broadcast.len() >= broadcast.view_start(),
            Log,
            "{who} leads view {} without the previous view's decided entries",
            group.view()
        );
        Ok(())
    }
}
