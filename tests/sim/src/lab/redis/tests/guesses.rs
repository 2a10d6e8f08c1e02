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
