//! The encodings of directory messages and the partition map.

use bytes::BufMut;

use super::{
    AUTO_PARTITIONS, BootstrapProposal, DirectoryMessage, FOUNDERS_LIMIT, GROUPS_LIMIT, GroupView, ListId,
    MapDelta, NAME_LIMIT, NODES_LIMIT, NodeInfo, NodeRecord, NodeState, Partition, PartitionMap,
    ProposalStatus, REPLICAS_LIMIT, SUCCEEDS_LIMIT, Settings, SlotRange, Standing,
};
use crate::codec::{DecodeError, Reader};
use crate::message::format::{
    ADDR_MIN, Addr, Amount, Fixed, Flag, Format, Many, Maybe, Plain, Text, record, tagged, wrapped,
};

/// Minimum encoded size of a [`NodeInfo`]: an id, a name, an address, a zone, a host.
pub(super) const INFO_MIN: usize = 16 + 1 + ADDR_MIN + 1 + 1;

const fn infos(limit: usize) -> Many<Plain> {
    Many::of(limit, INFO_MIN, Plain)
}

const fn ids(limit: usize) -> Many<Plain> {
    Many::of(limit, 16, Plain)
}

tagged!(DirectoryMessage {
    1 => Introduce {
        info: Plain,
        standing: Plain,
        cluster: Maybe(Plain),
        founders_hash: Fixed,
        partitions: Partitions { allows_auto: true },
        degree: Degree,
        succeeds: ids(SUCCEEDS_LIMIT),
    },
    2 => Propose(list: Plain),
    3 => Grant { list: Plain },
    4 => Refuse { list: Plain },
    5 => Founded(list: Plain),
    6 => Query { list: Plain, subject: Plain, proposer: Plain },
    7 => Status { list: Plain, subject: Plain, status: Plain, founded: Maybe(Plain) },
    8 => MapPull { held: Plain },
    9 => Map(map: Plain),
    10 => MapDelta(delta: Plain),
});

tagged!(ProposalStatus {
    1 => Founded,
    2 => Granted,
    3 => Counting,
    4 => Dead,
    5 => Unknown,
});

tagged!(Standing {
    1 => Founding,
    2 => Member,
    3 => Standby,
});

tagged!(NodeState {
    1 => Joining,
    2 => Up,
    3 => Suspect,
    4 => Down,
    5 => Draining,
    6 => Gone,
});

wrapped!(ListId: Fixed);
record!(NodeInfo {
    node: Plain,
    name: Text(NAME_LIMIT),
    addr: Addr,
    zone: Text(NAME_LIMIT),
    host: Text(NAME_LIMIT),
});
record!(NodeRecord { info: Plain, state: Plain });
record!(GroupView { view: Plain, replicas: ids(REPLICAS_LIMIT) });
record!(BootstrapProposal {
    proposer: Plain,
    cluster: Plain,
    partitions: Partitions { allows_auto: false },
    degree: Degree,
    founders: infos(FOUNDERS_LIMIT),
});
record!(SlotRange { first: Plain, last: Plain });
record!(Settings {
    min_replicas_for_writes: Amount,
    repair_after_ms: Maybe(Amount),
    max_concurrent_repairs: Amount,
    snapshot_rate: Amount,
    pause_repairs: Flag,
});

record!(Partition {
    group: Plain,
    history: Plain,
    view: Plain,
    first: Plain,
    last: Plain,
    replicas: ids(REPLICAS_LIMIT)
});

/// A number of partitions: two bytes, 1 to [`GROUPS_LIMIT`].
struct Partitions {
    /// Whether [`AUTO_PARTITIONS`] is valid too.
    allows_auto: bool,
}

impl Format<u32> for Partitions {
    fn len(&self, _: &u32) -> usize {
        2
    }
    fn put<B: BufMut>(&self, value: &u32, out: &mut B) {
        let is_auto = self.allows_auto && *value == AUTO_PARTITIONS;
        assert!(is_auto || (1..=GROUPS_LIMIT as u32).contains(value), "{value} partitions");
        out.put_u16(*value as u16);
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<u32, DecodeError> {
        match u32::from(reader.u16(field)?) {
            0 => Err(DecodeError::Invalid(field)),
            AUTO_PARTITIONS if self.allows_auto => Ok(AUTO_PARTITIONS),
            count if count > GROUPS_LIMIT as u32 => Err(DecodeError::TooLong(field)),
            count => Ok(count),
        }
    }
}

/// A replication degree: one byte, 1 to [`REPLICAS_LIMIT`].
struct Degree;

impl Format<u32> for Degree {
    fn len(&self, _: &u32) -> usize {
        1
    }
    fn put<B: BufMut>(&self, value: &u32, out: &mut B) {
        assert!((1..=REPLICAS_LIMIT as u32).contains(value), "{value} replicas");
        out.put_u8(*value as u8);
    }
    fn get(&self, reader: &mut Reader<'_>, field: &'static str) -> Result<u32, DecodeError> {
        match u32::from(reader.u8(field)?) {
            0 => Err(DecodeError::Invalid(field)),
            degree if degree > REPLICAS_LIMIT as u32 => Err(DecodeError::TooLong(field)),
            degree => Ok(degree),
        }
    }
}

/// Minimum encoded size of a [`Partition`].
const PARTITION_MIN: usize = 1 + 1 + 1 + 2 + 2 + 1;
const PARTITIONS: Many<Plain> = Many::of(GROUPS_LIMIT, PARTITION_MIN, Plain);
const RECORDS: Many<Plain> = Many::of(NODES_LIMIT, INFO_MIN + 1, Plain);

record!(MapDelta {
    epoch: Plain,
    degree: Degree,
    settings: Plain,
    directory: Plain,
    nodes: RECORDS,
    removed: ids(NODES_LIMIT),
    partitions: PARTITIONS,
    checksum: Fixed,
});

// Decoding validates the map, so callers need not.
record!(PartitionMap {
    cluster: Plain,
    history: Plain,
    epoch: Plain,
    degree: Degree,
    settings: Plain,
    directory: Plain,
    nodes: RECORDS,
    partitions: PARTITIONS,
} where validate);
