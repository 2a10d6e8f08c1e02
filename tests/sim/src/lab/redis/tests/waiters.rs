//! Blocked clients when their gateway is isolated, and when the workload ends.

use haystack_resp::Service;

use super::*;
use crate::redis::wakeups;
use crate::scenario::{MICROS, SECONDS};
use crate::world::World;

fn start(redelivers: bool) -> Cluster {
    let mut scenario = scenario(0, 1, Mutations::none());
    let gateways = scenario.redis.as_mut().unwrap();
    gateways.withdraws = true;
    gateways.redelivers = redelivers;
    let mut sim = lab::start(0, scenario, Mutations::none()).unwrap();
    await_gateways(&mut sim, "the first probes").unwrap();
    sim
}

/// Cuts the first gateway off as soon as a write has been applied, and heals it once it has withdrawn.
fn isolate_at_next_commit(sim: &mut Cluster) {
    let applied = |world: &World| world.stores().map(|store| store.applied()).max();
    let before = applied(&sim.world);
    let gateway = sim.world.gateway_hosts().start;
    let until = sim.world.now() + SECONDS;
    while applied(&sim.world) == before {
        assert!(sim.world.now() < until, "nothing was committed");
        sim.pass(5 * MICROS).unwrap();
    }
    sim.world.daemons().for_each(|daemon| sim.world.net.cut(daemon, gateway));
    sim.require(
        5 * SECONDS,
        "the gateway withdraws",
        |world| matches!(&world.hosts[gateway].process, Process::Gateway(it) if it.is(Service::Isolated)),
    )
    .unwrap();
    sim.pass(2 * SECONDS).unwrap();
    sim.heal(|_| true);
    await_gateways(sim, "the blocked commands").unwrap();
}

/// A library would resend after a silent close, and so move or read a second element.
#[test]
#[ignore = "tests/run simulations"]
fn an_isolated_gateway_reports_a_blocking_write_unless_its_element_returns() {
    let group = "XREADGROUP GROUP workers c BLOCK 0 STREAMS stream >";
    for (redelivers, line, expected, left) in [
        (true, "BLMOVE list moved LEFT RIGHT 0", Some("UNCERTAIN"), "1 1"),
        (true, group, Some("UNCERTAIN"), "2 0"),
        (true, "BRPOP list 0", None, "2 0"),
        (false, "BRPOP list 0", Some("UNCERTAIN"), "2 0"),
    ] {
        let sim = &mut start(redelivers);
        let setup = "XGROUP CREATE stream workers 0 MKSTREAM; XADD stream * job 1; RPUSH list 1 2";
        assert_eq!(ask(sim, 0, commands(setup)), Reply::Integer(2));
        sim.pass(SECONDS).unwrap();
        let reply = Rc::new(RefCell::new(None));
        let slot = Rc::clone(&reply);
        connect(sim, 0, |mut io| async move {
            slot.replace(Some(summary(&io.ask(commands(line)).await?)));
            Ok(())
        });
        isolate_at_next_commit(sim);
        assert_eq!(reply.take().as_deref(), expected, "{line}");
        sim.pass(5 * SECONDS).unwrap();
        assert_eq!(summary(&ask(sim, 1, commands("MULTI; LLEN list; LLEN moved; EXEC"))), left, "{line}");
    }
}

/// Some rounds end while the client creates its consumer group.
#[test]
#[ignore = "tests/run simulations"]
fn the_wakeup_workload_serves_its_last_client_whenever_it_ends() {
    let sim = &mut start(false);
    for round in 0..100 {
        sim.injector.calm = false;
        connect(sim, 0, wakeups::wait);
        connect(sim, 1, wakeups::wake);
        sim.pass(MILLIS + round * 50 * MICROS).unwrap();
        sim.injector.calm = true;
        await_gateways(sim, "the blocked commands").unwrap();
    }
}
