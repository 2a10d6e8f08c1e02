use std::collections::BTreeMap;

use bytes::Bytes;
use haystack_client::{GroupId, LogIndex, Usage, Wait};
use haystack_wire::ids::Slot;
use haystack_wire::slot::{SLOTS, even_partitions, slot_of};

use super::*;
use crate::collections::reader::Visit;
use crate::lines::parse;

enum Asked {
    Page(SlotRange, Option<Bytes>),
    Partitions,
}

enum Told {
    Page(Page),
    Partitions(Vec<SlotRange>),
}

impl<F: FnMut(Asked) -> Result<Told, Error>> Pages for F {
    fn page(&mut self, slots: SlotRange, after: Option<Bytes>) -> Result<Page, Error> {
        let Told::Page(page) = self(Asked::Page(slots, after))? else { panic!("not a page") };
        Ok(page)
    }

    fn expand(&mut self, page: Page, visit: Visit<'_>) -> Result<(), ReadError> {
        Ok(page.records.into_iter().try_for_each(|(record, version)| visit(record, version))?)
    }

    fn partitions(&mut self) -> Result<Vec<SlotRange>, Error> {
        let Told::Partitions(parts) = self(Asked::Partitions)? else { panic!("not partitions") };
        Ok(parts)
    }
}

/// An in-memory model of a partitioned cluster.
struct Store {
    data: BTreeMap<Bytes, Bytes>,
    parts: Vec<SlotRange>,
}

fn store(parts: u32) -> Store {
    let record = |n: u16| (Bytes::from(format!("k{n}")), Bytes::from(vec![n as u8, b'\t']));
    let slots = |(first, last)| SlotRange { first, last };
    Store {
        data: (0..600).map(record).collect(),
        parts: even_partitions(parts).into_iter().map(slots).collect(),
    }
}

impl Store {
    /// Answers a request with a page of up to three pairs.
    fn answer(&self, asked: Asked) -> Result<Told, Error> {
        let Asked::Page(slots, after) = asked else { return Ok(Told::Partitions(self.parts.clone())) };
        let SlotRange { first, last } = slots;
        if !self.parts.contains(&slots) {
            return Err(Usage::NoPartition { first, last }.into());
        }
        let rest = self.data.iter().filter(|(key, _)| {
            after.as_ref().is_none_or(|after| *key > after) && (first..=last).contains(&slot_of(key))
        });
        let version = Version { group: GroupId(1), index: LogIndex(1) };
        let all: Vec<_> =
            rest.map(|(key, value)| (Record::string(key.clone(), value.clone()), version)).collect();
        let more = all.len() > 3;
        Ok(Told::Page(Page { records: all.into_iter().take(3).collect(), more, ..Page::default() }))
    }

    /// Splits the partition that contains slot `at`.
    fn split(&mut self, at: Slot) {
        let old = self.parts.iter_mut().find(|part| part.first < at && at <= part.last).unwrap();
        let new = SlotRange { first: at, last: old.last };
        old.last = Slot(at.0 - 1);
        self.parts.push(new);
        self.parts.sort_by_key(|part| part.first);
    }
}

fn records(out: &[u8]) -> Vec<Record> {
    let mut records: Vec<Record> =
        out.split(|byte| *byte == b'\n').filter_map(|line| parse(line).unwrap()).collect();
    records.sort_by(|a, b| a.key.cmp(&b.key));
    records
}

fn all(store: &Store) -> Vec<Record> {
    store.data.iter().map(|(key, value)| Record::string(key.clone(), value.clone())).collect()
}

#[test]
fn all_pages_of_all_partitions_are_written() {
    let store = store(4);
    for json in [false, true] {
        let mut out = Vec::new();
        let mut tally = Tally::default();
        write_all(
            &store.parts,
            &mut |asked| store.answer(asked),
            Output::new(&mut out, json),
            &mut tally,
            |_| {},
        )
        .unwrap();
        assert_eq!(records(&out), all(&store));
        assert_eq!((tally.parts, tally.keys), (4, 600));
    }
}

#[test]
fn no_key_is_skipped_or_repeated_when_partitions_split_during_a_dump() {
    let mut store = store(2);
    let parts = store.parts.clone();
    let mut out = Vec::new();
    let mut tally = Tally::default();
    let mut asked = 0;
    let mut ask = |question| {
        asked += 1;
        match asked {
            // Cover four cases: a split before the first page, a split of the partition being read, a second split of
            // that partition, and a split of a half that has not been read yet.
            1 => store.split(Slot(SLOTS / 4)),
            30 => store.split(Slot(SLOTS / 8)),
            40 => {
                store.split(Slot(SLOTS / 16));
                store.split(Slot(SLOTS / 2 + 7));
            }
            60 => store.split(Slot(SLOTS / 4 + 9)),
            _ => {}
        }
        store.answer(question)
    };
    write_all(&parts, &mut ask, Output::new(&mut out, false), &mut tally, |_| {}).unwrap();
    assert_eq!(records(&out), all(&store));
    assert_eq!((tally.parts, tally.keys), (7, 600));
}

#[test]
fn a_dump_fails_if_a_new_partition_extends_beyond_the_slot_range_being_read() {
    let mut store = store(2);
    let parts = store.parts.clone();
    store.parts = vec![SlotRange { first: Slot(0), last: Slot(SLOTS - 1) }];
    let mut ask = |asked| store.answer(asked);
    let ended =
        write_all(&parts, &mut ask, Output::new(&mut Vec::new(), false), &mut Tally::default(), |_| {});
    assert!(matches!(ended, Err(Ended::Cluster(part, Error::Protocol(_))) if part == parts[0]), "{ended:?}");
}

#[test]
fn a_failed_dump_reports_the_unreadable_slots() {
    let store = store(3);
    let mut out = Vec::new();
    let mut tally = Tally::default();
    let mut ask = |asked| match asked {
        Asked::Page(slots, _) if slots == store.parts[1] => Err(Error::Timeout(Wait::Answer(GroupId(2)))),
        asked => store.answer(asked),
    };
    let ended =
        write_all(&store.parts, &mut ask, Output::new(&mut out, false), &mut tally, |_| {}).unwrap_err();
    assert!(matches!(ended, Ended::Cluster(part, Error::Timeout(_)) if part == store.parts[1]), "{ended:?}");
    assert_eq!(tally.parts, 1);
}

#[test]
fn a_closed_pipe_is_not_an_error_but_a_full_disk_is() {
    struct Broken(io::ErrorKind);
    impl Write for Broken {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            Err(self.0.into())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    let store = store(1);
    let end = |kind| {
        let mut ask = |asked| store.answer(asked);
        write_all(
            &store.parts,
            &mut ask,
            Output::new(&mut Broken(kind), false),
            &mut Tally::default(),
            |_| {},
        )
        .unwrap_err()
    };
    assert!(matches!(end(io::ErrorKind::BrokenPipe), Ended::PipeClosed));
    assert!(matches!(end(io::ErrorKind::StorageFull), Ended::Output(_)));
}

#[test]
fn an_empty_page_that_claims_more_keys_fails_the_dump() {
    let mut ask = |_| Ok(Told::Page(Page { more: true, ..Page::default() }));
    let parts = store(1).parts;
    let ended =
        write_all(&parts, &mut ask, Output::new(&mut Vec::new(), false), &mut Tally::default(), |_| {});
    assert!(matches!(ended, Err(Ended::Cluster(_, Error::Protocol(_)))), "{ended:?}");
}
