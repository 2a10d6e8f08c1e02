//! Compares the processor time of every command with Valkey's: alone, pipelined, in MULTI, in a script and in a function.

mod table;

use std::time::Duration;

use super::Options;
use crate::client::{self, Connections, Encoder, TIMEOUT};
use crate::process::now;
use crate::samples::{Samples, Unit};
use crate::system::{Product, System, thread_usage};
use crate::variants::Variant;
use crate::{Fallible, interrupt};

pub(super) const NAME: &str = "commands";
/// The numbers of elements in each collection.
const SIZES: [usize; 2] = [10, 10_000];
/// An upper bound on the memory of the larger data, with the copies that the rows make.
const DATA_BYTES: u64 = 64 << 20;
/// There are thousands of measurements, so each takes `--duration` divided by this.
const DURATION_DIVISOR: u32 = 100;
const PIPELINE_DEPTH: usize = 16;
const SCRIPT: &str = "return redis.call(unpack(ARGV))";
/// The functions beside the one that the rows call. A large library must not make its calls slower.
const OTHER_FUNCTIONS: usize = 200;
const WORST_ROWS: usize = 10;
/// Only this many rows of each size, those with the highest ratios in the first run, are measured in the further runs.
const REPEATED_ROWS: usize = 2 * WORST_ROWS;

/// How a client sends the commands of a row.
#[derive(Clone, Copy)]
enum Way {
    Alone,
    Pipelined,
    Multi,
    Script,
    Function,
}

const WAYS: [(&str, Way); 5] = [
    ("Alone", Way::Alone),
    ("Pipelined", Way::Pipelined),
    ("In MULTI", Way::Multi),
    ("In a script", Way::Script),
    ("In a function", Way::Function),
];

/// A library whose function `run` does what [`SCRIPT`] does, and whose function `one` returns 1.
fn library() -> String {
    let other = |number| {
        format!("redis.register_function('f{number}', function(keys, args) return limit(args[1]) end)\n")
    };
    format!(
        "#!lua name=bench\n\
         local LIMITS = {{low = 1, high = 9}}\n\
         local function limit(name) return LIMITS[name] end\n\
         redis.register_function('run', function(keys, args) return redis.call(unpack(args)) end)\n\
         redis.register_function{{function_name = 'one', callback = function() return 1 end, flags = {{'no-writes'}}}}\n\
         {}",
        String::from_iter((0..OTHER_FUNCTIONS).map(other))
    )
}

impl Way {
    /// The template of each round trip.
    fn round_trips(self, row: &str, script_hash: &str) -> Vec<String> {
        let call = if matches!(self, Self::Function) { ["FCALL", "run"] } else { ["EVALSHA", script_hash] };
        let in_script = |command: &str| {
            let keys = Vec::from_iter(
                command.split(' ').filter(|word| table::KEYS.split(' ').any(|key| key == *word)),
            );
            [&call[..], &[&keys.len().to_string()], &keys[..], &[command]].concat().join(" ")
        };
        match self {
            Self::Alone => row.split("; ").map(str::to_owned).collect(),
            Self::Pipelined => vec![[row; PIPELINE_DEPTH].join("; ")],
            Self::Multi => vec![format!("MULTI; {row}; EXEC")],
            Self::Script | Self::Function => row.split("; ").map(in_script).collect(),
        }
    }

    /// Whether a row has the same meaning in this way. A script's SELECT does not outlast it, and the others cannot run there.
    fn suits(self, row: &str) -> bool {
        let has_any =
            |names: &[&str]| row.split("; ").any(|command| names.iter().any(|it| command.starts_with(it)));
        match self {
            Self::Alone | Self::Pipelined => true,
            Self::Multi => !has_any(&["RANDOMKEY", "WATCH"]),
            Self::Script | Self::Function => !has_any(&[
                "EVAL",
                "FCALL",
                "INFO",
                "PUBSUB",
                "RANDOMKEY",
                "SCRIPT",
                "SELECT",
                "WAIT",
                "WATCH",
            ]),
        }
    }
}

/// A system with the rows' data, and a connection to each of its servers.
struct Subject {
    system: Box<dyn System>,
    connections: Connections,
    script_hash: String,
    duration: Duration,
}

impl Subject {
    fn start(options: &Options, index: usize, product: Product, len: usize) -> Fallible<Self> {
        let system = options.start(product, options.setup(&options.common.dir, index, DATA_BYTES))?;
        client::send_templates(system.fastest()?, 1, 100, table::data(len))?;
        let script_hash = redis::cmd("SCRIPT").arg("LOAD").arg(SCRIPT).query(&mut system.connect(0)?)?;
        redis::cmd("FUNCTION").arg("LOAD").arg(library()).exec(&mut system.connect(0)?)?;
        system.await_rest()?;
        let connections = Connections::open(system.addresses().into_iter().map(Ok))?;
        Ok(Self { system, connections, script_hash, duration: options.duration / DURATION_DIVISOR })
    }

    /// The seconds of processor time of all servers for one round trip. The client uses each server equally often.
    fn cost(&mut self, row: &str, way: Way) -> Fallible<f64> {
        let Self { system, connections, script_hash, duration } = self;
        let templates = way.round_trips(row, script_hash);
        let servers = system.addresses().len();
        let mut encoder = Encoder::new();
        let (count, threads) = thread_usage(&**system, || {
            let end = now() + *duration;
            let mut count = 0;
            while count == 0 || now() < end {
                for (server, template) in (0..servers).flat_map(|at| templates.iter().map(move |it| (at, it)))
                {
                    connections.send(server, encoder.pipeline([template])?)?;
                    await_replies(connections)?;
                    count += 1;
                }
            }
            Ok(count)
        })?;
        Ok(threads.iter().sum::<Duration>().as_secs_f64() / f64::from(count))
    }
}

fn await_replies(connections: &mut Connections) -> Fallible<()> {
    loop {
        if let Some((_, replies)) = connections.receive(now() + TIMEOUT)?.pop() {
            return Ok(replies.error.map_or(Ok(()), Err)?);
        }
    }
}

/// Adds a table for each variant, and one of its worst rows. A row that fails does not stop the others.
pub(super) fn run(options: &Options, tables: &mut String) -> Fallible<()> {
    let mut result = Ok(());
    for variant in options.variants.all() {
        let mut ratios =
            Samples::new(format!("Processor time to Valkey's, less one INCR per round trip; {variant}"));
        for len in SIZES {
            result = result.and(measure(options, variant, len, &mut ratios));
            interrupt::check()?;
        }
        *tables += &ratios.to_string();
        ratios.title = format!("The {WORST_ROWS} highest ratios; {variant}");
        ratios.keep_highest(WORST_ROWS);
        *tables += &ratios.to_string();
    }
    result
}

fn measure(options: &Options, variant: Variant, len: usize, ratios: &mut Samples) -> Fallible<()> {
    let mut valkey = Subject::start(options, 0, Product::Valkey { durable: variant.durable }, len)?;
    let mut ours = Subject::start(options, 1, Product::Haystack(variant), len)?;
    let is_selected = |row: &&str| {
        let mut names = row.split("; ").filter_map(|command| command.split(' ').next());
        options.commands.is_empty()
            || names.any(|name| options.commands.iter().any(|it| it.eq_ignore_ascii_case(name)))
    };
    let mut result = Ok(());
    let mut highest_ratio = |row: &str| -> Fallible<f64> {
        interrupt::check()?;
        let mut highest = 0.0;
        // Most round trips pay for a majority's answer, which would hide the cost of the command itself. A ratio of 0 thus
        // says only that the command is no costlier than our INCR.
        let fixed = ours.cost("INCR n", Way::Alone)?;
        for (column, way) in WAYS.into_iter().filter(|(_, way)| way.suits(row)) {
            let title = format!("`{row}` among {len}");
            match valkey
                .cost(row, way)
                .and_then(|theirs| Ok((ours.cost(row, way)? - fixed).max(0.0) / theirs))
            {
                Ok(ratio) => {
                    ratios.add(title, column, Unit::Ratio, ratio);
                    highest = ratio.max(highest);
                }
                Err(error) => {
                    eprintln!("{title}, {column}: {error}");
                    result = Err("some commands have failed".into());
                }
            }
        }
        Ok(highest)
    };
    let mut rows = Vec::new();
    for row in table::rows().filter(is_selected) {
        let row = row.replace('#', &(len / 2).to_string()).replace("$$", &len.to_string());
        rows.push((highest_ratio(&row)?, row));
    }
    rows.sort_by(|(a, _), (b, _)| b.total_cmp(a));
    rows.truncate(REPEATED_ROWS);
    for _ in 1..options.common.runs.get() {
        rows.iter().try_for_each(|(_, row)| highest_ratio(row).map(drop))?;
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_declares_the_keys_of_its_command() {
        let expected = ["EVALSHA hash 2 s few SINTER s few", "EVALSHA hash 0 PING"];
        assert_eq!(Way::Script.round_trips("SINTER s few; PING", "hash"), expected);
        assert_eq!(Way::Function.round_trips("GET v", "hash"), ["FCALL run 1 v GET v"]);
    }
}
