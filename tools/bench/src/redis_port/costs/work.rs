//! The requests whose processor time is measured.

use crate::fill::{Writer, key};
use crate::hosts::Hosts;
use crate::keys::VALUE;
use crate::pipelines::{self, Pipeline};
use crate::redis_port::{Options, queues, tool};

/// The commands of one measurement, for each second of `--duration`.
const COMMANDS_PER_S: f64 = 20_000.0;
/// The same for pipelines, transactions and MGETs.
const PIPELINES_PER_S: f64 = 4000.0;
/// The share of `--duration` for which BullMQ runs.
const JOBS_SHARE: f64 = 0.5;
const CONNECTIONS: usize = 64;
const DEPTH: usize = 16;
/// The depth at which the cost of applying a write outweighs that of its round of consensus.
const DEEP: usize = 64;
const MGET_KEYS: usize = 20;
/// The number of records that the reads and transactions use. A store must hold them beforehand.
pub(super) const WORKING_SET: u64 = 10_000;
/// The number of keys or fields from which `redis-benchmark` chooses.
const TOOL_KEYS: u64 = 100_000;
/// An upper bound on the bytes that all commands of `redis-benchmark` add to a store.
const TOOL_BYTES: u64 = TOOL_KEYS * 500;

#[derive(Clone, Copy)]
pub(super) enum Work {
    Set,
    Get,
    SeparateHsets,
    HotHset,
    BullMq,
    /// Pipelines of SET EX on this many keys.
    ExpiringSets(u64),
    /// Deep pipelines of SET, on keys that have no time to live.
    PlainSets,
    Gets,
    Mget,
    /// A transaction on three keys, as a job queue sends it.
    Multi,
}

/// An upper bound on the bytes that the work adds to a full store, if BullMQ runs this often.
pub(super) fn added_bytes(options: &Options, bullmq_runs: u64) -> u64 {
    TOOL_BYTES + bullmq_runs * queues::BULLMQ.added_bytes(options.duration.as_secs_f64() * JOBS_SHARE)
}

impl Work {
    /// Sends the requests of one measurement to a port on loopback.
    pub(super) fn run(self, options: &Options, port: u16) -> Result<(), String> {
        let seconds = options.duration.as_secs_f64();
        let value = "v".repeat(VALUE);
        let repeat = |words: &[&str]| {
            let commands = (COMMANDS_PER_S * seconds).max(1000.0) as u64;
            tool::measure(words[0], port, commands, &format!("-c {CONNECTIONS} -r {TOOL_KEYS}"), words)
                .map(drop)
        };
        let send = |encode: &dyn Fn(&mut Writer, &mut Pipeline)| {
            let count = ((PIPELINES_PER_S * seconds) as usize).max(CONNECTIONS);
            let mut writer = Writer::new(VALUE);
            let server = Hosts::Loopback.addr(0, port);
            pipelines::send(server, CONNECTIONS, 0..count, |_, pipeline| encode(&mut writer, pipeline))
                .map_err(|error| format!("{server}: {error}"))
        };
        match self {
            Self::Set => repeat(&["SET", "key:__rand_int__", &value]),
            Self::Get => repeat(&["GET", "key:__rand_int__"]),
            Self::SeparateHsets => repeat(&["HSET", "hash:__rand_int__", "field", &value]),
            Self::HotHset => repeat(&["HSET", "hot", "__rand_int__", &value]),
            Self::BullMq => {
                let url = format!("redis://127.0.0.1:{port}/{}", options.database);
                queues::BULLMQ.rates(&url, seconds * JOBS_SHARE).map(drop)
            }
            Self::ExpiringSets(keys) => send(&|writer, pipeline| expiring_sets(keys, writer, pipeline)),
            Self::PlainSets => send(&plain_sets),
            Self::Gets => send(&gets),
            Self::Mget => send(&mget),
            Self::Multi => send(&multi),
        }
    }
}

fn expiring_sets(keys: u64, writer: &mut Writer, pipeline: &mut Pipeline) {
    for _ in 0..DEPTH {
        let number = writer.rng.below(keys);
        writer.set_expiring(number, pipeline);
    }
}

fn plain_sets(writer: &mut Writer, pipeline: &mut Pipeline) {
    for _ in 0..DEEP {
        // Overwriting the first record would remove the only time to live of a store that has just that one.
        let key = key(1 + writer.rng.below(WORKING_SET));
        writer.write(&[b"SET", key.as_bytes()], pipeline);
    }
}

fn gets(writer: &mut Writer, pipeline: &mut Pipeline) {
    (0..DEPTH).for_each(|_| pipeline.push(&[b"GET", key(writer.rng.below(WORKING_SET)).as_bytes()]));
}

fn mget(writer: &mut Writer, pipeline: &mut Pipeline) {
    let keys = (0..MGET_KEYS).map(|_| key(writer.rng.below(WORKING_SET)));
    let words: Vec<String> = ["MGET".to_owned()].into_iter().chain(keys).collect();
    pipeline.push(&words.iter().map(String::as_bytes).collect::<Vec<_>>());
}

fn multi(writer: &mut Writer, pipeline: &mut Pipeline) {
    let job = format!("job:{}", writer.rng.below(WORKING_SET));
    pipeline.push(&[b"MULTI"]);
    writer.write(&[b"HSET", job.as_bytes(), b"data"], pipeline);
    pipeline.push(&[b"SADD", b"queues", b"default"]);
    pipeline.push(&[b"LPUSH", b"queue", job.as_bytes()]);
    pipeline.push(&[b"LTRIM", b"queue", b"0", b"99"]);
    pipeline.push(&[b"EXEC"]);
}
