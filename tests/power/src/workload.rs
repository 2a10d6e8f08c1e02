//! The load in the guest. Each key has one writer and one operation in flight, so its writes are totally ordered.
//!
//! A write that is applied twice shows in one of three ways: a PUT gets a second version, a CAS on the previous version
//! reports a mismatch, or a *trap* succeeds. A trap is a CAS that expects the value of the key's next write. It fails
//! when applied in log order, but succeeds if recovery replays it on a state that already includes the next write.

use std::collections::BTreeMap;

use haystack_client::{Answer, Connection, Effect, Expect, OpId, Operation, Version, Versioned};
use haystack_wire::rng::Rng;

use crate::event::{self, Event, Write};

/// Keys, all of which are read after every boot.
pub(crate) const KEYS: usize = 1024;
/// Keys written in one boot. The others stay unchanged for many boots, until only a checkpoint holds them.
const ACTIVE: usize = 64;
/// Bytes of a large value. These fill the log, so that checkpoints happen.
const LARGE: usize = 64 << 10;
const SMALL: usize = 100;
const TRAP: &str = "a write was applied twice";

fn name(key: usize) -> String {
    format!("key-{key}")
}

/// Odd keys are written by CAS, even ones by PUT.
const fn is_cas(key: usize) -> bool {
    key % 2 == 1
}

fn value(key: usize, number: u64) -> Vec<u8> {
    let len = if key.is_multiple_of(8) { LARGE } else { SMALL };
    let word = format!("{number} {key} ");
    word.repeat(len / word.len()).into_bytes()
}

/// The number of the write that stored `found`, or `None` if no write has that value.
fn number(key: usize, found: &Versioned) -> Option<u64> {
    let digits = found.value.split(|byte| *byte == b' ').next()?;
    std::str::from_utf8(digits).ok()?.parse().ok().filter(|number| found.value == value(key, *number))
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Read,
    Trap,
    Write,
}

struct Workload {
    connection: Connection,
    /// The number and version of each key's last write.
    last: BTreeMap<usize, (u64, Version)>,
    in_flight: BTreeMap<OpId, (usize, Step)>,
}

/// Reads all keys, then writes some of them until the power fails.
pub(crate) fn run(connection: Connection, mut rng: Rng) -> ! {
    let mut workload = Workload { connection, last: BTreeMap::new(), in_flight: BTreeMap::new() };
    for first in (0..KEYS).step_by(ACTIVE) {
        workload.drive((first..first + ACTIVE).map(|key| (key, Step::Read)).collect());
    }
    event::send([Event::Serving]);
    let first = rng.below(KEYS as u64) as usize;
    workload.drive((first..first + ACTIVE).map(|key| (key % KEYS, Step::Write)).collect());
    panic!("every write has failed");
}

impl Workload {
    /// Runs the given step for each key, and then each key's follow-up steps until none remain.
    fn drive(&mut self, mut next: Vec<(usize, Step)>) {
        while !next.is_empty() || !self.in_flight.is_empty() {
            next.drain(..).for_each(|(key, step)| self.submit(key, step));
            let mut events = Vec::new();
            let mut wait = self.connection.timeout();
            while let Some(completion) = self.connection.completion(std::mem::take(&mut wait)).unwrap() {
                let (key, step) = self.in_flight.remove(&completion.op).unwrap();
                let step = match completion.outcome {
                    Ok(answer) => self.handle_answer(key, step, answer, &mut events),
                    Err(error) => {
                        events.push(Event::Log(format!("{step:?} of key {key} failed: {error}")));
                        // After an unknown outcome, the key is not written again until the next boot has read it.
                        (error.is_definite() || matches!(step, Step::Read)).then_some(step)
                    }
                };
                next.extend(step.map(|step| (key, step)));
            }
            event::send(events);
        }
    }

    fn submit(&mut self, key: usize, step: Step) {
        let last = self.last.get(&key);
        let next = || value(key, last.map_or(1, |(number, _)| number + 1));
        let operation = match step {
            Step::Read => Operation::get(name(key)),
            Step::Trap => Operation::cas(name(key), Expect::Value(next().into()), TRAP),
            Step::Write if is_cas(key) => {
                Operation::cas(name(key), last.map_or(Expect::Absent, |(_, at)| Expect::Version(*at)), next())
            }
            Step::Write => Operation::put(name(key), next()),
        };
        self.in_flight.insert(self.connection.submit(operation).unwrap(), (key, step));
    }

    /// Checks an answer, adds the resulting event to `events`, and returns the key's next step.
    fn handle_answer(
        &mut self,
        key: usize,
        step: Step,
        answer: Answer,
        events: &mut Vec<Event>,
    ) -> Option<Step> {
        let last = self.last.get(&key).copied();
        let (event, next) = match (step, answer) {
            (Step::Read, Answer::Read { found: None, .. }) => (Event::Found(key, None), None),
            (Step::Read, Answer::Read { found: Some(found), .. }) => match number(key, &found) {
                Some(number) => (Event::Found(key, Some(self.note(key, number, found.version))), None),
                None => {
                    let start = String::from_utf8_lossy(&found.value[..found.value.len().min(SMALL)]);
                    (Event::Violation(format!("key {key} holds {start:?} at {}", found.version)), None)
                }
            },
            (Step::Trap, Answer::Applied { effect: Effect::Mismatch { actual }, .. })
                if actual.as_ref().map(|actual| actual.version) == last.map(|(_, at)| at) =>
            {
                return Some(Step::Write);
            }
            (Step::Write, Answer::Applied { effect: Effect::Written, at }) => {
                let write = self.note(key, last.map_or(1, |(number, _)| number + 1), at);
                (Event::Acknowledged(key, write), Some(if is_cas(key) { Step::Trap } else { Step::Write }))
            }
            (_, answer) => {
                (Event::Violation(format!("{step:?} of key {key} after {last:?}: {answer:?}")), None)
            }
        };
        events.push(event);
        next
    }

    fn note(&mut self, key: usize, number: u64, version: Version) -> Write {
        self.last.insert(key, (number, version));
        Write { number, index: version.index.0 }
    }
}
