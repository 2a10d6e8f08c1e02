//! `WATCH` must notice an absent key that is set and deleted again at any moment before `EXEC` takes effect.

use std::cell::{Cell, OnceCell};
use std::rc::Rc;
use std::time::Duration;

use haystack_core::mutation::Mutations;
use haystack_resp::Reply;

use super::{connect, scenario};
use crate::check::{Check, ensure};
use crate::cluster::Cluster;
use crate::lab::operations::{step_until, while_stalled};
use crate::lab::{self, keep_links};
use crate::phases::workloads::await_gateways;
use crate::redis::connection::{command, transaction};
use crate::scenario::{MICROS, MILLIS, SECONDS};

/// The hash tags of the watched key and of the written key: in one partition, and with either key in the primary.
const LAYOUTS: [(&str, &str); 3] = [("{a}", "{a}"), ("{a}", "{b}"), ("{b}", "{a}")];

/// What happens while the watcher's gateway is stalled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Meanwhile {
    /// The watched key is set and deleted.
    Pulse,
    /// The same, and then its partition's leader is cut off.
    PulseAndFailover,
    /// Another key of the same slot is set and deleted.
    UnrelatedPulse,
}

pub(crate) fn a_key_that_comes_and_goes_during_exec(seed: u64, mutations: Mutations) -> Check {
    let mut scenario = scenario(seed, 2, mutations);
    scenario.redis.iter_mut().for_each(|gateways| gateways.timeout = Duration::from_secs(20));
    let sim = &mut lab::start(seed, scenario, mutations)?;
    for meanwhile in [Meanwhile::UnrelatedPulse, Meanwhile::Pulse, Meanwhile::PulseAndFailover] {
        for layout in LAYOUTS {
            (0..12).try_for_each(|step| race(sim, layout, step * step * 30 * MICROS, meanwhile))?;
        }
    }
    Ok(())
}

/// Stalls a gateway `delay` after it has answered `WATCH`. Another gateway's transaction then sets and deletes a key,
/// and reads whether the watcher's `EXEC` has taken effect.
fn race(sim: &mut Cluster, tags: (&str, &str), delay: u64, meanwhile: Meanwhile) -> Check {
    let round = sim.world.now();
    let watched = format!("{}watched{round}", tags.0);
    let written = format!("{}written{round}", tags.1);
    let pulsed =
        if meanwhile == Meanwhile::UnrelatedPulse { format!("{watched}.other") } else { watched.clone() };
    let watch = command(&format!("WATCH {watched}"));
    let write = transaction([format!("SET {written} 1")]);
    let pulse =
        transaction([format!("SET {pulsed} 1"), format!("DEL {pulsed}"), format!("EXISTS {written}")]);

    let is_watching = Rc::new(Cell::new(false));
    let replies = Rc::<[OnceCell<Reply>; 2]>::default();
    let flag = Rc::clone(&is_watching);
    let of_watcher = Rc::clone(&replies);
    let of_other = Rc::clone(&replies);
    connect(sim, 0, |mut io| async move {
        io.ask(vec![watch]).await?;
        flag.set(true);
        let _ = of_watcher[0].set(io.ask(write).await?);
        Ok(())
    });
    step_until(sim, "WATCH is answered", |_| is_watching.get())?;
    sim.pass(delay)?;
    while_stalled(sim, 1, |sim| {
        connect(sim, 1, |mut io| async move {
            let _ = of_other[1].set(io.ask(pulse).await?);
            Ok(())
        });
        sim.pass(50 * MILLIS)?;
        if meanwhile == Meanwhile::PulseAndFailover {
            let group = sim.world.record.references.group_of(watched.as_bytes());
            let leader = sim.world.leader_of(group.expect("every key has a partition"));
            keep_links(sim, |from, to| from != leader && to != leader);
            sim.pass(2 * SECONDS)?;
            sim.heal(|_| true);
            sim.pass(2 * SECONDS)?;
        }
        Ok(())
    })?;
    await_gateways(sim, "the transactions")?;

    let is_right = match (replies[0].get(), replies[1].get()) {
        (Some(exec @ (Reply::Array(_) | Reply::NilArray)), Some(Reply::Array(other))) => {
            let must_abort = pulsed == watched && other.last() == Some(&Reply::Integer(0));
            (*exec == Reply::NilArray) == must_abort
        }
        _ => false,
    };
    ensure!(
        is_right,
        Integrity,
        "{meanwhile:?} {delay} ns after WATCH, with {tags:?}: the replies are {replies:?}"
    );
    Ok(())
}
