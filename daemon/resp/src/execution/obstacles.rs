//! Tells the causes of a refusal apart. A leader's refusal names none, but this daemon's node knows them.

use haystack_wire::ids::NodeId;
use haystack_wire::message::directory::PartitionMap;

/// The beginning of Redis's reply, which client libraries match.
const OOM: &str = "OOM command not allowed when used memory > 'maxmemory'.";

/// What keeps the cluster from serving requests, as far as this daemon's node knows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Obstacles {
    /// Whether the cluster refuses clients until a restore completes.
    pub needs_restore: bool,
    /// The nodes whose disks are low on space, or full.
    pub short_of_space: Vec<NodeId>,
}

impl Obstacles {
    /// The error reply to a write for which a node has no room.
    pub(super) fn full(&self, map: Option<&PartitionMap>) -> String {
        match map.and_then(|map| self.blocking_disk(map)) {
            Some(name) => format!(
                "{OOM} The cause is not memory: {name} is out of disk space. Free up space there, or enlarge the disk"
            ),
            None => format!(
                "{OOM} A node has no memory for more data: delete keys, add nodes, or raise the limit that `haystackctl \
                 status` shows"
            ),
        }
    }

    /// The name of a node that lacks space, in a partition that has no majority with space.
    fn blocking_disk<'a>(&self, map: &'a PartitionMap) -> Option<&'a str> {
        let node = map.partitions.iter().find_map(|partition| {
            let mut short = self.short_of_space.iter().filter(|node| partition.replicas.contains(node));
            let blocks = 2 * short.clone().count() >= partition.replicas.len();
            short.next().filter(|_| blocks)
        })?;
        Some(&map.record(*node)?.info.name)
    }

    /// Why a partition was not ready for a request.
    pub(super) const fn not_ready(&self) -> &'static str {
        if self.needs_restore {
            "the cluster refuses clients until its restore completes; see `haystackctl status`"
        } else {
            "no leader of its partition answered in time; see `haystackctl status`"
        }
    }
}
