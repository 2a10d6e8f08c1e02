//! Reads the replicas in quarantined data directories.

use haystack_wire::ids::{Ballot, ClusterId, GroupId, NodeId, ViewId};
use haystack_wire::message::admin::SlotRange;
use haystack_wire::message::copies::ReplicaPosition;
use haystack_wire::sorted::SortedMap;
use haystack_wire::storage::PeerFacts;

use super::disk::{Disk, Error, if_intact};
use super::layout::{self, DATA, QUARANTINE};
use super::replay::inspect_slots;
use crate::config::Config;
use crate::group::{Image, Machine};
use crate::store::Store;

/// A replica of a partition with all its entries applied, since any of them may have been acknowledged.
#[derive(Debug)]
pub(crate) struct Quarantined {
    pub(crate) position: ReplicaPosition,
    pub(crate) store: Store,
}

/// The newest quarantined replica of each of the cluster's partitions, or of those that overlap `slots`. Also
/// returns the newest facts that were stored with the replicas.
pub(super) fn read(
    disk: &mut dyn Disk,
    cluster: ClusterId,
    slots: Option<&[SlotRange]>,
    config: &Config,
) -> Result<(Vec<Quarantined>, PeerFacts), Error> {
    let mut facts = PeerFacts::default();
    let mut newest: SortedMap<GroupId, Quarantined> = SortedMap::new();
    let names = disk.list("").map_err(Error::io("list", ""))?;
    for dir in names.iter().filter(|name| name.starts_with(QUARANTINE) && name.ends_with(DATA)) {
        let Some(contents) = if_intact(inspect_slots(disk, dir, slots, config))? else { continue };
        // Damage may have destroyed the stored map. The directory's name then identifies the cluster.
        let has_lineage = dir.starts_with(&layout::quarantine(layout::lineage(Some(cluster), None)));
        if !contents.metadata.map.map_or(has_lineage, |map| map.cluster == cluster) {
            continue;
        }
        if contents.metadata.peers.epoch >= facts.epoch {
            facts = contents.metadata.peers;
        }
        let owner = contents.manifest.node;
        let is_intact = contents.damage.is_none();
        for replica in
            contents.replicas.into_iter().filter_map(|image| Quarantined::new(image, owner, is_intact))
        {
            let rank = replica.position.rank();
            if newest.get(&replica.position.group).is_none_or(|other| other.position.rank() < rank) {
                newest.insert(replica.position.group, replica);
            }
        }
    }
    Ok((newest.into_values().collect(), facts))
}

impl Quarantined {
    fn new(mut image: Image, owner: NodeId, is_intact: bool) -> Option<Self> {
        image.apply_all();
        let Image { view: start, log, machine: Machine::Data(store), .. } = image else { return None };
        let vote = log.vote();
        // Without a manifest, the ID of the node that wrote the files is unknown, so assume that it was a voter.
        let is_voter = (start.replicas.contains(&owner) || !owner.is_durable()) && vote.len >= start.start;
        // A learner may lack entries of earlier views, so any voter outranks it.
        let (view, accepted) =
            if is_voter { (start.view, vote.accepted_round) } else { (ViewId(0), Ballot::default()) };
        let position = ReplicaPosition {
            group: start.group,
            slots: store.slots(),
            history: start.history,
            view,
            accepted,
            len: vote.len,
            voters: if is_voter && is_intact { start.replicas.len() as u32 } else { 0 },
        };
        // Ignore an empty replica unless it is an undamaged voter: otherwise the partition may have had data.
        (position.voters > 0 || !store.is_empty()).then_some(Self { position, store })
    }
}
