//! Conflicts between processes that only an administrator can resolve.

use std::collections::{BTreeMap, VecDeque};

use haystack_wire::ids::{ClusterId, NodeId};

use super::names::Names;
use crate::membership::swim::Conflict;

const CONFLICTS_MAX: usize = 16;
const NAMESAKES_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Conflicts {
    /// The open conflicts with their descriptions.
    open: BTreeMap<Conflict, String>,
    /// The latest pairs of processes that have shared a name. A pair stays after one of the two falls silent, so that the
    /// other is not mistaken for its replacement.
    namesakes: VecDeque<[NodeId; 2]>,
}

impl Conflicts {
    /// Records a conflict, and returns its description if it is new.
    pub(super) fn insert(
        &mut self,
        conflict: Conflict,
        own: Option<ClusterId>,
        names: &Names,
    ) -> Option<String> {
        if let Conflict::Name { first, second, .. } = conflict
            && !self.namesakes.contains(&[first, second])
        {
            self.namesakes.truncate(NAMESAKES_MAX - 1);
            self.namesakes.push_front([first, second]);
        }
        let text = describe(&conflict, own, names);
        let is_new = self.open.insert(conflict, text.clone()).is_none();
        if self.open.len() > CONFLICTS_MAX {
            self.open.pop_first();
        }
        is_new.then_some(text)
    }

    pub(super) fn remove(&mut self, conflict: &Conflict) -> Option<String> {
        self.open.remove(conflict)
    }

    /// Removes the conflicts that are resolved because the process `ended` has exited.
    pub(super) fn forget_node(&mut self, ended: NodeId) {
        self.open.retain(|conflict, _| match conflict {
            Conflict::Name { first, second, .. } => *first != ended && *second != ended,
            Conflict::StateDirectory { old, new } => *old != ended && *new != ended,
            Conflict::Cluster { .. }
            | Conflict::Identity { .. }
            | Conflict::Gone { .. }
            | Conflict::Exhausted => true,
        });
    }

    pub(super) fn is_namesake(&self, node: NodeId) -> bool {
        self.namesakes.iter().any(|pair| pair.contains(&node))
    }

    /// The conflict to report. This node's removal comes first, since no other remedy would let it serve.
    pub(super) fn first(&self) -> Option<&str> {
        let first = self.open.iter().min_by_key(|(conflict, _)| !matches!(conflict, Conflict::Gone { .. }));
        first.map(|(_, text)| text.as_str())
    }
}

fn describe(conflict: &Conflict, own: Option<ClusterId>, names: &Names) -> String {
    match conflict {
        Conflict::Cluster { cluster, addr } => format!(
            "two clusters run under one name: this daemon belongs to cluster {}, and the daemon at {addr} to cluster \
             {}. If they are meant to be separate, correct `seeds` and `founders`. Otherwise find the one with your data, \
             then stop all daemons of the other and restart them with empty state directories",
            own.map(|own| own.short()).unwrap_or_default(),
            cluster.short()
        ),
        Conflict::Name { name, first, second } => format!(
            "two daemons are called `{name}`: {} and {}. Rename or stop one of them",
            names.describe(*first),
            names.describe(*second)
        ),
        Conflict::Identity { node, addr } => {
            format!(
                "another process at {addr} uses the identity of {}. Stop one of the two",
                names.describe(*node)
            )
        }
        Conflict::StateDirectory { old, new } => format!(
            "{} has a copy of the state directory of {}, which still runs. Restart the copy with an empty state directory",
            names.describe(*new),
            names.describe(*old)
        ),
        Conflict::Gone { by } => format!(
            "this process was removed from the cluster (reported by {}). Restart the daemon to rejoin",
            names.describe(*by)
        ),
        Conflict::Exhausted => {
            "this process has run out of incarnation numbers, which indicates forged gossip. \
                                Restart the daemon and rotate the cluster key"
                .to_owned()
        }
    }
}
