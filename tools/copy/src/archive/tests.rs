use std::assert_matches;

use haystack_wire::message::data::{Date, Expiry, TTL_MAX_MS};
use haystack_wire::slot::even_partitions;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::fuzz::{self, read, with_checksums};

/// A file of format 1, which every later release must read. It is also the seed of the fuzz target.
const GOLDEN: &[u8] = include_bytes!("../../../../tests/fuzz/seeds/backup/format-1");
const GOLDEN_HEADER: Header =
    Header { cluster: ClusterId([7; 16]), history: HistoryId(0x20_0001), created_ms: 1_790_000_000_000 };
/// The offsets of the golden file's blocks after the header.
const RECORDS_AT: usize = 73;
const TRAILER_AT: usize = 131;

fn record(key: &[u8], value: &[u8]) -> Record {
    Record::string(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))
}

fn golden_records() -> Vec<Record> {
    vec![record(b"greeting", b"hello"), record(b"", b"\0\xff"), record(b"key", b"")]
}

fn ranges(partitions: u32) -> Vec<SlotRange> {
    even_partitions(partitions).into_iter().map(|(first, last)| SlotRange { first, last }).collect()
}

fn write(records: &[Record], scanned: Vec<SlotRange>) -> io::Result<(Vec<u8>, Summary)> {
    let mut file = Vec::new();
    let mut writer = Writer::new(&mut file, GOLDEN_HEADER)?;
    records.iter().try_for_each(|record| writer.add(record))?;
    let summary = writer.finish(scanned)?;
    Ok((file, summary))
}

/// Changes one byte of the golden file, recomputes its checksums, and returns the error from reading it.
fn defect_with(offset: usize, byte: u8) -> String {
    let mut file = GOLDEN.to_vec();
    file[offset] = byte;
    read(&with_checksums(&file)).unwrap_err().to_string()
}

#[test]
fn the_writer_reproduces_the_golden_file_and_the_reader_recovers_its_records() {
    let (file, summary) = write(&golden_records(), ranges(2)).unwrap();
    assert_eq!(file, GOLDEN);
    assert_eq!(summary.totals, Totals { records: 3, keys: 3, bytes: 18 });
    assert_eq!(read(GOLDEN).unwrap(), (golden_records(), summary));
}

#[test]
fn internal_keys_count_in_the_trailer_but_are_not_reported() {
    let keys = [
        "a",
        "{haystack.db01.fa}a",
        "{haystack.db:functions}",
        "{haystack}.script.0",
        "{haystack.claims.a}q",
    ];
    let (file, summary) = write(&keys.map(|key| record(key.as_bytes(), b"")), ranges(1)).unwrap();
    assert_eq!((summary.totals.records, summary.totals.keys), (5, 2));
    assert_eq!(read(&file).unwrap().1, summary);
}

#[test]
fn the_golden_file_with_expiry_round_trips_and_an_out_of_range_ttl_is_rejected() {
    let golden = include_bytes!("../../../../tests/fuzz/seeds/backup/format-1-expiry");
    let with = |ttl_ms| [Record { ttl_ms: Some(ttl_ms), ..record(b"lease", b"n1") }, record(b"key", b"")];
    let (file, summary) = write(&with(1), ranges(1)).unwrap();
    assert_eq!(file, golden);
    assert_eq!(read(golden).unwrap(), (with(1).to_vec(), summary));
    for ttl_ms in [0, TTL_MAX_MS + 1] {
        let (file, _) = write(&with(ttl_ms), ranges(1)).unwrap();
        assert_matches!(read(&file), Err(Defect::Damaged(_, "a record is invalid")));
    }
}

/// A list in two parts, with a string between them, and then one collection of each other type.
fn collections() -> Vec<Record> {
    let lines = include_str!("../../../../tests/fuzz/seeds/lines/collections").lines();
    lines.map(|line| crate::lines::parse_json(line.as_bytes()).unwrap()).collect()
}

#[test]
fn the_golden_file_with_collections_round_trips() {
    let golden = include_bytes!("../../../../tests/fuzz/seeds/backup/format-1-collections");
    let (file, summary) = write(&collections(), ranges(1)).unwrap();
    assert_eq!((&file[..], summary.totals.records), (&golden[..], 6));
    assert_eq!(read(golden).unwrap(), (collections(), summary));
}

/// A whole hash, one of whose deadlines has a date, and a hash whose middle part has no deadline.
fn hashes_with_deadlines() -> Vec<Record> {
    let lines = include_str!("../../../../tests/fuzz/seeds/lines/deadlines").lines();
    let mut records = Vec::from_iter(lines.map(|line| crate::lines::parse_json(line.as_bytes()).unwrap()));
    let expiry = records[0].part.as_mut().unwrap().deadlines.values_mut().next().unwrap();
    *expiry = Expiry::of(expiry.new_ttl_ms(), Date::new(1_790_000_900_000));
    records
}

#[test]
fn the_golden_file_with_deadlines_round_trips() {
    let golden = include_bytes!("../../../../tests/fuzz/seeds/backup/format-1-deadlines");
    let (file, summary) = write(&hashes_with_deadlines(), ranges(1)).unwrap();
    assert_eq!((&file[..], summary.totals.records), (&golden[..], 2));
    assert_eq!(read(golden).unwrap(), (hashes_with_deadlines(), summary));
}

#[test]
fn deadlines_out_of_range_or_outside_a_hash_are_rejected() {
    let hash = hashes_with_deadlines().remove(0);
    let mut set = hash.clone();
    set.part.as_mut().unwrap().kind = Type::Set;
    for record in [set, hash.retimed(|_, _| TTL_MAX_MS + 1)] {
        let (file, _) = write(&[Record { ttl_ms: None, ..record }], ranges(1)).unwrap();
        assert_matches!(read(&file), Err(Defect::Damaged(_, "a record is invalid")));
    }
    assert!(defect_with(RECORDS_AT + 5, 4).contains("a record is invalid"));
}

#[test]
fn a_collection_without_its_first_or_last_part_is_detected() {
    for missing in [0, 2] {
        let mut records = collections();
        records.remove(missing);
        let defect = read(&write(&records, ranges(1)).unwrap().0).unwrap_err().to_string();
        assert!(defect.contains("part of a collection is missing"), "{defect}");
    }
}

#[test]
fn a_consistent_backup_differs_only_by_an_empty_block_of_records() {
    let mut file = Vec::new();
    let mut writer = Writer::consistent(&mut file, GOLDEN_HEADER).unwrap();
    golden_records().iter().for_each(|record| writer.add(record).unwrap());
    let summary = writer.finish(ranges(2)).unwrap();
    let with_mark_at = |at| with_checksums(&[&GOLDEN[..at], &[RECORDS], &[0; 12], &GOLDEN[at..]].concat());
    assert_eq!(file, with_mark_at(RECORDS_AT));
    assert!(summary.is_consistent);
    assert_eq!(read(&file).unwrap(), (golden_records(), summary));
    assert!(!read(GOLDEN).unwrap().1.is_consistent);
    assert!(!read(&with_mark_at(TRAILER_AT)).unwrap().1.is_consistent);
}

#[test]
fn every_truncation_is_detected() {
    assert_matches!(read(&[]), Err(Defect::Empty));
    for len in 1..GOLDEN.len() {
        let defect = read(&GOLDEN[..len]).unwrap_err();
        assert_matches!(defect, Defect::Truncated(at) if at == len as u64, "{len}: {defect}");
    }
}

#[test]
fn every_bit_flip_is_detected_and_never_taken_for_a_newer_release() {
    for bit in 0..GOLDEN.len() * 8 {
        let mut file = GOLDEN.to_vec();
        file[bit / 8] ^= 1 << (bit % 8);
        match read(&file) {
            Err(Defect::Foreign) if bit / 8 < MAGIC.len() => {}
            Err(Defect::Damaged(..) | Defect::Truncated(_)) => {}
            other => panic!("bit {bit}: {other:?}"),
        }
    }
}

#[test]
fn missing_repeated_and_trailing_blocks_are_detected() {
    let start = &GOLDEN[..RECORDS_AT];
    let records = &GOLDEN[RECORDS_AT..TRAILER_AT];
    let trailer = &GOLDEN[TRAILER_AT..];
    for file in [[start, trailer].concat(), [start, records, records, trailer].concat(), GOLDEN.repeat(2)] {
        assert_matches!(read(&file), Err(Defect::Damaged(..)));
        assert_matches!(read(&with_checksums(&file)), Err(Defect::Damaged(..)));
    }
}

#[test]
fn newer_archive_error_names_the_unknown_version_block_type_or_flags() {
    assert!(defect_with(MAGIC.len(), 2).contains("newer release (format version 2)"));
    assert!(defect_with(RECORDS_AT, 9).contains("newer release (block type 9)"));
    assert!(defect_with(RECORDS_AT + 5, 8).contains("newer release (record flags 8)"));
}

#[test]
fn writer_and_reader_reject_a_backup_that_does_not_cover_every_slot_exactly_once() {
    let all = ranges(3);
    for scanned in [vec![], all[..2].to_vec(), vec![all[0], all[2]], [&all[..], &all[1..2]].concat()] {
        assert!(write(&[], scanned).is_err());
    }
    assert!(write(&[], vec![all[2], all[0], all[1]]).is_ok());
    assert!(defect_with(TRAILER_AT + 5 + 16, 1).contains("does not cover every slot"));
}

#[test]
fn long_records_round_trip_when_appended_to_an_almost_full_block() {
    use haystack_wire::message::client::KEY_LIMIT;
    let largest = record(&vec![1; KEY_LIMIT], &vec![2; PAYLOAD_MAX]);
    let records = [record(b"", &vec![0; BLOCK_BYTES - 10]), largest.clone(), largest];
    let (file, summary) = write(&records, ranges(1024)).unwrap();
    assert!(read(&file).unwrap() == (records.to_vec(), summary));
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(0x6861_7973), ..ProptestConfig::default() })]

    #[test]
    fn records_round_trip(pairs in prop::collection::vec(any::<(Vec<u8>, Vec<u8>)>(), 0..20), partitions in 1..9_u32) {
        let records: Vec<Record> = pairs.iter().map(|(key, value)| record(key, value)).collect();
        let (file, summary) = write(&records, ranges(partitions)).unwrap();
        prop_assert_eq!(read(&file).unwrap(), (records, summary));
    }

    #[test]
    fn reading_a_corrupt_backup_never_panics(edits in prop::collection::vec((0..GOLDEN.len(), any::<u8>()), 1..4)) {
        let mut file = GOLDEN.to_vec();
        edits.into_iter().for_each(|(offset, byte)| file[offset] = byte);
        fuzz::backup(&file);
    }
}
