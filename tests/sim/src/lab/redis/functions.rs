//! A gateway's copy of a function library does not outlive the reply to its replacement, whatever the clocks do.

use std::cell::Cell;
use std::rc::Rc;

use haystack_core::mutation::Mutations;
use haystack_kit::LinkFault;
use haystack_resp::Reply;

use super::progress::succeed;
use super::withdrawal::links;
use super::{GATEWAYS, connect, scenario};
use crate::check::{Check, ensure};
use crate::lab;
use crate::phases::workloads::await_gateways;
use crate::redis::connection::{Command, command};
use crate::redis::replies::is_unavailable;
use crate::scenario::{MILLIS, SECONDS};

/// The function uses no key, so a gateway that is cut off could go on running it.
fn load(version: i64) -> Command {
    let source = format!(
        "#!lua name=l\nredis.register_function{{function_name='f', flags={{'no-writes'}}, callback=function() return {version} end}}"
    );
    [command("FUNCTION LOAD REPLACE"), vec![source]].concat()
}

/// A daemon whose client keeps calling a function is cut off just before another daemon replaces it. In half of
/// the runs, its gateway is suspended too, so that its clock shows no time to have passed.
pub(crate) fn a_library_replaced_behind_a_cut(seed: u64, mutations: Mutations) -> Check {
    let mut sim = lab::start(seed, scenario(seed, 1, mutations), mutations)?;
    connect(&mut sim, 0, |mut io| async move { succeed(&mut io, vec![load(1)]).await.map(drop) });
    await_gateways(&mut sim, "the first load")?;
    let leader = sim.world.leading_host();
    let zone = (leader + 1) % GATEWAYS;
    let [acknowledged, seen] = [1, 0].map(|version| Rc::new(Cell::new(version)));
    let oldest = Rc::clone(&acknowledged);
    let latest = Rc::clone(&seen);
    connect(&mut sim, zone, |mut io| async move {
        while latest.get() < 2 {
            let oldest = oldest.get();
            match io.ask(vec![command("FCALL f 0")]).await? {
                Reply::Integer(version) if version >= oldest => latest.set(version),
                reply => ensure!(
                    is_unavailable(&reply),
                    Linearizable,
                    "{reply:?} after version {oldest} was loaded"
                ),
            }
            io.sleep(5 * MILLIS).await;
        }
        Ok(())
    });
    sim.require(SECONDS, "the first call", |_| seen.get() == 1)?;
    sim.pass(seed * 40 * MILLIS)?;
    let cut =
        Vec::from_iter(links(&sim.world).into_iter().filter(|ends| ends.iter().any(|end| end.0 == zone)));
    cut.iter().for_each(|[from, to]| sim.world.net.inject(from.1, to.1, LinkFault::Cut));
    let suspended = (seed & 2 != 0).then(|| sim.world.gateway_hosts().start + zone);
    if let Some(at) = suspended {
        let now = sim.world.now();
        lab::set_paused(&mut sim, at, true);
        sim.world.hosts[at].clock.stop(now);
    }
    let loaded = Rc::clone(&acknowledged);
    connect(&mut sim, leader, |mut io| async move {
        succeed(&mut io, vec![load(2)]).await.map(|_| loaded.set(2))
    });
    sim.require(5 * SECONDS, "the replacement", |_| acknowledged.get() == 2)?;
    sim.pass(SECONDS)?;
    if let Some(at) = suspended {
        let now = sim.world.now();
        sim.world.hosts[at].clock.resume(now);
        lab::set_paused(&mut sim, at, false);
    }
    cut.iter().for_each(|[from, to]| sim.world.net.revert(from.1, to.1, LinkFault::Cut));
    await_gateways(&mut sim, "a call of the new version")
}
