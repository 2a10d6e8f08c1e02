//! Settings that stand in for an operator's commands on a state directory, and can stay in a configuration
//! (daemon/core/src/directory/bootstrap/undecided.rs).

use std::collections::BTreeSet;
use std::net::SocketAddr;

use haystack_wire::ids::{ClusterId, NodeId};
use haystack_wire::message::directory::{NodeState, PartitionMap};
use haystack_wire::storage::Manifest;

use super::disk::{Disk, Error, if_intact};
use super::layout::has_data;
use super::layout::{self, DATA, FORKED};
use super::open::{exists, read_identity};
use super::operator::{self, Claim, create_marker, pending_fork};
use super::replay::inspect_slots;
use super::{manifest, stamp, token};
use crate::config::Config;
use crate::directory::fork::unloaded;
use crate::directory::identity_file::{ForkDecision, MEMBERS_LIMIT, Original};

/// What a start does with a copied state directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Once {
    /// The data is forked once for each such label.
    pub fork: Option<String>,
    /// The directory is claimed as moved if its token is among these.
    pub moved: Vec<String>,
    /// Whether a directory that peers have shown to be outdated is claimed as a copy.
    pub rejoin_if_outdated: bool,
}

impl Once {
    /// Claims a copied directory if [`Self::moved`] names it, and returns its token. Call this before [`Self::prepare`].
    ///
    /// # Errors
    /// If the directory cannot be read or written.
    pub fn claim_moved(&self, disk: &mut dyn Disk, config: &Config) -> Result<Option<String>, Error> {
        if self.moved.is_empty() || is_original(disk)? {
            return Ok(None);
        }
        let Some(manifest) = intact_manifest(disk)? else { return Ok(None) };
        let token = token::of(disk, &manifest, config)?.filter(|token| self.moved.contains(token));
        if token.is_some() {
            operator::adopt(disk, manifest)?;
        }
        Ok(token)
    }

    /// Applies the other settings before [`open`](super::open()). Returns the directory's cluster if it is to be forked unless
    /// it is running. In that case, run a [`Node::undecided`](crate::node::Node::undecided) and call [`Self::decide`] first.
    ///
    /// Each label is recorded after the step that it stands for, and every step can be repeated after a crash.
    ///
    /// # Errors
    /// If the directory cannot be read or written.
    pub fn prepare(&self, disk: &mut dyn Disk, config: &Config) -> Result<Option<Original>, Error> {
        let pending = pending_fork(disk)?;
        if self.rejoin_if_outdated
            && pending.is_none()
            && intact_manifest(disk)?.is_some_and(|manifest| manifest.inode == manifest::INODE_OUTDATED)
        {
            operator::claim(disk, Claim::Copy)?;
        }
        let label = unrecorded(disk, self.fork.as_deref())?;
        if label.is_none() && pending.is_none() {
            return Ok(None);
        }
        let origin = match (cluster_of(disk, config)?, pending) {
            (own, None) => own,
            // `storage fork` was run. If it was repeated on the result of a fork, the node may be a healthy member.
            (Some(own), Some(origin)) if own == origin => {
                (exists(disk, FORKED)? && is_original(disk)?).then_some(own)
            }
            // An earlier fork must finish first, since only its marker leads to the data that is not loaded yet.
            (Some(own), Some(_)) if label.is_some() && has_loaded_fork(disk, config)? => {
                operator::cancel_fork(disk)?;
                Some(own)
            }
            (_, Some(_)) => None,
        };
        let Some(cluster) = origin else {
            return label.map_or(Ok(()), |marker| create_marker(disk, &marker)).map(|()| None);
        };
        let map = stored_map(disk, config)?;
        let node = intact_manifest(disk)?.map(|manifest| manifest.node);
        Ok(Some(Original {
            cluster,
            holders: (pending != origin).then(|| map.as_ref().map_or(0, count_holders)),
            members: map.zip(node).map(|(map, node)| members_to_ask(&map, node, config)).unwrap_or_default(),
        }))
    }

    /// Records the decision that [`Self::prepare`] has asked for.
    ///
    /// # Errors
    /// If the directory cannot be written.
    pub fn decide(&self, disk: &mut dyn Disk, decision: ForkDecision) -> Result<(), Error> {
        match decision {
            ForkDecision::Fork(origin) => operator::fork(disk, origin)?,
            ForkDecision::Stay => operator::cancel_fork(disk)?,
        }
        unrecorded(disk, self.fork.as_deref())?.map_or(Ok(()), |marker| create_marker(disk, &marker))
    }
}

/// The number of durable nodes with replicas. It counts names, since a node that has rejoined is listed under two IDs.
fn count_holders(map: &PartitionMap) -> usize {
    let groups = map.partitions.iter().map(|partition| &partition.replicas).chain([&map.directory.replicas]);
    let records = groups.flatten().filter(|node| node.is_durable()).filter_map(|node| map.record(*node));
    let records = records.filter(|record| record.state != NodeState::Gone);
    records.map(|record| &record.info.name).collect::<BTreeSet<_>>().len()
}

/// The other members' addresses. There are none if the node has moved or its configuration names a new address: it may
/// then be part of a drill, which must not contact the original.
fn members_to_ask(map: &PartitionMap, node: NodeId, config: &Config) -> Vec<SocketAddr> {
    let records =
        map.nodes.iter().filter(|record| record.state != NodeState::Gone && record.info.is_located());
    let members: BTreeSet<SocketAddr> = records.map(|record| record.info.addr).collect();
    let is_in_place = map.record(node).is_some_and(|own| own.info.addr == config.advertise)
        && config.founders.len() == config.founder_names.len()
        && config.unresolved_seeds.is_empty()
        && config.founders.iter().chain(&config.seeds).all(|addr| members.contains(addr));
    members.into_iter().filter(|addr| is_in_place && *addr != config.advertise).take(MEMBERS_LIMIT).collect()
}

/// The name of a label's marker file, if the directory has none yet.
fn unrecorded(disk: &mut dyn Disk, label: Option<&str>) -> Result<Option<String>, Error> {
    let Some(marker) = label.map(layout::label_marker) else { return Ok(None) };
    Ok((!exists(disk, &marker)?).then_some(marker))
}

/// The manifest, unless it is damaged. Opening the directory deals with the damage.
fn intact_manifest(disk: &mut dyn Disk) -> Result<Option<Manifest>, Error> {
    if_intact(manifest::read(disk, DATA))
}

/// Whether the node itself wrote the data directory, as far as the file system and its peers have shown.
fn is_original(disk: &mut dyn Disk) -> Result<bool, Error> {
    let Some(manifest) = intact_manifest(disk)? else { return Ok(false) };
    Ok(stamp::check(disk)? == stamp::Provenance::Original
        && manifest.inode == disk.inode(DATA).map_err(Error::reading(DATA))?)
}

/// The directory's cluster, from the identity file or else from the stored map.
fn cluster_of(disk: &mut dyn Disk, config: &Config) -> Result<Option<ClusterId>, Error> {
    if let Some(identity) = if_intact(read_identity(disk))? {
        return Ok(identity.grant.cluster());
    }
    Ok(stored_map(disk, config)?.map(|map| map.cluster))
}

fn has_loaded_fork(disk: &mut dyn Disk, config: &Config) -> Result<bool, Error> {
    Ok(stored_map(disk, config)?.is_some_and(|map| unloaded(&map).next().is_none()))
}

fn stored_map(disk: &mut dyn Disk, config: &Config) -> Result<Option<PartitionMap>, Error> {
    if !has_data(disk)? {
        return Ok(None);
    }
    Ok(if_intact(inspect_slots(disk, DATA, Some(&[]), config))?.and_then(|contents| contents.metadata.map))
}
