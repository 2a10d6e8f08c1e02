//! The target of what `haystackctl load` reads. It takes any bytes, and panics only if a rule is broken. `crate` is
//! `haystackctl` here: its tests, or what of it the library of the fuzz targets includes.

use haystack_client::{GroupId, LogIndex, Version};

use crate::lines::{Found, Lines, Record, parse, write, write_json};

/// Bytes that are read at a time: few, so that lines come in pieces.
const PIECE: usize = 7;

/// A file to be loaded: every line is a record, blank or told to be wrong, and `dump` writes a record so that it is
/// loaded as it was.
pub fn lines(data: &[u8]) {
    let mut lines = Lines::new(data, PIECE);
    let mut line = Vec::new();
    while lines.next(&mut line).expect("memory can be read") != Found::End {
        match parse(&line) {
            Ok(None) => {}
            Ok(Some(record)) => dumped(&record),
            Err(bad) => assert!(!bad.to_string().is_empty()),
        }
    }
    assert_eq!(lines.read, data.len() as u64, "a part was not read");
}

fn dumped(record: &Record) {
    let mut text = Vec::new();
    write(record, &mut text);
    let version = Version { group: GroupId(1), index: LogIndex(2) };
    write_json(record, version, &mut text);
    let mut lines = Lines::new(&text[..], PIECE);
    let mut line = Vec::new();
    for _ in 0..2 {
        assert_eq!(lines.next(&mut line).expect("memory can be read"), Found::Line);
        assert_eq!(parse(&line).as_ref(), Ok(&Some(record.clone())));
    }
    assert_eq!(lines.next(&mut line).expect("memory can be read"), Found::End);
}
