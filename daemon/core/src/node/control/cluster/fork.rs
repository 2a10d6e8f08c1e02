//! Bootstraps a new cluster from copied disks (a *fork*): exchanges each node's list of copied replicas (its
//! *inventory*), proposes the first map, and loads the partitions assigned to this node.
//!
//! Disk snapshots from different times are not a valid state of a consensus group: an older majority could overwrite what a
//! newer replica has decided. A fork therefore keeps the data and nothing else.
//!
//! 1. `storage fork` creates a marker. The next start puts `data` into quarantine and writes an empty identity file.
//! 2. The nodes bootstrap as usual. Each first sends its peers an inventory of its quarantined replicas.
//! 3. The first map has every split that any inventory shows. It marks each partition as lost, and names the copy with the
//!    highest history, view, ballot and log length. That copy has every entry that any other knows to be decided.
//! 4. The node with that copy runs a forced recovery from it. Ordinary repair then replicates the partition.
//! 5. The marker is deleted once the map shows all partitions loaded. Until then, each step can be repeated after a crash.
//!
//! `haystackctl recover` uses step 4 for quarantined replicas too.

use haystack_wire::frame::Class;
use haystack_wire::ids::NodeId;
use haystack_wire::level::Level;
use haystack_wire::link::LinkId;
use haystack_wire::message::PeerMessage;
use haystack_wire::message::copies::Inventory;
use haystack_wire::message::directory::{AUTO_PARTITIONS, BootstrapProposal, PartitionMap};
use haystack_wire::message::maintenance::{ClusterMode, Mandate};
use haystack_wire::message::splitting::SplitSettings;
use slog::warn;

use super::Cluster;
use crate::directory::fork;
use crate::directory::placement::bootstrap_map;
use crate::directory::seniority::Creation;
use crate::node::control::Context;

impl Cluster {
    /// Sends the list of this node's copied replicas, if any. The list precedes the introduction, so an introduction
    /// without a list means that its sender has no copies. Returns false if the link is full.
    pub(super) fn send_inventory(&self, cx: &mut Context<'_>, link: LinkId) -> bool {
        let own = self.inventories.get(&self.me()).cloned().or_else(|| self.bootstrap.undecided_inventory());
        own.is_none_or(|own| {
            cx.transport.try_send(cx.now, link, Class::Broadcast, &PeerMessage::Inventory(Box::new(own)))
        })
    }

    /// Warns if a fork lacks copies of a majority of some partition's original replicas, and so may miss acknowledged
    /// writes.
    pub(super) fn report_missing_copies(&self, map: &PartitionMap) {
        let count =
            fork::unloaded(map).filter(|partition| !fork::has_majority(partition, &self.inventories)).count();
        if count > 0 && !self.inventories.is_empty() && self.fork_waits_for().is_none() {
            warn!(self.log, "the fork lacks intact copies of a majority of some partitions' replicas, so those may lack \
                             acknowledged writes; to rule that out, fork the disks of all nodes"; "partitions" => count);
        }
    }

    pub(super) fn handle_inventory(&mut self, cx: &mut Context<'_>, from: NodeId, inventory: Inventory) {
        self.bootstrap.on_inventory(from, inventory.origin);
        self.inventories.insert(from, inventory);
        self.advance_fork(cx);
    }

    /// Sets the map that the directory starts with. A fork has none until all inventories are known.
    pub(super) fn offer_first_map(&mut self, cx: &mut Context<'_>, list: &BootstrapProposal) {
        self.inventories.retain(|node, _| list.founders.iter().any(|founder| founder.node == *node));
        let levels = list.founders.iter().map(|founder| self.profiles.supported_by(founder.node));
        let level =
            self.config.first_level.unwrap_or_else(|| levels.fold(self.config.feature_level, Level::min));
        // A fork inherits the settings of the original cluster, as it inherits the partitions.
        let splitting = match self.inventories.values().max_by_key(|inventory| inventory.epoch) {
            Some(newest) => newest.splitting,
            None => {
                SplitSettings { auto_split: self.config.partitions == AUTO_PARTITIONS, partition_size: None }
            }
        };
        let awaits_restore = Creation::of(list.cluster).is_some_and(|it| it.mandate == Mandate::Restore);
        let mode = ClusterMode { level, splitting, awaits_restore, ..ClusterMode::default() };
        let map = match self.inventories.is_empty() {
            true => Some(bootstrap_map(list)),
            false => self.fork_waits_for().is_none().then(|| fork::first_map(list, &self.inventories)),
        };
        cx.worker.set_first_map(map.map(|map| (map, mode)));
    }

    pub(super) fn advance_fork(&mut self, cx: &mut Context<'_>) {
        if self.inventories.is_empty() {
            return;
        }
        let me = self.me();
        if let Some(map) = self.map.clone() {
            self.inventories.retain(|node, _| *node == me);
            for partition in
                fork::unloaded(&map).filter(|partition| partition.replicas == [fork::placeholder(me)])
            {
                cx.worker.load_forked(cx.now, &map, partition);
            }
            if fork::unloaded(&map).next().is_none() {
                self.inventories.clear();
                cx.worker.end_fork(cx.now);
            }
        } else if let Some(list) = self.bootstrap.bootstrap_proposal().cloned() {
            self.offer_first_map(cx, &list);
        } else {
            // Keep a peer's inventory for as long as it is linked or bootstrap remembers its introduction.
            let is_known =
                |node| cx.transport.link_to(node).is_some() || self.bootstrap.standing_of(node).is_some();
            self.inventories.retain(|node, _| *node == me || is_known(*node));
        }
    }

    /// Why a bootstrapped fork cannot yet choose which copy of each partition to load.
    pub(super) fn fork_waits_for(&self) -> Option<String> {
        let (first, origin) =
            self.inventories.iter().next().map(|(node, inventory)| (*node, inventory.origin))?;
        if let Some((other, _)) = self.inventories.iter().find(|(_, inventory)| inventory.origin != origin) {
            return Some(format!(
                "fork: the disks of {} and {} are from different clusters. Start again with fresh copies of one cluster",
                self.name_of(first),
                self.name_of(*other)
            ));
        }
        let mut founders =
            self.bootstrap.bootstrap_proposal().filter(|_| self.map.is_none())?.founders.iter();
        let missing = founders.find(|founder| {
            founder.node != self.me() && self.bootstrap.standing_of(founder.node).is_none()
        })?;
        Some(format!("fork: waiting for {}, whose copy may be the newest", missing.name))
    }
}
