//! A wrong guess must not fail a script.

use super::*;
use crate::lab::set_paused;

#[test]
fn a_script_waits_for_the_slow_key_that_limits_its_loop() {
    let mut scenario = scenario(0, 3, Mutations::none());
    scenario.shape.degree = 1;
    let sim = &mut lab::start(0, scenario, Mutations::none()).unwrap();
    assert_eq!(summary(&ask(sim, 0, commands("MSET a 3 c 0"))), "OK");
    assert_eq!(summary(&ask(sim, 0, commands("MGET a c"))), "'3' '0'");
    let leader = sim.world.leader_of(sim.world.record.references.group_of(b"a").unwrap());
    let source =
        "local n = redis.call('GET', 'a') or 1e9 for i = 1, n do redis.call('GET', '{c}' .. i) end return n";
    set_paused(sim, leader, true);
    connect(sim, 0, |mut io| async move {
        assert_eq!(io.ask(vec![script("EVAL", source, "0")]).await?, Reply::Bulk("3".into()));
        Ok(())
    });
    sim.pass(500 * MILLIS).unwrap();
    set_paused(sim, leader, false);
    await_gateways(sim, "the script").unwrap();
}

/// The chain has more links than a script may have passes.
#[test]
#[ignore = "tests/run simulations"]
fn a_script_follows_a_long_chain_of_local_keys() {
    let mut scenario = scenario(0, 1, Mutations::none());
    scenario.redis.as_mut().unwrap().timeout = Duration::from_secs(10);
    let sim = &mut lab::start(0, scenario, Mutations::none()).unwrap();
    let leader = sim.world.leader_of(sim.world.record.references.group_of(b"1").unwrap());
    let mut eval = |source| summary(&ask(sim, leader, vec![script("EVAL", source, "0")]));
    eval("for i = 1, 1100 do redis.call('SET', i, i + 1) end");
    let walk = "local at = 1 while redis.call('EXISTS', at) == 1 do at = redis.call('GET', at) end return at";
    assert_eq!(eval(walk), "'1101'");
}
