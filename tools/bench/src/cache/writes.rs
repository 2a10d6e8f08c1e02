//! Writes ten times a cache's limit in new keys, and the same to a store that has room for all. A failed write ends the run.

use std::sync::atomic::AtomicBool;
use std::thread;

use haystack_wire::rng::Rng;

use super::{Options, Outcome, connect};
use crate::hosts::HOSTS;
use crate::keys::randomize;
use crate::samples::{Samples, Unit};
use crate::variants::Variant;
use crate::{process, turns};

const OVERFLOW: u64 = 10;
const CONNECTIONS: u16 = 6;
/// A pipeline ends at this many writes or bytes.
const PIPELINE: (usize, u64) = (64, 1 << 20);
/// The bytes of a key, and about those that the limit counts beside key and value.
const RECORD_BYTES: u64 = 16 + 30;
const SMALLEST: f64 = 100.0;

/// Returns the number of writes. The sizes of their values are uniform on a logarithmic scale.
fn write(port: u16, client: u16, bytes: u64, largest: f64, over: &AtomicBool) -> Outcome<u64> {
    let connection = &mut connect(port)?;
    let mut rng = Rng::from_u64(client.into());
    let mut value = vec![0; largest as usize];
    randomize(&mut value, &mut rng);
    let mut written = 0;
    let mut count = 0;
    while written < bytes {
        turns::check(over)?;
        let mut sets = redis::pipe();
        let end = written + PIPELINE.1;
        while sets.len() < PIPELINE.0 && written < end {
            let len = (SMALLEST * (largest / SMALLEST).powf(rng.u64() as f64 / u64::MAX as f64)) as usize;
            sets.set(format!("{:016x}", rng.u64()), &value[..len]);
            written += len as u64 + RECORD_BYTES;
            count += 1;
        }
        sets.exec(connection)?;
    }
    Ok(count)
}

pub(super) fn measure(
    options: &Options,
    variant: Variant,
    table: &mut Samples,
    over: &AtomicBool,
) -> Outcome<()> {
    let rows = [
        ("Values of 100 B", SMALLEST, options.small_limit),
        ("Values of 100 B to 1 MB", 1e6, options.mixed_limit),
    ];
    for (row, largest, limit) in rows {
        let limit = u64::from(limit);
        let bytes = OVERFLOW * (limit << 20) / u64::from(CONNECTIONS);
        let rate = |limit, is_cache| -> Outcome<f64> {
            let _daemons = options.start(variant, limit, if is_cache { &[0] } else { &[] }, over)?;
            let start = process::now();
            let count = thread::scope(|scope| {
                let spawn = |client| {
                    scope
                        .spawn(move || write(options.port + 1 + client % HOSTS, client, bytes, largest, over))
                };
                let writers = Vec::from_iter((0..CONNECTIONS).map(spawn));
                writers
                    .into_iter()
                    .map(|it| it.join().expect("a writer does not panic"))
                    .sum::<Outcome<u64>>()
            })?;
            Ok(count as f64 / start.elapsed().as_secs_f64())
        };
        let baseline = rate(2 * OVERFLOW * limit, false)?;
        let full = rate(limit, true)?;
        eprintln!("{variant}: {row}: {full:.0} of {baseline:.0} per second");
        table.add(row, "not full", Unit::Rate, baseline);
        table.add(row, "full cache", Unit::Rate, full);
        table.add(row, "ratio", Unit::Ratio, full / baseline);
    }
    Ok(())
}
