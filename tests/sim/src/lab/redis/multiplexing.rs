//! Each gateway has a connection on which commands arrive without waiting for replies. They must apply in their order.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use haystack_core::mutation::Mutations;
use haystack_kit::LinkFault;
use haystack_resp::Reply;

use super::progress::succeed;
use super::{GATEWAYS, connect, scenario, separate};
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::lab;
use crate::phases::workloads::await_gateways;
use crate::redis::connection::{Command, Connection, command, transaction};
use crate::redis::replies::{is_unavailable, number, numbers, unexpected};
use crate::scenario::gateways::{Gateways, default_bulk};
use crate::scenario::{MICROS, MILLIS, SECONDS};

const ROUND_TRIP: u64 = 20 * MILLIS;
const CALLERS: usize = 16;
/// One in this many uneven pushes is large.
const UNEVEN_PERIOD: usize = 23;
/// How often a client looks for replies.
const STEP: u64 = MILLIS;

/// What a connection sends. Its commands have consecutive numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shape {
    /// Native transactions, which replace a string with their number and return the previous one.
    Swaps,
    /// Jobs, which push their number.
    Pushes,
    /// Each push follows a removal of its number, which changes nothing unless it runs late.
    RemovalsAndPushes,
    /// Pushes, among which some commands copy a set of three members.
    UnevenPushes,
    /// Each command of another shape is the second one of a transaction, which a passive command follows.
    InTransactions(&'static Self),
}

impl Shape {
    fn commands(self, client: usize, at: usize) -> Vec<Command> {
        let line = self.plain().line(client, at);
        if self == self.plain() {
            return vec![command(&line)];
        }
        [transaction([format!("INCR calls{client}"), line]), vec![command("SELECT 0")]].concat()
    }

    fn line(self, client: usize, at: usize) -> String {
        match self {
            Self::Swaps => format!("SET last{client} {at} GET"),
            Self::RemovalsAndPushes if at % 2 == 1 => format!("LREM log{client} 0 {}", at + 1),
            Self::UnevenPushes if at.is_multiple_of(UNEVEN_PERIOD) => {
                format!("SUNIONSTORE other{client} three")
            }
            _ => format!("RPUSH log{client} {at}"),
        }
    }

    const fn plain(self) -> Self {
        if let Self::InTransactions(shape) = self { *shape } else { self }
    }

    /// The reply to the numbered command, given all replies to its [commands](Self::commands).
    fn reply(replies: &[Reply]) -> Result<Reply, Violation> {
        let is = |reply: &Reply, status: &str| matches!(reply, Reply::Status(it) if it == status);
        match replies {
            [reply] => Ok(reply.clone()),
            [multi, first, second, exec, select]
                if is(multi, "OK") && is(first, "QUEUED") && is(second, "QUEUED") && is(select, "OK") =>
            {
                match exec {
                    Reply::Array(items) if items.len() == 2 => Ok(items[1].clone()),
                    Reply::Error(_) => Ok(exec.clone()),
                    _ => Err(unexpected(exec)),
                }
            }
            _ => Err(unexpected(&Reply::Array(replies.to_vec()))),
        }
    }
}

/// A connection's replies, from that of command 1 on, each with its latency.
type Replies = Rc<RefCell<Vec<(Reply, u64)>>>;

async fn multiplex(mut io: Connection, client: usize, shape: Shape, pause: u64, replies: Replies) -> Check {
    let per_call = shape.commands(client, 0).len();
    let mut sent_at = Vec::new();
    let mut received = Vec::new();
    let mut next = 0;
    loop {
        let goes_on = io.sleep(STEP).await || io.unanswered() > 0;
        received.extend(io.take_replies());
        while received.len() >= per_call {
            let reply = Shape::reply(received.drain(..per_call).as_slice())?;
            let took = io.now() - sent_at[replies.borrow().len()];
            replies.borrow_mut().push((reply, took));
        }
        if !goes_on {
            return Ok(());
        }
        while io.sleep(0).await && next <= io.now() && io.unanswered() < CALLERS * per_call {
            sent_at.push(io.now());
            io.send(shape.commands(client, sent_at.len()));
            next = next.max(io.now() - STEP) + io.dice.below(2 * pause);
        }
    }
}

struct Shared {
    sim: Cluster,
    shape: Shape,
    replies: [Replies; GATEWAYS],
}

impl Shared {
    /// Starts connections that send a command after each `pause`, on average.
    fn new(
        seed: u64,
        (shape, pause): (Shape, u64),
        adjust: impl FnOnce(&mut Gateways),
        mutations: Mutations,
    ) -> Result<Self, Violation> {
        let mut scenario = scenario(seed, 1, mutations);
        scenario.network.link_delay = (Duration::from_micros(10), Duration::from_micros(100));
        let gateways = scenario.redis.as_mut().expect("the scenario has gateways");
        gateways.further_threads = seed as usize / 2 % 2;
        adjust(gateways);
        let mut sim = lab::start(seed, scenario, mutations)?;
        separate(&mut sim, ROUND_TRIP);
        sim.pass(SECONDS)?;
        let replies: [Replies; GATEWAYS] = Default::default();
        for (client, replies) in replies.iter().cloned().enumerate() {
            // The next connection goes to the second thread, if there is one.
            connect(&mut sim, client, |_| async { Ok(()) });
            connect(&mut sim, client, move |io| multiplex(io, client, shape, pause, replies));
        }
        sim.pass(500 * MILLIS + seed * 1_700 * MICROS)?;
        Ok(Self { sim, shape, replies })
    }

    /// Applies a fault to the links from each daemon to each gateway, or to those in the other direction.
    fn disturb(&mut self, fault: LinkFault, is_inbound: bool, duration: u64) -> Check {
        let world = &mut self.sim.world;
        let gateways = world.gateway_hosts();
        let links: Vec<_> = (world.daemons())
            .flat_map(|daemon| {
                gateways.clone().map(move |it| if is_inbound { (daemon, it) } else { (it, daemon) })
            })
            .collect();
        links.iter().for_each(|(from, to)| world.net.inject(*from, *to, fault));
        self.sim.pass(duration)?;
        links.iter().for_each(|(from, to)| self.sim.world.net.revert(*from, *to, fault));
        self.sim.pass(SECONDS)
    }

    fn finish(mut self) -> Check {
        self.sim.heal(|_| true);
        self.sim.world.stop_clients();
        await_gateways(&mut self.sim, "the last commands")?;
        self.sim.pass(2 * SECONDS)?;
        for (client, replies) in self.replies.iter().enumerate() {
            let replies: Vec<_> = replies.take().into_iter().map(|(reply, _)| reply).collect();
            ensure!(replies.len() > CALLERS, Live, "only {} commands were answered", replies.len());
            let shape = self.shape.plain();
            let has_transactions = shape != self.shape;
            connect(&mut self.sim, client, move |mut io| async move {
                if has_transactions {
                    let calls = succeed(&mut io, vec![command(&format!("GET calls{client}"))]).await?;
                    check_calls(number(&calls)?, &replies)?;
                }
                if shape == Shape::Swaps {
                    return check_swaps(&replies);
                }
                let log = succeed(&mut io, vec![command(&format!("LRANGE log{client} 0 -1"))]).await?;
                check_log(shape, &numbers(&log)?.unwrap_or_default(), &replies)
            });
        }
        await_gateways(&mut self.sim, "the final reads")
    }
}

/// The first command of a transaction must not apply if the transaction has failed for certain, nor apply twice.
fn check_calls(calls: i64, replies: &[Reply]) -> Check {
    let least = replies.iter().filter(|reply| !matches!(reply, Reply::Error(_))).count();
    let most = replies.iter().filter(|reply| !is_unavailable(reply)).count();
    ensure!(
        (least..=most).contains(&(calls as usize)),
        Once,
        "{calls} transactions began, not {least} to {most}"
    );
    Ok(())
}

/// Each swap must see the last acknowledged one, or a later one with an unknown outcome.
fn check_swaps(replies: &[Reply]) -> Check {
    let mut candidates = vec![0];
    for (at, reply) in (1..).zip(replies).filter(|(_, reply)| !is_unavailable(reply)) {
        if !matches!(reply, Reply::Error(_)) {
            let previous = number(reply)?;
            ensure!(
                candidates.contains(&previous),
                Linearizable,
                "swap {at} followed {previous}, not {candidates:?}"
            );
            candidates.clear();
        }
        candidates.push(at);
    }
    Ok(())
}

fn check_log(shape: Shape, log: &[i64], replies: &[Reply]) -> Check {
    let disorder = log.windows(2).find(|pair| pair[0] >= pair[1]);
    ensure!(disorder.is_none(), Linearizable, "the pushes {disorder:?} are neighbors");
    for (at, reply) in (1..).zip(replies) {
        let len = log.binary_search(&at).map_or(0, |index| index as i64 + 1);
        let is_removal = shape == Shape::RemovalsAndPushes && at % 2 == 1;
        match reply {
            _ if is_unavailable(reply) => {
                ensure!(len == 0, Definite, "push {at} was refused, but has applied")
            }
            Reply::Error(_) => {}
            _ if shape == Shape::UnevenPushes && (at as usize).is_multiple_of(UNEVEN_PERIOD) => {}
            _ if is_removal => {
                ensure!(number(reply)? == 0, Linearizable, "removal {at} ran after the next push")
            }
            _ => ensure!(number(reply)? == len, Linearizable, "push {at} returned {reply:?}, not {len}"),
        }
    }
    Ok(())
}

/// In a healthy cluster, a command takes about as long as on a connection of its own.
pub(crate) fn callers_on_one_connection(seed: u64, mutations: Mutations) -> Check {
    compare_latencies([Shape::Swaps, Shape::Pushes], seed, mutations)
}

/// The same holds for a transaction.
pub(crate) fn transactions_on_one_connection(seed: u64, mutations: Mutations) -> Check {
    compare_latencies([&Shape::Swaps, &Shape::Pushes].map(Shape::InTransactions), seed, mutations)
}

fn compare_latencies(shapes: [Shape; 2], seed: u64, mutations: Mutations) -> Check {
    for shape in shapes {
        let mut shared = Shared::new(seed, (shape, ROUND_TRIP / 4), |_| {}, mutations)?;
        let replies = Rc::clone(&shared.replies[shared.sim.world.leading_host()]);
        let before = replies.borrow().len();
        shared.sim.pass(SECONDS)?;
        let latencies: Vec<u64> = replies.borrow()[before..].iter().map(|(_, took)| *took).collect();
        let mean = latencies.iter().sum::<u64>() / latencies.len() as u64;
        let least = latencies.into_iter().min().unwrap_or(0);
        ensure!(mean <= least * 13 / 10, Progress, "{shape:?} take {mean} ns, although {least} ns suffice");
        shared.finish()?;
    }
    Ok(())
}

/// Commits reach the leader out of order.
pub(crate) fn early_units_that_overtake(seed: u64, mutations: Mutations) -> Check {
    [Shape::Swaps, Shape::Pushes].into_iter().try_for_each(|shape| {
        let mut shared = Shared::new(seed, (shape, ROUND_TRIP / 4), |_| {}, mutations)?;
        shared.disturb(LinkFault::Lossy(150_000), false, 2 * SECONDS)?;
        shared.finish()
    })
}

/// The gateways hear nothing for longer than the timeout, while their commits apply.
pub(crate) fn early_units_with_unknown_outcomes(seed: u64, mutations: Mutations) -> Check {
    lose_answers(&[Shape::RemovalsAndPushes, Shape::Swaps, Shape::Pushes], seed, mutations)
}

/// The same with transactions, of which each must get one error, behind the replies to its other requests.
pub(crate) fn merged_transactions_with_unknown_outcomes(seed: u64, mutations: Mutations) -> Check {
    lose_answers(&[&Shape::Swaps, &Shape::Pushes].map(Shape::InTransactions), seed, mutations)
}

fn lose_answers(shapes: &[Shape], seed: u64, mutations: Mutations) -> Check {
    shapes.iter().try_for_each(|&shape| {
        let mut shared = Shared::new(seed, (shape, ROUND_TRIP / 4), |_| {}, mutations)?;
        shared.disturb(LinkFault::Cut, true, 2 * SECONDS)?;
        shared.finish()
    })
}

/// A unit commits only the commands before one that must go to the bulk lane, so the next unit must not follow it.
pub(crate) fn early_units_behind_a_partial_commit(seed: u64, mutations: Mutations) -> Check {
    commit_in_parts(Shape::UnevenPushes, seed, mutations)
}

/// That command is the second one of a transaction, so the commit must end before the first.
pub(crate) fn merged_transactions_behind_a_partial_commit(seed: u64, mutations: Mutations) -> Check {
    commit_in_parts(Shape::InTransactions(&Shape::UnevenPushes), seed, mutations)
}

fn commit_in_parts(shape: Shape, seed: u64, mutations: Mutations) -> Check {
    let mut bulk = default_bulk();
    bulk.small.edited_rows = 2;
    let load = (shape, ROUND_TRIP / 8);
    let mut shared = Shared::new(seed, load, |it| it.bulk = Some(bulk), mutations)?;
    connect(&mut shared.sim, 0, |mut io| async move {
        succeed(&mut io, vec![command("SADD three 1 2 3")]).await.map(drop)
    });
    shared.sim.pass(2 * SECONDS)?;
    shared.finish()
}

/// The reports of the executor are lost again and again. A unit that changed nothing has no receipt, so its origin may run it again.
pub(crate) fn early_units_behind_a_lost_report(seed: u64, mutations: Mutations) -> Check {
    let mut shared = Shared::new(seed, (Shape::RemovalsAndPushes, ROUND_TRIP / 2), |_| {}, mutations)?;
    let leader = shared.sim.world.leading_host();
    for round in 0..6 {
        let origin = shared.sim.world.gateway_hosts().start + (leader + 1 + round % 2) % GATEWAYS;
        shared.sim.world.net.inject(leader, origin, LinkFault::Cut);
        shared.sim.pass(700 * MILLIS)?;
        shared.sim.world.net.revert(leader, origin, LinkFault::Cut);
        shared.sim.pass(SECONDS)?;
    }
    shared.finish()
}
