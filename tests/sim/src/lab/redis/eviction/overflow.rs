//! Caches overflow beside protected keys, through faults and changes of the rules. Each connection has its own keys, so it
//! knows what each read may return.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use haystack_core::mutation::Mutations;
use haystack_resp::Reply;

use super::{LIMIT, VALUE_BYTES, evictions, scenario, set_rule};
use crate::check::{Check, Violation, ensure};
use crate::lab;
use crate::lab::redis::faults::{Fault, suffer};
use crate::lab::redis::{GATEWAYS, connect, separate};
use crate::phases::workloads::await_gateways;
use crate::redis::connection::{Command, Connection, command, transaction};
use crate::redis::replies::{is_unavailable, number};
use crate::scenario::{MILLIS, SECONDS};

/// The prefixes, each with its number of keys per connection. A key's chance is the same in all.
const PREFIXES: [(&str, u64); 4] = [("cache:", 200), ("ttl:", 30), ("flip:", 8), ("safe:", 8)];
/// The rule that comes and goes.
const FLIP: &str = "0:flip:";
const DEPTH: usize = 8;

/// What a connection knows about one of its keys.
#[derive(Debug, Default)]
struct Known {
    value: Option<u64>,
    /// Writes with an unknown outcome, which may yet apply.
    uncertain: Vec<u64>,
    /// The period throughout which no rule covers the value. 0 is for ever.
    protected_in: Option<u64>,
}

/// What the schedule tells the connections.
#[derive(Debug, Default)]
struct Progress {
    /// Odd from the confirmed removal of [`FLIP`] until it is added again.
    period: Cell<u64>,
    is_over: Cell<bool>,
}

pub(super) fn through_faults(seed: u64, nodes: usize, mutations: Mutations) -> Check {
    let sim = &mut lab::start(seed, scenario(seed | 1, nodes, 3, 1), mutations)?;
    ["0:cache:", "0:ttl:=volatile-lru"].into_iter().try_for_each(|rule| set_rule(sim, rule, true))?;
    separate(sim, 20 * MILLIS);
    let progress = Rc::new(Progress::default());
    for number in 0..GATEWAYS {
        let progress = Rc::clone(&progress);
        connect(sim, number, move |io| {
            Client { io, number, progress, keys: BTreeMap::new(), stamp: 0 }.run()
        });
    }
    for fault in [Fault::None, Fault::Split, Fault::Crash, Fault::Isolation, Fault::Blackout] {
        for exists in [true, false] {
            let period = progress.period.get();
            progress.period.set(period.next_multiple_of(2));
            set_rule(sim, FLIP, exists)?;
            progress.period.set(progress.period.get() + u64::from(!exists));
            let goal = evictions(&sim.world) + 60;
            sim.require(60 * SECONDS, "the caches overflow", |world| evictions(world) >= goal)?;
            if exists == (seed & 1 == 0) {
                suffer(sim, fault)?;
                sim.heal(|_| true);
                separate(sim, 20 * MILLIS);
            }
        }
    }
    progress.is_over.set(true);
    await_gateways(sim, "the clients")
}

struct Client {
    io: Connection,
    number: usize,
    progress: Rc<Progress>,
    keys: BTreeMap<String, Known>,
    stamp: u64,
}

impl Client {
    async fn run(mut self) -> Check {
        while !self.progress.is_over.get() {
            let keys = self.choose_keys();
            match self.io.dice.below(8) {
                0 | 1 => self.read(&keys).await?,
                2 => self.persist(&keys).await?,
                3 => self.write(&keys[..keys.len().min(3)], true).await?,
                _ => self.write(&keys, false).await?,
            }
            self.io.think().await;
        }
        let keys = Vec::from_iter(self.keys.keys().cloned());
        self.read(&keys).await
    }

    fn choose_keys(&mut self) -> Vec<String> {
        let total = PREFIXES.iter().map(|(_, count)| count).sum();
        let key = |_| {
            let mut all = PREFIXES.iter().flat_map(|(prefix, count)| (0..*count).map(move |at| (prefix, at)));
            let (prefix, at) = all.nth(self.io.dice.below(total) as usize).expect("it is below the total");
            format!("{prefix}{}:{at}", self.number)
        };
        let mut keys = Vec::from_iter((0..DEPTH).map(key));
        keys.sort();
        keys.dedup();
        keys
    }

    async fn write(&mut self, keys: &[String], is_atomic: bool) -> Check {
        self.stamp += 1;
        let period = self.progress.period.get();
        let line = |key: &String| {
            let is_large = key.starts_with("cache:") && self.io.dice.below(200) == 0;
            let width = if is_large { LIMIT as usize / 10 } else { VALUE_BYTES };
            format!(
                "SET {key} {:0width$}{}",
                self.stamp,
                if key.starts_with("ttl:") { " EX 9000" } else { "" }
            )
        };
        let lines = Vec::from_iter(keys.iter().map(line));
        let replies = if is_atomic {
            vec![self.io.ask(transaction(lines)).await?; keys.len()]
        } else {
            self.io.pipeline(lines.iter().map(|line| command(line)).collect()).await?
        };
        for (key, reply) in keys.iter().zip(replies).filter(|(_, reply)| !is_unavailable(reply)) {
            let known = self.keys.entry(key.clone()).or_default();
            if key.starts_with("ttl:") {
                known.protected_in = None;
            }
            if let Reply::Error(text) = reply {
                ensure!(text.starts_with("UNCERTAIN"), Memory, "a write of {key} has failed: {text}");
                known.uncertain.push(self.stamp);
                continue;
            }
            known.value = Some(self.stamp);
            let is_unruled = key.starts_with("flip:") && period % 2 == 1;
            known.protected_in =
                if key.starts_with("safe:") { Some(0) } else { is_unruled.then_some(period) };
        }
        Ok(())
    }

    async fn ask_each(&mut self, name: &str, keys: &[&String]) -> Result<Vec<Reply>, Violation> {
        let commands: Vec<Command> = keys.iter().map(|key| command(&format!("{name} {key}"))).collect();
        if commands.is_empty() { Ok(Vec::new()) } else { self.io.pipeline(commands).await }
    }

    async fn persist(&mut self, keys: &[String]) -> Check {
        let keys = Vec::from_iter(keys.iter().filter(|key| key.starts_with("ttl:")));
        for (key, reply) in keys.iter().zip(self.ask_each("PERSIST", &keys).await?) {
            let known = self.keys.entry((*key).clone()).or_default();
            if reply == Reply::Integer(1) && known.uncertain.is_empty() {
                known.protected_in = Some(0);
            }
        }
        Ok(())
    }

    async fn read(&mut self, keys: &[String]) -> Check {
        let replies = self.ask_each("GET", &Vec::from_iter(keys)).await?;
        for (key, reply) in keys.iter().zip(replies).filter(|(_, reply)| !is_unavailable(reply)) {
            let known = self.keys.entry(key.clone()).or_default();
            let found = (reply != Reply::Nil).then(|| number(&reply)).transpose()?;
            let found = found.map(i64::unsigned_abs);
            let is_protected =
                known.protected_in.is_some_and(|it| it == 0 || it == self.progress.period.get());
            ensure!(found.is_some() || !is_protected, Memory, "{key} has vanished, and no rule covers it");
            let is_possible = found.is_none_or(|it| known.value == found || known.uncertain.contains(&it));
            ensure!(is_possible, Linearizable, "{key} holds {found:?} after {known:?}");
            known.uncertain.retain(|stamp| Some(*stamp) != found);
            known.value = found;
        }
        Ok(())
    }
}
