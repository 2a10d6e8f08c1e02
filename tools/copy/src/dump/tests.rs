use std::assert_matches;

use bytes::Bytes;
use haystack_client::core::data::Answer;
use haystack_client::core::data::cursor::Range;
use haystack_client::{GroupId, NodeId, Usage, Versioned, Wait};
use haystack_fake::cluster::Cluster;
use haystack_wire::message::client::Outcome;
use haystack_wire::message::data::UNCOMMITTED;
use haystack_wire::slot::slot_of;

use super::*;
use crate::collections::reader::Visit;
use crate::lines::parse;

/// Pages have about three keys. A group without a leader does not answer.
impl Pages for Cluster {
    fn list(&mut self, range: &Range<After>) -> Result<Answer, Error> {
        let SlotRange { first, last } = range.partition();
        let epoch = self.map().epoch;
        let id = self.map().group_of(first).unwrap();
        let group = self.group(id.0);
        group.leader.ok_or(Error::Timeout(Wait::Answer(id)))?;
        match group.query(epoch, range.query(Bytes::new(), 16, true)) {
            Ok(Outcome::Response(response)) => Ok(Answer::Response(*response)),
            _ => Err(Usage::NoPartition { first, last }.into()),
        }
    }

    fn newest_map(&mut self) -> Result<PartitionMap, Error> {
        Ok(self.map().clone())
    }

    fn expand(&mut self, page: Page, visit: Visit<'_>) -> Result<(), ReadError> {
        Ok(page.records.into_iter().try_for_each(|(record, version)| visit(record, version))?)
    }
}

fn all() -> Vec<Record> {
    (100..700).map(|n: u16| Record::string(format!("k{n}").into(), vec![n as u8, b'\t'].into())).collect()
}

/// A cluster with [`all`] records, and its map.
fn cluster(partitions: u32) -> (Cluster, PartitionMap) {
    let mut cluster = Cluster::new(1, partitions, &[(NodeId([1; 16]), ([192, 0, 2, 1], 7400).into())]);
    let map = cluster.map().clone();
    for Record { key, value, .. } in all() {
        let group = map.group_of(slot_of(&key)).unwrap();
        cluster.group(group.0).data.insert(key, Versioned { value, version: UNCOMMITTED });
    }
    (cluster, map)
}

fn dump_to(
    out: impl Write,
    json: bool,
    (mut cluster, map): (Cluster, PartitionMap),
) -> (Result<(), Ended>, Tally) {
    let mut tally = Tally::default();
    (write_all(map, &mut cluster, Output::new(out, json), &mut tally, |_| {}), tally)
}

#[test]
fn all_pages_of_all_partitions_are_written_even_if_the_map_is_outdated() {
    for json in [false, true] {
        let (mut cluster, map) = cluster(3);
        cluster.split(2, 4);
        cluster.record();
        let mut out = Vec::new();
        let (ended, tally) = dump_to(&mut out, json, (cluster, map));
        ended.unwrap();
        let mut records =
            Vec::from_iter(out.split(|byte| *byte == b'\n').filter_map(|line| parse(line).unwrap()));
        records.sort_by(|a, b| a.key.cmp(&b.key));
        assert_eq!(records, all());
        assert_eq!((tally.parts, tally.keys), (4, 600));
    }
}

#[test]
fn a_dump_fails_if_a_new_partition_extends_beyond_the_slot_range_being_read() {
    let (_, map) = cluster(2);
    let slots = map.partitions[0].slots();
    let (ended, _) = dump_to(io::sink(), false, (cluster(1).0, map));
    assert_matches!(ended, Err(Ended::Cluster(part, Error::Protocol(_))) if part == slots);
}

#[test]
fn a_failed_dump_reports_the_unreadable_slots() {
    let (mut cluster, map) = cluster(3);
    let slots = map.partition(GroupId(2)).unwrap().slots();
    cluster.group(2).leader = None;
    let (ended, tally) = dump_to(io::sink(), false, (cluster, map));
    assert_matches!(ended, Err(Ended::Cluster(part, Error::Timeout(_))) if part == slots);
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
    let end = |kind| dump_to(Broken(kind), false, cluster(1)).0.unwrap_err();
    assert_matches!(end(io::ErrorKind::BrokenPipe), Ended::PipeClosed);
    assert_matches!(end(io::ErrorKind::StorageFull), Ended::Output(_));
}
