//! Writes ten times a cache's limit in new keys, and the same to a store that has room for all. A failed write ends the run.

use std::iter::from_fn;

use haystack_wire::rng::Rng;

use super::Options;
use crate::client::{self, Pipeline};
use crate::keys::randomize;
use crate::samples::{Samples, Unit};
use crate::system::System;
use crate::variants::Variant;
use crate::{Fallible, process};

const OVERFLOW: u64 = 10;
const CONNECTIONS: usize = 6;
const DEPTH: usize = 64;
/// A pipeline ends early at this many bytes.
const PIPELINE_BYTES: u64 = 1 << 20;
/// The bytes of a key, and about those that the limit counts beside key and value.
pub(super) const RECORD_BYTES: u64 = 16 + 30;
const SMALLEST: f64 = 100.0;

/// Writes new keys that take `bytes` of the limit, in pipelines of `depth`, and returns their number and the seconds that
/// this took. The sizes of their values are uniform on a logarithmic scale.
pub(super) fn write(
    system: &dyn System,
    bytes: u64,
    [smallest, largest]: [f64; 2],
    depth: usize,
) -> Fallible<(f64, f64)> {
    let mut rng = Rng::from_u64(0);
    let mut value = vec![0; largest as usize];
    randomize(&mut value, &mut rng);
    let mut written = 0;
    let mut count = 0_u32;
    let pipelines = from_fn(|| {
        if written >= bytes {
            return None;
        }
        let mut sets = Pipeline::default();
        let end = written + PIPELINE_BYTES;
        while sets.commands < depth && written < end {
            let len = (smallest * (largest / smallest).powf(rng.u64() as f64 / u64::MAX as f64)) as usize;
            sets.push(&[b"SET", format!("{:016x}", rng.u64()).as_bytes(), &value[..len]]);
            written += len as u64 + RECORD_BYTES;
            count += 1;
        }
        Some(Ok(sets))
    });
    let start = process::now();
    client::send_all(&system.addresses(), CONNECTIONS, pipelines)?;
    Ok((count.into(), start.elapsed().as_secs_f64()))
}

pub(super) fn measure(options: &Options, variant: Variant, table: &mut Samples) -> Fallible<()> {
    let rows = [
        ("Values of 100 B", SMALLEST, options.small_limit),
        ("Values of 100 B to 1 MB", 1e6, options.mixed_limit),
    ];
    for (row, largest, limit) in rows {
        let limit = u64::from(limit);
        let bytes = OVERFLOW * (limit << 20);
        let rate = |daemons| {
            write(&daemons, bytes, [SMALLEST, largest], DEPTH).map(|(writes, seconds)| writes / seconds)
        };
        let baseline = rate(options.start(variant, 2 * OVERFLOW * limit, &[])?)?;
        let full = rate(options.start(variant, limit, &[0])?)?;
        eprintln!("{variant}: {row}: {full:.0} of {baseline:.0} per second");
        table.add(row, "not full", Unit::Rate, baseline);
        table.add(row, "full cache", Unit::Rate, full);
        table.add(row, "ratio", Unit::Ratio, full / baseline);
    }
    Ok(())
}
