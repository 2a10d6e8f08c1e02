//! Measures the memory of typical data, when it is new and after half of its elements have been replaced.

use std::ops::Range;
use std::time::Duration;

use haystack_wire::rng::Rng;
use redis::{Cmd, cmd};

use super::Options;
use crate::samples::{Samples, Unit};
use crate::system::{Daemons, MEMORY, Setup, System as _, Valkey};
use crate::variants::Variant;
use crate::{Fallible, interrupt, process, runner};

/// The time that every system gets to release its buffers after the last write.
const IDLE: Duration = Duration::from_secs(2);
/// The time that every system gets to return memory after the replacements.
const SETTLING: Duration = Duration::from_secs(60);
/// About this many elements are sent before their replies are read.
const PIPELINED_ELEMENTS: usize = 2000;
/// The elements of a small collection, and those that one command adds to a large one.
const SMALL: u64 = 10;
const BATCH: u64 = 500;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// With the length of the value.
    String(usize),
    Session,
    Hash,
    IntegerSet,
    Set,
    SortedSet,
    List,
    Stream,
}

#[derive(Clone, Copy)]
struct Shape {
    name: &'static str,
    kind: Kind,
    /// Whether the items are collections of [`SMALL`] elements, and not single elements.
    is_small: bool,
    items: u64,
}

const fn shape(name: &'static str, kind: Kind, is_small: bool, items: u64) -> Shape {
    Shape { name, kind, is_small, items }
}

const SHAPES: [Shape; 13] = [
    shape("Key of 16 bytes, value of 10", Kind::String(10), false, 400_000),
    shape("Key of 16 bytes, value of 100", Kind::String(100), false, 125_000),
    shape("Random key of 40 bytes, value of 100, TTL", Kind::Session, false, 75_000),
    shape("Hash of 10 short fields", Kind::Hash, true, 30_000),
    shape("Set of 10 integers", Kind::IntegerSet, true, 40_000),
    shape("Set of 10 short strings", Kind::Set, true, 40_000),
    shape("Sorted set of 10", Kind::SortedSet, true, 25_000),
    shape("List of 10 short strings", Kind::List, true, 40_000),
    shape("Field of a large hash", Kind::Hash, false, 250_000),
    shape("Member of a large set", Kind::Set, false, 400_000),
    shape("Member of a large sorted set", Kind::SortedSet, false, 200_000),
    shape("Element of a long list", Kind::List, false, 500_000),
    shape("Entry of a stream, 3 fields", Kind::Stream, false, 150_000),
];

impl Shape {
    const fn elements(self) -> u64 {
        self.items * if self.is_small { SMALL } else { 1 }
    }

    /// The key of the collection with this element.
    fn key(self, element: u64) -> String {
        if self.is_small { format!("key:{:012}", element / SMALL) } else { "k".to_owned() }
    }

    /// What identifies an element. `number` is the element's own, or a higher one for its replacement.
    fn name(self, element: u64, number: u64) -> String {
        let place = element % SMALL + if number == element { 0 } else { SMALL };
        match self.kind {
            Kind::String(_) => format!("key:{number:012}"),
            Kind::Session => format!("session:{:032x}", u128::from_le_bytes(Rng::from_u64(number).bytes())),
            Kind::Hash if self.is_small => format!("field{place}"),
            Kind::IntegerSet => (element / SMALL + 1000 * place).to_string(),
            Kind::Stream => format!("{}-{}", 1_700_000_000_000 + number / 8, number % 8),
            Kind::Hash | Kind::Set | Kind::SortedSet | Kind::List => format!("user:{number:07}"),
        }
    }

    /// A command that adds these elements. Their numbers are higher by `offset`.
    fn add(self, elements: Range<u64>, offset: u64) -> Cmd {
        let mut command = cmd(match self.kind {
            Kind::String(_) => "MSET",
            Kind::Session => "SETEX",
            Kind::Hash => "HSET",
            Kind::IntegerSet | Kind::Set => "SADD",
            Kind::SortedSet => "ZADD",
            Kind::List => "RPUSH",
            Kind::Stream => "XADD",
        });
        if !matches!(self.kind, Kind::String(_) | Kind::Session) {
            command.arg(self.key(elements.start));
        }
        for element in elements {
            let number = element + offset;
            let name = self.name(element, number);
            match self.kind {
                Kind::String(len) => command.arg(name).arg("v".repeat(len)),
                Kind::Session => command.arg(name).arg(100_000).arg("v".repeat(100)),
                Kind::Hash => command.arg(name).arg(format!("value-{:06}", number % 1_000_000)),
                Kind::SortedSet if self.is_small => command.arg(1_700_000_000 + number).arg(name),
                Kind::SortedSet => command.arg(number * 7919 % self.items).arg(name),
                Kind::IntegerSet | Kind::Set | Kind::List => command.arg(name),
                Kind::Stream => command
                    .arg(name)
                    .arg(&["event", "completed", "jobId"])
                    .arg(number)
                    .arg(&["previous", "active"]),
            };
        }
        command
    }

    /// Commands that add a range of elements, as an application would.
    fn fill(self, elements: Range<u64>) -> impl Iterator<Item = Cmd> {
        let step = match self.kind {
            _ if self.is_small => SMALL,
            Kind::Session | Kind::Stream => 1,
            _ => BATCH,
        };
        elements.step_by(step as usize).map(move |first| self.add(first..first + step, 0))
    }

    /// Commands that replace a random half of these elements, one at a time.
    fn replace(self, elements: Range<u64>) -> impl Iterator<Item = Cmd> {
        let end = elements.end;
        let mut chosen = Vec::from_iter(elements);
        Rng::from_u64(0).shuffle(&mut chosen);
        chosen.truncate(chosen.len() / 2);
        (end..).zip(chosen).flat_map(move |(number, element)| {
            let key = self.key(element);
            let old = self.name(element, element);
            let words = match self.kind {
                Kind::String(_) | Kind::Session => vec!["DEL", &old],
                Kind::Hash => vec!["HDEL", &key, &old],
                Kind::IntegerSet | Kind::Set => vec!["SREM", &key, &old],
                Kind::SortedSet => vec!["ZREM", &key, &old],
                Kind::Stream => vec!["XDEL", &key, &old],
                Kind::List => {
                    let index = if self.is_small { element % SMALL } else { element };
                    return vec![cmd("LSET").arg(&key).arg(index).arg(self.name(element, number)).clone()];
                }
            };
            vec![self.add(element..element + 1, number - element), Cmd::new().arg(words).clone()]
        })
    }
}

/// A daemon and a Valkey that hold the same shape.
struct Pair {
    shape: Shape,
    daemon: Daemons,
    valkey: Valkey,
    /// The [`Self::bytes`] before the measured items were added.
    base: [f64; 3],
}

impl Pair {
    /// Starts both systems, and lets a first quarter of items size their buffers.
    fn start(shape: Shape, variant: Variant, port: u16, options: &Options) -> Fallible<Self> {
        let valkey = Valkey::start(false, Setup::single(MEMORY, port))?;
        let daemon = Daemons::start(variant, Setup::single(&options.common.dir, port + 1))?;
        let mut pair = Self { shape, daemon, valkey, base: [0.0; _] };
        let first = 0..pair.measured().start;
        pair.send(shape.fill(first))?;
        process::pause(IDLE);
        pair.base = pair.bytes()?;
        Ok(pair)
    }

    fn measured(&self) -> Range<u64> {
        let first = (self.shape.elements() / 4).next_multiple_of(BATCH);
        first..first + self.shape.elements()
    }

    fn send(&self, commands: impl Iterator<Item = Cmd>) -> Fallible<()> {
        let mut connections = [self.valkey.connect(0)?, self.daemon.connect(0)?];
        let mut commands = commands.peekable();
        while let Some(first) = commands.peek() {
            interrupt::check()?;
            let count = PIPELINED_ELEMENTS.div_ceil(first.args_iter().len().div_ceil(8));
            let mut pipeline = redis::pipe();
            commands.by_ref().take(count).for_each(|command| _ = pipeline.add_command(command));
            connections.iter_mut().try_for_each(|connection| pipeline.exec(connection))?;
        }
        Ok(())
    }

    /// The daemon's resident and counted bytes, and Valkey's resident bytes.
    fn bytes(&self) -> Fallible<[f64; 3]> {
        let counted: u64 = self.daemon.partition_sizes()?.iter().map(|(_, bytes)| bytes).sum();
        Ok([self.daemon.resident()? * 1e6, counted as f64, self.valkey.resident()? * 1e6])
    }

    /// Adds the shape's row to a table, and returns its ratio to Valkey.
    fn report(&self, table: &mut Samples) -> Fallible<f64> {
        let now = self.bytes()?;
        let [resident, counted, other] =
            std::array::from_fn(|at| (now[at] - self.base[at]) / self.shape.items as f64);
        let name = self.shape.name;
        table.add(name, "Resident", Unit::Number, resident.round());
        table.add(name, "Counted", Unit::Number, counted.round());
        table.add(name, self.valkey.name(), Unit::Number, other.round());
        table.add(name, "Resident to it", Unit::Ratio, resident / other);
        table.add(name, "Counted to resident", Unit::Ratio, counted / resident);
        Ok(resident / other)
    }
}

fn add_mean(table: &mut Samples, ratios: &[f64]) {
    let mean = (ratios.iter().map(|ratio| ratio.ln()).sum::<f64>() / ratios.len() as f64).exp();
    table.add("Geometric mean", "Resident to it", Unit::Ratio, mean);
}

/// Returns the tables for a variant. The servers of all shapes stay, so that they can settle together.
pub(super) fn measure(options: &Options, variant: Variant) -> Fallible<[Samples; 2]> {
    let mut new = Samples::new(format!("Bytes per item; {variant}"));
    let mut replaced = Samples::new(format!("After half of the elements were replaced; {variant}"));
    runner::repeat(options.common.runs, |_| {
        let mut pairs = Vec::new();
        let mut ratios = Vec::new();
        for (shape, port) in SHAPES.into_iter().zip((options.common.port..).step_by(2)) {
            eprintln!("{variant}: {}", shape.name);
            let pair = Pair::start(shape, variant, port, options)?;
            pair.send(shape.fill(pair.measured()))?;
            process::pause(IDLE);
            ratios.push(pair.report(&mut new)?);
            pair.send(shape.replace(pair.measured()))?;
            pairs.push(pair);
        }
        add_mean(&mut new, &ratios);
        process::until(SETTLING, || false);
        interrupt::check()?;
        let ratios: Result<Vec<f64>, _> = pairs.iter().map(|pair| pair.report(&mut replaced)).collect();
        add_mean(&mut replaced, &ratios?);
        Ok(())
    })?;
    Ok([new, replaced])
}
