//! Fuzz targets for a durable node's files. Each changes the golden state directory and recomputes the checksums, so
//! that the input gets past checksum validation. The framing is implemented from docs/reference/files.md, independently
//! of the daemon's code.

use std::sync::LazyLock;

use bytes::Bytes;
use haystack_core::broadcast::Vote;
use haystack_core::config::{Config, StorageLimits};
use haystack_core::group::Image;
use haystack_core::storage::{self, DATA, Error, IDENTITY, Notice, Opened};
use haystack_core::store::Limits;
use haystack_wire::codec::{Reader, decode_whole, encode_whole};
use haystack_wire::ids::GroupId;
use haystack_wire::rng::Rng;
use haystack_wire::storage::{Extent, Manifest};
use xxhash_rust::xxh3::xxh3_64;

use crate::disk::MemoryDisk;

const MANIFEST: &str = "data/manifest";
const MANIFEST_MAGIC: &[u8; 16] = b"haystack-mani-1\n";
const CHECKPOINT_MAGIC: &[u8; 16] = b"haystack-ckpt-1\n";
/// A frame's magic and length.
const FRAME_HEAD: usize = 20;
const CRC: usize = 4;
const SECTOR: usize = 512;
const SECTOR_HEAD: usize = 24;
const PAGE: usize = 4096;
/// The flags of a batch that holds a whole transaction.
const WHOLE: u32 = 0b11 << 30;

/// A replica's group, vote and digest.
type Replica = (GroupId, Vote, u128);

/// Opens a state directory as a starting daemon does.
pub fn open(disk: &mut MemoryDisk, seed: u64) -> Result<Opened, Error> {
    storage::open(disk, &config(), 0, Rng::from_u64(seed))
}

/// The configuration of the node that wrote the golden directory.
pub fn config() -> Config {
    let storage = StorageLimits {
        segment: 16 << 10,
        batch: 8 << 10,
        log_min: 64 << 10,
        piece: 256,
        ..StorageLimits::default()
    };
    Config { storage, ..Config::new("n1", ([192, 0, 2, 1], 7400).into(), Vec::new()) }
}

/// Opens the golden directory with the input as the body of its manifest.
pub fn manifest(data: &[u8]) {
    let mut disk = MemoryDisk::golden();
    disk.files.insert(MANIFEST.to_owned(), frame(MANIFEST_MAGIC, data));
    recover(disk);
}

/// Reads a checkpoint built from the input: a sequence of frame bodies, each prefixed with a two-byte length.
pub fn checkpoint(data: &[u8]) {
    let mut reader = Reader::new(data);
    let mut file = Vec::new();
    while let Ok(len) = reader.u16("length") {
        let body = reader.take(usize::from(len).min(reader.remaining()), "body").unwrap_or_default();
        file.extend(frame(CHECKPOINT_MAGIC, body));
    }
    let mut disk = MemoryDisk::default();
    disk.files.insert("checkpoint".to_owned(), file);
    if let Ok((snapshot, machine)) = storage::read_checkpoint(&mut disk, "checkpoint", Limits::default()) {
        assert_eq!(machine.digest(), snapshot.digest);
    }
}

/// Opens the golden directory with the input as the records of its whole log. The records may refer to the golden
/// checkpoints.
pub fn log(data: &[u8]) {
    let mut disk = MemoryDisk::golden();
    let extent = Extent { file: 1, offset: 0, salt: 1, first_batch: 0 };
    let mut segment =
        vec![0; (data.len().div_ceil(SECTOR - SECTOR_HEAD) * SECTOR).next_multiple_of(PAGE).max(PAGE)];
    let mut payload = data.chunks(SECTOR - SECTOR_HEAD);
    for sector in segment.chunks_mut(SECTOR) {
        let salt = extent.salt.to_be_bytes();
        let batch = extent.first_batch.to_be_bytes();
        let body = [
            &salt,
            &batch,
            &(WHOLE | data.len() as u32).to_be_bytes()[..],
            payload.next().unwrap_or_default(),
        ]
        .concat();
        sector[CRC..][..body.len()].copy_from_slice(&body);
    }
    let golden = &disk.files[MANIFEST];
    let golden = Bytes::copy_from_slice(&golden[FRAME_HEAD..golden.len() - CRC]);
    let manifest = Manifest {
        boots: Vec::new(),
        segment_bytes: segment.len() as u64,
        extents: vec![extent],
        ..decode_whole(&golden, "manifest").expect("the golden manifest is valid")
    };
    disk.files.insert(MANIFEST.to_owned(), frame(MANIFEST_MAGIC, &encode_whole(&manifest)));
    let path = format!("{DATA}/wal-{:010}", extent.file);
    repair(&path, &mut segment);
    disk.files.insert(path, segment);
    recover(disk);
}

/// Applies the input to the golden directory as a list of file edits. The first byte decides whether checksums are
/// recomputed. If they are not, every replica that still loads must be unchanged.
pub fn directory(data: &[u8]) {
    let mut disk = MemoryDisk::golden();
    let mut reader = Reader::new(data);
    let repairs = reader.u8("repair").is_ok_and(|flag| flag & 1 == 1);
    while let Ok([file, kind, high, low, value]) = reader.array("edit") {
        let Some(path) = disk.files.keys().cycle().nth(file.into()).cloned() else { break };
        let mut bytes = disk.files.remove(&path).unwrap_or_default();
        let at = usize::from(u16::from_be_bytes([high, low])) % bytes.len().max(1);
        let rest = &mut bytes[at..];
        match kind % 8 {
            0 => continue,
            1 => bytes.truncate(at),
            2 => rest.iter_mut().take(usize::from(value) * 16).for_each(|byte| *byte = 0),
            // Imitate a misdirected write by copying a sector to another offset.
            3 => rest.copy_within(
                ..SECTOR.min(rest.len()),
                (usize::from(value) * SECTOR).min(rest.len().saturating_sub(SECTOR)),
            ),
            4 => bytes.insert(at, value),
            _ => rest.iter_mut().take(1).for_each(|byte| *byte ^= value),
        }
        if repairs {
            repair(&path, &mut bytes);
        }
        disk.files.insert(path, bytes);
    }
    if repairs {
        return recover(disk);
    }
    // Open the directory only once. A second start may legitimately find new damage, since damaged unused sectors are
    // noticed only when the log grows into them.
    static INTACT: LazyLock<Vec<Replica>> = LazyLock::new(|| {
        summarize(&open(&mut MemoryDisk::golden(), 1).expect("it is intact").stored.replicas)
    });
    if let Ok(opened) = open(&mut disk, 1) {
        let survivors = summarize(&opened.stored.replicas);
        assert!(survivors.iter().all(|replica| INTACT.contains(replica)), "damage would be served");
    }
}

/// Checks that `inspect` changes nothing, and that a directory that opens once opens again with the same replicas.
fn recover(mut disk: MemoryDisk) {
    let before = disk.clone();
    let _ = storage::inspect(&mut disk, DATA, &config());
    assert!(disk == before, "inspecting has changed the directory");
    let Ok(first) = open(&mut disk, 1) else { return };
    let second = open(&mut disk, 2).expect("a directory that has opened opens again");
    // Only `Damaged` notices must be gone. A lost replica may be reported again, because its loss is written to the log
    // only once the node runs.
    assert!(
        second.notices.iter().all(|notice| !matches!(notice, Notice::Damaged(_))),
        "{:?}",
        second.notices
    );
    assert!(first.node != second.node || first.boot < second.boot);
    assert_eq!(summarize(&second.stored.replicas), summarize(&first.stored.replicas));
}

fn summarize(replicas: &[Image]) -> Vec<Replica> {
    replicas.iter().map(|image| (image.view.group, image.log.vote(), image.machine.digest())).collect()
}

fn frame(magic: &[u8; 16], body: &[u8]) -> Vec<u8> {
    let mut frame = [magic, &(body.len() as u32).to_be_bytes()[..], body].concat();
    frame.extend(crc32fast::hash(&frame).to_be_bytes());
    frame
}

/// Makes all checksums of a file match its contents.
pub(crate) fn repair(path: &str, mut bytes: &mut [u8]) {
    if path == IDENTITY {
        if let Some((body, sum)) = bytes.split_last_chunk_mut() {
            *sum = xxh3_64(body).to_be_bytes();
        }
    } else if let Some(file) = path.strip_prefix("data/wal-").and_then(|number| number.parse::<u64>().ok()) {
        for (sector, offset) in bytes.as_chunks_mut::<SECTOR>().0.iter_mut().zip((0_u64..).step_by(SECTOR)) {
            let covered = [&file.to_be_bytes(), &offset.to_be_bytes(), &sector[CRC..]].concat();
            sector[..CRC].copy_from_slice(&crc32fast::hash(&covered).to_be_bytes());
        }
    } else {
        while let Some(&[.., a, b, c, d]) = bytes.first_chunk::<FRAME_HEAD>() {
            let end = FRAME_HEAD + u32::from_be_bytes([a, b, c, d]) as usize;
            let Some((frame, rest)) = bytes.split_at_mut_checked(end + CRC) else { break };
            let crc = crc32fast::hash(&frame[..end]);
            frame[end..].copy_from_slice(&crc.to_be_bytes());
            bytes = rest;
        }
    }
}
