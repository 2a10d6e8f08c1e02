//! The bodies of the `backup` and `lines` targets of `tests/fuzz`. They panic if a property is violated.

use haystack_client::{GroupId, LogIndex, SlotRange, Version};
use haystack_wire::ids::Slot;
use haystack_wire::slot::SLOTS;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::archive::{Defect, Item, Reader, Summary, Writer};
use crate::lines::{Found, Lines, Naming, Record, parse, write, write_json};

/// The read size in bytes; small, so that lines span several reads.
const PIECE: usize = 7;

/// Parses the input as a backup, both unchanged and with corrected checksums, which a fuzzer cannot guess. Checks that
/// any accepted backup has the same contents after being written and read again.
pub fn backup(data: &[u8]) {
    for file in [data.to_vec(), with_checksums(data)] {
        let Ok((records, summary)) = read(&file) else { continue };
        assert_eq!(summary.file_bytes, file.len() as u64, "a part was not read");
        let mut copy = Vec::new();
        let begin = if summary.is_consistent { Writer::consistent } else { Writer::new };
        let mut writer = begin(&mut copy, summary.header).expect("memory can be written");
        for record in &records {
            writer.add(record).expect("memory can be written");
        }
        let all = SlotRange { first: Slot(0), last: Slot(SLOTS - 1) };
        let written = writer.finish(vec![all]).expect("all slots are covered");
        assert_eq!((written.header, written.totals), (summary.header, summary.totals));
        assert_eq!(read(&copy).expect("the copy is valid"), (records, written));
    }
}

/// All records of a backup.
pub(crate) fn read(file: &[u8]) -> Result<(Vec<Record>, Summary), Defect> {
    let mut reader = Reader::new(file)?;
    let mut all = Vec::new();
    loop {
        match reader.next()? {
            Item::Records(records) => all.extend(records),
            Item::End(summary) => return Ok((all, summary)),
        }
    }
}

/// Recomputes the checksums of the preamble and of every whole block, as the format's documentation describes them.
pub(crate) fn with_checksums(data: &[u8]) -> Vec<u8> {
    let mut file = data.to_vec();
    let mut start = 0;
    let mut end = 20;
    let mut checksum = 0;
    while end + 8 <= file.len() {
        checksum = xxh3_64_with_seed(&file[start..end], checksum);
        file[end..end + 8].copy_from_slice(&checksum.to_le_bytes());
        start = end + 8;
        let Some(&[_, a, b, c, d]) = file.get(start..start + 5) else { break };
        end = start + 5 + u32::from_le_bytes([a, b, c, d]) as usize;
    }
    file
}

/// Parses input for `load`. Each line is a record, blank or an error, and each record survives a dump and a load.
pub fn lines(data: &[u8]) {
    let mut lines = Lines::new(data, PIECE);
    let mut line = Vec::new();
    while lines.next(&mut line).expect("memory can be read") != Found::End {
        match parse(&line) {
            Ok(None) => {}
            Ok(Some(record)) => assert_round_trip(&record),
            Err(bad) => assert!(!bad.to_string().is_empty()),
        }
    }
    assert_eq!(lines.read, data.len() as u64, "a part was not read");
}

fn assert_round_trip(record: &Record) {
    let mut text = Vec::new();
    write(record, &mut text);
    let version = Version { group: GroupId(1), index: LogIndex(2) };
    write_json(record, Naming::Databases, version, &mut text);
    let mut lines = Lines::new(&text[..], PIECE);
    let mut line = Vec::new();
    for _ in 0..2 {
        assert_eq!(lines.next(&mut line).expect("memory can be read"), Found::Line);
        assert_eq!(parse(&line).as_ref(), Ok(&Some(record.clone())));
    }
    assert_eq!(lines.next(&mut line).expect("memory can be read"), Found::End);
}
