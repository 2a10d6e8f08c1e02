//! No library applies a write twice while its own daemon lives, or takes a failure for a commit.

use std::pin::Pin;
use std::task::{Context, Waker};
use std::time::Duration;

use haystack_core::mutation::Mutations;
use haystack_kit::{Dice, LinkFault};
use haystack_resp::Reply;

use super::progress::succeed;
use super::withdrawal::{links, withdrawing_scenario};
use super::{GATEWAYS, connect};
use crate::check::{Check, Violation, ensure};
use crate::clock::time;
use crate::cluster::Cluster;
use crate::lab::{self, set_paused};
use crate::phases::workloads::await_gateways;
use crate::redis::connection::{Command, command, transaction};
use crate::redis::libraries::{Client, LIBRARIES, Library, Outcome, until};
use crate::redis::replies::numbers;
use crate::scenario::{MILLIS, SECONDS};

/// A command that joins no run, so that each write of a pipeline takes a commit of its own.
const BARRIER: &str = "TIME";
/// The delay of a link. It gives a fault time to strike while a write is in flight.
const DELAY: Duration = Duration::from_millis(10);
/// How often the clients are polled.
const STEP: u64 = 5 * MILLIS;
/// The time from the start of a schedule to its fault.
const LEAD: u64 = 200 * MILLIS;
/// The connections of a client to each of two daemons.
const POOL: usize = 3;

/// What a client sends. It increments each of its keys once.
#[derive(Clone, Copy, Debug)]
enum Shape {
    /// This many increments, which cannot share a commit.
    Pipeline(usize),
    Transaction,
    WatchedTransaction,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    None,
    /// The other daemons stall for this long.
    Stall(u64),
    /// The clients' daemon is cut off.
    Cut,
    /// Another daemon stalls, and has the only replica of its partitions.
    LostPartition,
}

/// A client's keys, each with whether it was incremented, if the application believes to know that.
struct Report {
    client: String,
    keys: Vec<(String, Option<bool>)>,
}

type Run = Pin<Box<dyn Future<Output = Report>>>;

async fn run_client(mut client: Client, is_named: bool, shape: Shape, number: usize, start: u64) -> Report {
    if is_named {
        client.give_name().await;
    }
    until(|| start <= time()).await;
    let count = if let Shape::Pipeline(count) = shape { count } else { 2 };
    let keys: Vec<String> = (0..count).map(|at| format!("client{number}/{at}")).collect();
    let increments = keys.iter().map(|key| format!("INCR {key}"));
    let outcome = match shape {
        Shape::Pipeline(_) => {
            let pairs = increments.flat_map(|line| [command(&line), command(BARRIER)]);
            let commands: Vec<Command> = pairs.take(2 * count - 1).collect();
            client.pipeline(&commands).await
        }
        Shape::Transaction => client.transaction(None, &transaction(increments)).await,
        Shape::WatchedTransaction => client.transaction(Some(&keys[0]), &transaction(increments)).await,
    };
    let belief = |at: usize| match &outcome {
        Outcome::Replies(replies) => matches!(replies[2 * at], Some(Reply::Integer(_))).then_some(true),
        Outcome::Committed => Some(true),
        Outcome::Conflict => Some(false),
        Outcome::Raised => None,
    };
    Report {
        client: format!("{:?} (named: {is_named}) with {shape:?}", client.library),
        keys: keys.into_iter().enumerate().map(|(at, key)| (key, belief(at))).collect(),
    }
}

fn open_pool(sim: &mut Cluster, library: Library, zone: usize) -> Client {
    let mut pool = Vec::new();
    for at in 0..2 * POOL {
        connect(sim, zone + at / POOL, |io| {
            pool.push(io);
            async { Ok(()) }
        });
    }
    Client { library, pool }
}

fn set_fault(sim: &mut Cluster, fault: Fault, zone: usize, is_on: bool) {
    match fault {
        Fault::None => {}
        Fault::Stall(_) => (1..GATEWAYS).for_each(|other| set_paused(sim, (zone + other) % GATEWAYS, is_on)),
        Fault::LostPartition => set_paused(sim, (zone + 2) % GATEWAYS, is_on),
        Fault::Cut => {
            for [from, to] in
                links(&sim.world).into_iter().filter(|ends| ends.iter().any(|end| end.0 == zone))
            {
                if is_on {
                    sim.world.net.inject(from.1, to.1, LinkFault::Cut);
                } else {
                    sim.world.net.revert(from.1, to.1, LinkFault::Cut);
                }
            }
        }
    }
}

/// Polls the clients until this time, or until all have ended.
fn drive(sim: &mut Cluster, runs: &mut Vec<Run>, reports: &mut Vec<Report>, end: u64) -> Check {
    while !runs.is_empty() && time() < end {
        runs.retain_mut(|run| {
            let poll = run.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            poll.map(|report| reports.push(report)).is_pending()
        });
        sim.world.gateway_hosts().for_each(|at| sim.world.schedule_turn(at));
        sim.pass(STEP)?;
    }
    Ok(())
}

/// Runs every library, named and unnamed, with each shape around the start of a fault. Returns their reports once the
/// stored counters have confirmed them.
fn play(seed: u64, fault: Fault, shapes: &[Shape], mutations: Mutations) -> Result<Vec<Report>, Violation> {
    let is_replicated = !matches!(fault, Fault::LostPartition);
    let mut scenario =
        withdrawing_scenario(seed, if is_replicated { 1 } else { 3 }, is_replicated, mutations);
    scenario.network.link_delay = (DELAY, DELAY);
    let mut sim = lab::start(seed, scenario, mutations)?;
    await_gateways(&mut sim, "the first probes")?;
    let zone = (sim.world.leading_host() + usize::from(seed & 2 == 0)) % GATEWAYS;
    let fault_at = time() + LEAD;
    let mut dice = Dice::new(seed, "libraries");
    let mut runs: Vec<Run> = Vec::new();
    for library in LIBRARIES {
        for (is_named, shape) in shapes.iter().flat_map(|shape| [(true, *shape), (false, *shape)]) {
            let start = fault_at - dice.below(LEAD / 2);
            let client = open_pool(&mut sim, library, zone);
            runs.push(Box::pin(run_client(client, is_named, shape, runs.len(), start)));
        }
    }

    let mut reports = Vec::new();
    drive(&mut sim, &mut runs, &mut reports, fault_at)?;
    set_fault(&mut sim, fault, zone, true);
    let duration = if let Fault::Stall(duration) = fault { duration } else { 8 * SECONDS };
    drive(&mut sim, &mut runs, &mut reports, fault_at + duration)?;
    set_fault(&mut sim, fault, zone, false);
    drive(&mut sim, &mut runs, &mut reports, fault_at + 40 * SECONDS)?;
    ensure!(runs.is_empty(), Progress, "{} clients still wait for a reply", runs.len());

    // An uncertain write, or the rest of a pipeline that its client has given up on, may still apply.
    sim.pass(5 * SECONDS)?;
    await_gateways(&mut sim, "the return of the gateways")?;
    for report in &reports {
        audit(&mut sim, report);
    }
    await_gateways(&mut sim, "the audits")?;
    Ok(reports)
}

fn audit(sim: &mut Cluster, report: &Report) {
    let client = report.client.clone();
    let keys = report.keys.clone();
    connect(sim, 0, |mut io| async move {
        let names: Vec<&str> = keys.iter().map(|(key, _)| key.as_str()).collect();
        let values = numbers(&succeed(&mut io, vec![command(&format!("MGET {}", names.join(" ")))]).await?)?;
        for ((key, belief), value) in keys.iter().zip(values.into_iter().flatten()) {
            ensure!(value <= 1, Integrity, "{client} has incremented {key} {value} times");
            ensure!(
                belief.is_none_or(|it| it == (value == 1)),
                Integrity,
                "{client} is wrong about {key}, which is {value}"
            );
        }
        Ok(())
    });
}

/// The faults outlast the timeout, except that the short stall outlasts only the timeouts of some libraries.
fn fault_of(seed: u64) -> Fault {
    [Fault::Stall(4 * SECONDS), Fault::Cut, Fault::LostPartition, Fault::Stall(2_200 * MILLIS)]
        [seed as usize / 2 % 4]
}

pub(crate) fn pipelines_of_all_libraries(seed: u64, mutations: Mutations) -> Check {
    play(seed, fault_of(seed), &[Shape::Pipeline(1), Shape::Pipeline(6)].repeat(2), mutations).map(drop)
}

pub(crate) fn transactions_of_all_libraries(seed: u64, mutations: Mutations) -> Check {
    play(seed, fault_of(seed), &[Shape::Transaction, Shape::WatchedTransaction].repeat(3), mutations)
        .map(drop)
}

/// In a healthy cluster, a pipeline takes longer than some libraries wait. The others must get all their replies.
pub(crate) fn slow_pipelines_of_all_libraries(seed: u64, mutations: Mutations) -> Check {
    // A resend arrives after the end of the first, and while the second still runs.
    let shapes = [Shape::Pipeline(120), Shape::Pipeline(300)];
    let reports = play(seed, Fault::None, &shapes, mutations)?;
    let failed = reports.iter().filter(|report| report.keys.iter().any(|(_, belief)| belief.is_none()));
    let impatient = LIBRARIES.iter().filter(|library| library.limits_pipelines()).count();
    let failed: Vec<&str> = failed.map(|report| report.client.as_str()).collect();
    ensure!(
        failed.len() == 2 * shapes.len() * impatient,
        Progress,
        "the pipelines that failed are those of {failed:?}"
    );
    Ok(())
}

/// An impatient client closes its connection while that thread stands still, and its resend reaches another thread.
pub(crate) fn a_resend_to_another_thread(seed: u64, mutations: Mutations) -> Check {
    const STALL: u64 = 200 * MILLIS;
    let mut scenario = withdrawing_scenario(seed, 1, true, mutations);
    scenario.network.link_delay = (DELAY, DELAY);
    for gateways in scenario.redis.iter_mut() {
        gateways.further_threads = 1;
        gateways.thread_stall = STALL;
    }
    let mut sim = lab::start(seed, scenario, mutations)?;
    await_gateways(&mut sim, "the first probes")?;
    let keys: Vec<String> = (0..40).map(|at| format!("count{at}")).collect();
    let pipeline: Vec<Command> =
        keys.iter().flat_map(|key| [command(&format!("INCR {key}")), command(BARRIER)]).collect();
    // The first thread stands still in the second half of each period.
    let start = (time() + STALL).next_multiple_of(2 * STALL);
    let timeout = start + 3 * STALL + STALL / 10;
    let resend = pipeline.clone();
    connect(&mut sim, 0, move |io| async move {
        io.sleep(start - io.now()).await;
        io.send(pipeline);
        io.sleep(timeout - io.now()).await;
        io.close();
        Ok(())
    });
    connect(&mut sim, 0, move |io| async move {
        io.sleep(timeout + MILLIS - io.now()).await;
        io.send(resend);
        Ok(())
    });
    await_gateways(&mut sim, "the resend")?;
    sim.pass(5 * SECONDS)?;
    let keys = keys.into_iter().map(|key| (key, None)).collect();
    audit(&mut sim, &Report { client: "an impatient client".to_owned(), keys });
    await_gateways(&mut sim, "the audit")
}
