//! Host faults: outages, pauses, address changes and clock steps.

use std::time::UNIX_EPOCH;

use crate::report::Row;
use crate::sentinel::seconds_until;
use crate::stage::{Expected, Stage};

/// Cuts all links between the daemons at once.
pub(super) fn blackout(_: u64) -> Vec<Row> {
    let mut stage = Stage::new(3, 4);
    stage.fault("no daemon reaches another, for 5 s", Expected::silence(5 + 4), |stage| {
        stage.network.cut_all_but(|_, _| false);
        stage.hold(5.0);
    });
    stage.end()
}

/// Takes the leader's link down and up repeatedly.
pub(super) fn flapping(_: u64) -> Vec<Row> {
    let mut stage = Stage::new(3, 1);
    stage.fault("the leader's link fails every other 0.4 s", Expected::silence(5), |stage| {
        let leader = stage.leader();
        for _ in 0..8 {
            stage.network.unplug(&leader);
            stage.hold(0.4);
            stage.network.heal();
            stage.hold(0.4);
        }
    });
    stage.end()
}

/// Pauses the leader with SIGSTOP, and resumes it.
pub(super) fn pause(_: u64) -> Vec<Row> {
    let mut stage = Stage::new(3, 1);
    stage.fault("the leader is paused for 4 s", Expected::silence(4), |stage| {
        let leader = stage.leader();
        stage.cluster.signal(&leader, "STOP");
        stage.hold(4.0);
        stage.cluster.signal(&leader, "CONT");
    });
    stage.end()
}

/// A host that gets another address, as from DHCP.
pub(super) fn address(_: u64) -> Vec<Row> {
    let mut stage = Stage::new(3, 1);
    stage.fault("the leader's host gets another address", Expected::silence(5), |stage| {
        let leader = stage.leader();
        stage.network.move_address(&leader);
        stage.hold(2.0);
        // The node serves from its new address, but still advertises the configured one.
        stage.cluster.poll_json(&["status"], |status| {
            let problems = &status["problems"];
            problems[0].to_string().contains("advertised address") && problems[1].is_null()
        });
        stage.network.restore_address(&leader);
        stage.until_healthy();
    });
    stage.end()
}

/// Steps the leader's wall clock a day ahead, and then a day behind. Dates must keep their meaning.
pub(super) fn clock(_: u64) -> Vec<Row> {
    let mut stage = Stage::with_clocks(3, 1);
    for (name, seconds) in [("forwards", 86_400), ("back", -86_400)] {
        stage.fault(&format!("the leader's clock is set {name} by a day"), Expected::silence(2), |stage| {
            let leader = stage.leader();
            stage.set_clock(&leader, seconds);
            stage.cluster.poll_json(&["status"], |status| {
                status["problems"].to_string().contains("has a clock that is")
            });
            let in_an_hour = UNIX_EPOCH.elapsed().unwrap().as_secs() + 3600;
            let ttl = seconds_until(stage.network.address(&leader), in_an_hour).unwrap();
            assert!((3000..3700).contains(&ttl), "a key that expires in an hour has {ttl} s to live");
            stage.set_clock(&leader, 0);
        });
    }
    stage.end()
}
