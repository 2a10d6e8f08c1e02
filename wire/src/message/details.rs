//! The part of a status that grows from release to release. New facts go here, since a reader skips those that
//! it does not know.

#[cfg(test)]
mod tests;

use core::net::SocketAddr;
use std::collections::BTreeMap;

use bytes::BufMut;

use super::admin::NAMED_NUMBER;
use super::caches::CacheUsage;
use super::directory::NODES_LIMIT;
use super::format::{ADDR_MIN, Addr, Amount, ByNode, Flag, Format, Many, Maybe, Plain, extensible};
use super::health::{Concern, Finding};
use super::inspection::{CROSS_PARTITION, KeyName, KeyRate, RedisLoad};
use super::ledger::Ledger;
use super::maintenance::Condition;
use super::membership::{RESP_CLUSTER_TAG, RESP_SENTINEL_TAG, RESP_TAG};
use super::memory::{DiskShortfall, Footprint, MemoryUsage};
use super::roles::ZONES;
use super::shared::{BackupVerdict, NAMED_SETTINGS};
use crate::codec::{Decode as _, DecodeError, Reader};
use crate::database::Database;
use crate::grant::Grant;
use crate::ids::NodeId;

/// The gossip tags of the ports in [`NodeDetails::ports`].
pub const PORT_TAGS: [&str; 3] = [RESP_TAG, RESP_CLUSTER_TAG, RESP_SENTINEL_TAG];

/// What a daemon knows in addition to its [`Status`](super::admin::Status).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Details {
    /// The nodes about which anything is known.
    pub nodes: BTreeMap<NodeId, NodeDetails>,
    /// The node to which Sentinel clients are sent.
    pub sentinel_primary: Option<NodeId>,
    /// The addresses of the nodes whose recent datagrams were encrypted with a key that the daemon lacks.
    pub other_keys: Vec<SocketAddr>,
    /// The [named settings](super::shared::Extension::settings).
    pub settings: Option<Vec<(String, u64)>>,
    /// The state of the scheduled backups.
    pub backups: Option<BackupVerdict>,
    /// The reports that this state follows from.
    pub ledger: Ledger,
    /// The cache rules and their figures, summed over the nodes that have reported. `None` without rules.
    pub caches: Option<CacheUsage>,
    /// The setting `preferred_zones`.
    pub preferred_zones: Vec<String>,
    /// Whether the daemon serves nothing until it hears from the other site.
    pub awaits_site: bool,
    /// The key prefixes with frequent Redis transactions and scripts across partitions, highest rate first.
    pub cross_partition: Vec<KeyRate>,
}

impl Details {
    /// Removes the text that was taken from stored keys.
    pub fn omit_key_names(&mut self) {
        self.cross_partition.iter_mut().for_each(|rate| rate.key = KeyName::of(b""));
    }

    /// Removes the cache rules and the sizes of databases that reach beyond a grant.
    pub fn confine_to(&mut self, grant: &Grant) {
        let Some(usage) = &mut self.caches else { return };
        let covers = |database, prefix: &[u8]| grant.check_name(database, prefix).is_ok();
        usage.rules.retain(|it| covers(it.rule.scope.database, &it.rule.scope.prefix));
        for (database, bytes) in Database::all().zip(&mut usage.databases) {
            if !covers(database, b"") {
                *bytes = 0;
            }
        }
        self.caches.take_if(|usage| usage.rules.is_empty());
    }
}

/// What a daemon knows about one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeDetails {
    /// Its disk and its replicas, if it has reported.
    pub condition: Option<Condition>,
    /// Its stored bytes and their limit, if it has reported.
    pub memory: Option<MemoryUsage>,
    /// Its measured memory.
    pub footprint: Option<Footprint>,
    /// The load on its Redis port.
    pub redis_load: Option<RedisLoad>,
    /// What it has found about itself.
    pub findings: Vec<Finding>,
    /// For how long it has been silent, if the daemon needs it but cannot reach it.
    pub silence_ms: Option<u64>,
    /// Whether it runs, but is unreachable at its advertised address.
    pub is_misaddressed: bool,
    /// The TCP ports that it announces, by their [tags](PORT_TAGS).
    pub ports: Vec<(String, u64)>,
    /// The part of its stored bytes that may be evicted.
    pub evictable_bytes: u64,
    /// Set if its disk is too small for its memory limit.
    pub disk_shortfall: Option<DiskShortfall>,
    /// The highest [age](super::ages) among its replicas that have no leader, if it is known.
    pub leaderless_age_ms: Option<u64>,
}

impl NodeDetails {
    /// Its memory without the caches, which give way to all other data.
    pub fn protected_memory(&self) -> Option<MemoryUsage> {
        self.memory.map(|usage| usage.without(self.evictable_bytes))
    }

    /// The port that the node announces under a tag.
    pub fn port(&self, tag: &str) -> Option<u64> {
        self.ports.iter().find(|(name, _)| name == tag).map(|(_, port)| *port)
    }
}

/// A list of findings. The decoder skips those whose concern a later release has added.
struct Findings;

impl Findings {
    const LIST: Many<Plain> = Many::cut(u8::MAX as usize, 2, Plain);
}

impl Format<Vec<Finding>> for Findings {
    fn len(&self, findings: &Vec<Finding>) -> usize {
        Self::LIST.len(findings)
    }
    fn put<B: BufMut>(&self, findings: &Vec<Finding>, out: &mut B) {
        Self::LIST.put(findings, out);
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<Vec<Finding>, DecodeError> {
        let mut findings = Vec::new();
        for _ in 0..reader.size(u8::MAX.into(), field)? {
            let concern = Concern::decode(&mut Reader::new(reader.take(1, field)?));
            let amount = reader.varint(field)?;
            findings.extend(concern.ok().map(|concern| Finding { concern, amount }));
        }
        Ok(findings)
    }
}

extensible!(Details {
    1 => nodes: ByNode,
    2 => sentinel_primary: Maybe(Plain),
    3 => other_keys: Many::cut(NODES_LIMIT, ADDR_MIN, Addr),
    4 => settings: Maybe(NAMED_SETTINGS),
    5 => backups: Maybe(Plain),
    6 => ledger: Plain,
    7 => caches: Maybe(Plain),
    8 => preferred_zones: ZONES,
    9 => awaits_site: Flag,
    10 => cross_partition: CROSS_PARTITION,
});
extensible!(NodeDetails {
    1 => condition: Maybe(Plain),
    2 => memory: Maybe(Plain),
    3 => footprint: Maybe(Plain),
    4 => redis_load: Maybe(Plain),
    5 => findings: Findings,
    6 => silence_ms: Maybe(Amount),
    7 => is_misaddressed: Flag,
    8 => ports: Many::cut(u8::MAX as usize, 2, NAMED_NUMBER),
    9 => evictable_bytes: Amount,
    10 => disk_shortfall: Maybe(Plain),
    11 => leaderless_age_ms: Maybe(Amount),
});
