//! Proptest strategies for the records that a durable node stores.

use super::maintenance::{mode, sync_mark};
use super::plan::start;
use super::*;
use crate::storage::*;

pub(in super::super) fn manifest() -> BoxedStrategy<Manifest> {
    let revoked = option::of(select(vec![Revocation::Removed, Revocation::RolledBack, Revocation::Copied]));
    let extent = (counter(), counter(), any::<u64>(), counter())
        .prop_map(|(file, offset, salt, first_batch)| Extent { file, offset, salt, first_batch });
    (node(), any::<[u64; 2]>(), revoked, vec(sync_mark(), 0..=BOOTS_MAX), counter(), vec(extent, 0..5))
        .prop_map(|(node, [inode, lineage], revoked, boots, segment_bytes, extents)| Manifest {
            node,
            inode,
            lineage,
            revoked,
            boots,
            segment_bytes,
            extents,
        })
        .boxed()
}

pub(in super::super) fn record() -> BoxedStrategy<Record> {
    let origin = prop_oneof![
        Just(Origin::Empty),
        counter().prop_map(|file| Origin::Checkpoint { file }),
        counter().prop_map(|parent| Origin::Split { parent }),
    ];
    let tombstone = (history(), view()).prop_map(|(history, view)| Tombstone { history, view });
    let witness = (node(), sync_mark()).prop_map(|(node, mark)| Witness { node, mark });
    prop_oneof![
        (counter(), counter(), origin, start(), snapshot()).prop_map(
            |(stream, base, origin, view, snapshot)| Record::Begin { stream, base, origin, view, snapshot }
        ),
        (group(), counter(), counter()).prop_map(|(group, stream, base)| Record::Commit {
            group,
            stream,
            base
        }),
        (counter(), index(), any::<u64>(), index(), entries()).prop_map(
            |(stream, first, chain, decided, entries)| Record::Append {
                stream,
                first,
                chain,
                decided,
                entries
            }
        ),
        (counter(), ballot(), ballot()).prop_map(|(stream, promised, accepted_round)| Record::Ballots {
            stream,
            promised,
            accepted_round
        }),
        (counter(), start()).prop_map(|(stream, view)| Record::View { stream, view }),
        (group(), any::<bool>()).prop_map(|(group, overruled)| Record::Drop { group, overruled }),
        counter().prop_map(|stream| Record::Exported { stream }),
        (group(), option::of(tombstone), option::of(start()))
            .prop_map(|(group, voted, next)| Record::Retired(Retired { group, voted, next })),
        map().prop_map(|map| Record::Map(Box::new(map))),
        (epoch(), mode(), vec(witness, 0..5)).prop_map(|(epoch, mode, witnesses)| Record::Peers(PeerFacts {
            epoch,
            mode,
            witnesses
        })),
        Just(Record::Abandoned),
    ]
    .boxed()
}

pub(in super::super) fn checkpoint_frame() -> BoxedStrategy<CheckpointFrame> {
    prop_oneof![
        (start(), snapshot()).prop_map(|(view, snapshot)| CheckpointFrame::Header { view, snapshot }),
        (part(), any::<bool>(), bytes(9000)).prop_map(|(part, more, bytes)| CheckpointFrame::Piece {
            part,
            more,
            bytes
        }),
    ]
    .boxed()
}
