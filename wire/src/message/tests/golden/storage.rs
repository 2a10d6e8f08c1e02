//! Golden samples of the records that a durable node stores. A change here makes existing state directories
//! unreadable.

use super::maintenance::{MARK, RESTORING};
use super::plan::{START, start};
use super::*;
use crate::storage::*;

fn manifests() -> Vec<(Manifest, &'static str)> {
    let manifest = |revoked| Manifest {
        node: A,
        inode: NONCE,
        lineage: CHAIN,
        revoked,
        boots: vec![MARK],
        segment_bytes: 16 << 20,
        extents: vec![Extent { file: 3, offset: 4096, salt: SNAPSHOT.chain, first_batch: 100 }],
    };
    let reasons = [
        (None, "00"),
        (Some(Revocation::Removed), "01 01"),
        (Some(Revocation::RolledBack), "01 02"),
        (Some(Revocation::Copied), "01 03"),
    ];
    let sample = |(revoked, bytes)| {
        (
            manifest(revoked),
            format!("aa*16 0102030405060708 c4*8 {bytes} 01 43e8 09 81000000 01 03 5000 c1*8 4064"),
        )
    };
    borrowed(reasons.map(sample).to_vec())
}

fn records() -> Vec<(Record, &'static str)> {
    let (stream, base, group, view) = (7, 8, GROUP, start(Some(SLOTS)));
    let begin = |origin, bytes| {
        let record = Record::Begin { stream, base, origin, view: view.clone(), snapshot: SNAPSHOT };
        (record, format!("01 07 08 {bytes} {START} 43e8 d1*16 c1*8"))
    };
    let voted = Some(Tombstone { history: HistoryId(1), view: VIEW });
    let facts =
        PeerFacts { epoch: Epoch(7), mode: RESTORING, witnesses: vec![Witness { node: A, mark: MARK }] };
    borrowed(vec![
        begin(Origin::Empty, "01"),
        begin(Origin::Checkpoint { file: 8 }, "02 08"),
        begin(Origin::Split { parent: 6 }, "03 06"),
        (Record::Commit { group, stream, base }, "02 05 07 08".to_owned()),
        (
            Record::Append {
                stream,
                first: LogIndex(100),
                chain: CHAIN,
                decided: LogIndex(9),
                entries: entries(),
            },
            "03 07 4064 c4*8 09 02 19 'hay' 4052 '0123456789'".to_owned(),
        ),
        (
            Record::Ballots { stream, promised: BALLOT, accepted_round: OLD },
            "04 07 412c 07 aa*16 01 00 bb*16".to_owned(),
        ),
        (Record::View { stream, view: view.clone() }, format!("05 07 {START}")),
        (Record::Drop { group, overruled: true }, "06 05 01".to_owned()),
        (Record::Exported { stream }, "07 07".to_owned()),
        (Record::Retired(Retired { group, voted: None, next: None }), "08 05 00 00".to_owned()),
        (
            Record::Retired(Retired { group, voted, next: Some(view.clone()) }),
            format!("08 05 01 01 02 01 {START}"),
        ),
        (Record::Map(Box::new(map())), format!("09 {MAP}")),
        (Record::Peers(facts), "0a 07 02 01 0102030405060708 03 bb*16 01 aa*16 43e8 09".to_owned()),
        (Record::Abandoned, "0b".to_owned()),
    ])
}

fn frames() -> Vec<(CheckpointFrame, &'static str)> {
    let piece = |part, more| CheckpointFrame::Piece { part, more, bytes: text("hay") };
    borrowed(vec![
        (
            CheckpointFrame::Header { view: start(Some(SLOTS)), snapshot: SNAPSHOT },
            format!("01 {START} 43e8 d1*16 c1*8"),
        ),
        (piece(Part::Contents, false), "02 01 00 03 'hay'".to_owned()),
        (
            piece(Part::Records { from: text("k"), until: None }, true),
            "02 03 01 'k' 00 01 03 'hay'".to_owned(),
        ),
    ])
}

pub(super) fn all_bytes() -> impl Iterator<Item = Vec<u8>> {
    let manifests = manifests().into_iter().map(|(_, bytes)| bytes);
    let records = records().into_iter().map(|(_, bytes)| bytes);
    manifests.chain(records).chain(frames().into_iter().map(|(_, bytes)| bytes)).map(unhex)
}

#[test]
fn manifests_match_golden_bytes() {
    check(&manifests());
    has_all_kinds(&manifests()[1..], 33, 3);
}

#[test]
fn log_records_match_golden_bytes() {
    check(&records());
    has_all_kinds(&records(), 0, 11);
    has_all_kinds(&records()[..3], 3, 3);
}

#[test]
fn checkpoint_frames_match_golden_bytes() {
    check(&frames());
    has_all_kinds(&frames(), 0, 2);
}
