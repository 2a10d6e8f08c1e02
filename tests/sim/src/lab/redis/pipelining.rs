//! Clients in three zones keep pipelined commits on one list in flight. Every reply must agree with the final list.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use haystack_core::mutation::Mutations;
use haystack_kit::LinkFault;
use haystack_resp::Reply;

use super::progress::succeed;
use super::{GATEWAYS, connect, scenario, separate};
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::lab::{self, keep_links, split};
use crate::phases::workloads::await_gateways;
use crate::redis::connection::{Connection, command, script};
use crate::redis::replies::{is_unavailable, number};
use crate::scenario::{MICROS, MILLIS, SECONDS, Scenario};

const ROUND_TRIP: u64 = 20 * MILLIS;
const CLIENTS: usize = 9;
/// The list and the counter. A split separates them.
const KEYS: &str = "2 {a}log {b}count";
/// Appends a unique word with the next count, and creates a key for each element.
const PUSH: &str = "local count = redis.call('INCR', KEYS[2]) local item = ARGV[1] .. ':' .. count \
    local len = redis.call('RPUSH', KEYS[1], item) redis.call('SET', '{a}item' .. len, 1) return {len, item, count}";
/// These may write, and so wait in the same queues, but do not.
const PEEK: &str = "return {redis.call('LLEN', KEYS[1]), redis.call('LINDEX', KEYS[1], -1)}";
const LIST: &str = "return {redis.call('LLEN', KEYS[1]), #redis.call('KEYS', '{a}item*')}";
/// The scripts from which clients choose. A listing waits for the whole commit pipeline, and so keeps it short.
const DEEP_PIPELINES: &[&str] = &[PUSH, PUSH, PEEK];
const LISTINGS: &[&str] = &[PUSH, PUSH, PUSH, PUSH, PUSH, LIST];

/// What the clients were told.
#[derive(Default)]
struct Replies {
    /// Elements, each with the length of the list when it was the last.
    elements: Vec<(i64, Bytes)>,
    counts: BTreeSet<i64>,
    /// The words of the pushes that had no effect.
    refused: BTreeSet<String>,
    has_faults: bool,
}

impl Replies {
    fn add_count(&mut self, reply: &Reply) -> Check {
        ensure!(self.counts.insert(number(reply)?), Counter, "two increments returned {reply:?}");
        Ok(())
    }
}

struct CommitPipeline {
    sim: Cluster,
    replies: Rc<RefCell<Replies>>,
}

fn start(seed: u64, mutations: Mutations, adjust: impl FnOnce(&mut Scenario)) -> Result<Cluster, Violation> {
    let mut scenario = scenario(seed, 1, mutations);
    adjust(&mut scenario);
    scenario.network.link_delay = (Duration::from_micros(10), Duration::from_micros(100));
    let mut sim = lab::start(seed, scenario, mutations)?;
    separate(&mut sim, ROUND_TRIP);
    sim.pass(SECONDS)?;
    Ok(sim)
}

async fn use_list(
    mut io: Connection,
    client: usize,
    sources: &[&str],
    replies: Rc<RefCell<Replies>>,
) -> Check {
    for round in 0.. {
        let pause = io.dice.below(ROUND_TRIP);
        if !io.sleep(pause).await {
            break;
        }
        let word = format!("{client}.{round}");
        let source = sources[io.dice.index(sources.len())];
        let reply = io.ask(vec![script("EVAL", source, &format!("{KEYS} {word}"))]).await?;
        let mut replies = replies.borrow_mut();
        let Reply::Array(items) = &reply else {
            ensure!(replies.has_faults, Progress, "a script failed in a healthy cluster: {reply:?}");
            replies.refused.extend(is_unavailable(&reply).then_some(word));
            continue;
        };
        let len = number(&items[0])?;
        match &items[1] {
            Reply::Bulk(item) => replies.elements.push((len, item.clone())),
            listed => {
                ensure!(number(listed)? == len, Listing, "{listed:?} keys were listed for {len} elements")
            }
        }
        items.get(2).map_or(Ok(()), |count| replies.add_count(count))?;
    }
    Ok(())
}

impl CommitPipeline {
    fn new(
        seed: u64,
        sources: &'static [&str],
        has_faults: bool,
        mutations: Mutations,
    ) -> Result<Self, Violation> {
        let mut sim = start(seed, mutations, |_| {})?;
        let replies = Rc::new(RefCell::new(Replies { has_faults, ..Replies::default() }));
        for client in 0..CLIENTS {
            let replies = Rc::clone(&replies);
            connect(&mut sim, client, move |io| use_list(io, client, sources, replies));
        }
        sim.pass(300 * MILLIS + seed * 1_700 * MICROS)?;
        Ok(Self { sim, replies })
    }

    fn executor(&self) -> usize {
        self.sim.world.gateway_hosts().start + self.sim.world.leading_host() % GATEWAYS
    }

    fn finish(mut self) -> Check {
        self.sim.heal(|_| true);
        self.sim.pass(200 * MILLIS)?;
        self.sim.world.stop_clients();
        await_gateways(&mut self.sim, "the scripts")?;
        self.sim.pass(2 * SECONDS)?;
        connect(&mut self.sim, 0, move |mut io| async move {
            let Reply::Array(log) = succeed(&mut io, vec![command("LRANGE {a}log 0 -1")]).await? else {
                unreachable!("LRANGE returns an array")
            };
            check_log(&log, &self.replies.borrow())
        });
        await_gateways(&mut self.sim, "the final read")
    }
}

fn check_log(log: &[Reply], replies: &Replies) -> Check {
    ensure!(log.len() > CLIENTS, Live, "only {} scripts ran", log.len());
    for (len, item) in &replies.elements {
        let stored = log.get(*len as usize - 1);
        ensure!(
            stored == Some(&Reply::Bulk(item.clone())),
            Linearizable,
            "element {len} is {stored:?}, not {item:?}"
        );
    }
    let mut words = BTreeSet::new();
    for item in log {
        let Reply::Bulk(item) = item else { unreachable!("a list has strings") };
        let word = String::from_utf8_lossy(item).split(':').take(1).collect::<String>();
        ensure!(
            !replies.refused.contains(&word),
            Definite,
            "the push of {word} was refused, but has applied"
        );
        ensure!(words.insert(word), Once, "{item:?} was pushed twice");
    }
    Ok(())
}

/// A write from outside the commit pipeline lands in its middle. The commits behind it fail, and their scripts run again.
pub(crate) fn a_write_between_pipelined_commits(seed: u64, mutations: Mutations) -> Check {
    write_from_outside(CommitPipeline::new(seed, DEEP_PIPELINES, false, mutations)?)
}

/// The same while listings wait for the commits that fail.
pub(crate) fn listings_behind_a_failed_commit(seed: u64, mutations: Mutations) -> Check {
    write_from_outside(CommitPipeline::new(seed, LISTINGS, false, mutations)?)
}

fn write_from_outside(mut pipeline: CommitPipeline) -> Check {
    for gateway in 0..GATEWAYS {
        let replies = Rc::clone(&pipeline.replies);
        connect(&mut pipeline.sim, gateway, |mut io| async move {
            let count = succeed(&mut io, vec![command("INCR {b}count")]).await?;
            replies.borrow_mut().add_count(&count)
        });
        // For a second after a conflict, optimistic transactions take latches instead of pipelining their commits.
        pipeline.sim.pass(1_300 * MILLIS)?;
    }
    pipeline.finish()
}

/// The executor gets its leader's answers out of order, so a read may show a commit that it believes to be in flight.
pub(crate) fn late_verdicts_of_pipelined_commits(seed: u64, mutations: Mutations) -> Check {
    let mut pipeline = CommitPipeline::new(seed, DEEP_PIPELINES, true, mutations)?;
    let leader = pipeline.sim.world.leading_host();
    let executor = pipeline.executor();
    pipeline.sim.world.net.inject(leader, executor, LinkFault::Lossy(100_000));
    pipeline.sim.pass(2 * SECONDS)?;
    pipeline.finish()
}

/// The executor hears nothing for longer than the timeout, while its commits apply.
pub(crate) fn unknown_outcomes_of_pipelined_commits(seed: u64, mutations: Mutations) -> Check {
    let mut pipeline = CommitPipeline::new(seed, DEEP_PIPELINES, true, mutations)?;
    let executor = pipeline.executor();
    pipeline.sim.world.daemons().for_each(|daemon| pipeline.sim.world.net.cut(daemon, executor));
    pipeline.sim.pass(2 * SECONDS)?;
    pipeline.finish()
}

/// The leader is cut off from its followers, which have only the start of the commit pipeline.
pub(crate) fn a_leader_change_between_commits(seed: u64, mutations: Mutations) -> Check {
    let mut pipeline = CommitPipeline::new(seed, DEEP_PIPELINES, true, mutations)?;
    let leader = pipeline.sim.world.leading_host();
    keep_links(&mut pipeline.sim, |from, to| from != leader && to != leader);
    pipeline.sim.pass(3 * SECONDS)?;
    pipeline.finish()
}

/// A split separates the keys of the commits in flight.
pub(crate) fn a_split_between_pipelined_commits(seed: u64, mutations: Mutations) -> Check {
    let mut pipeline = CommitPipeline::new(seed, DEEP_PIPELINES, true, mutations)?;
    split(&mut pipeline.sim)?;
    pipeline.sim.pass(SECONDS)?;
    pipeline.finish()
}

/// Until its predecessors are applied, a pipelined commit seems to change nothing. It must still respect the memory limit.
pub(crate) fn pipelined_commits_into_a_full_store(seed: u64, mutations: Mutations) -> Check {
    const LIMIT: u64 = 128 << 10;
    let mut sim = start(seed, mutations, |scenario| scenario.memory_limit = Some(LIMIT))?;
    let leader = sim.world.leading_host();
    for _ in 0..CLIENTS {
        connect(&mut sim, leader, |mut io| async move {
            let push = command(&format!("RPUSH log {}", "v".repeat(1000)));
            loop {
                let pause = io.dice.below(ROUND_TRIP);
                io.sleep(pause).await;
                match io.ask(vec![push.clone()]).await? {
                    Reply::Error(text) if text.starts_with("OOM") => return Ok(()),
                    // The largest of the daemons' limits is four times the smallest.
                    reply => {
                        ensure!(number(&reply)? < 4 * LIMIT as i64 / 1000, Integrity, "the store overflows")
                    }
                }
            }
        });
    }
    await_gateways(&mut sim, "the pushes")
}
