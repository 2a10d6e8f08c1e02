//! Asymmetric and partial network partitions.

use crate::report::Row;
use crate::stage::{Expected, Stage};

/// The hosts besides `leader`.
fn others(stage: &Stage, leader: &str) -> Vec<String> {
    stage.cluster.running().into_iter().filter(|host| host != leader).collect()
}

/// Cuts the leader's outgoing links to the other daemons, and then its incoming links.
pub(super) fn one_way(_: u64) -> Vec<Row> {
    let mut stage = Stage::new(3, 1);
    stage.fault("no daemon hears the leader", Expected::silence(4), |stage| {
        let leader = stage.leader();
        others(stage, &leader).iter().for_each(|host| stage.network.cut(&leader, host));
        stage.hold(4.0);
    });
    stage.fault("the leader hears no daemon", Expected::silence(4), |stage| {
        let leader = stage.leader();
        others(stage, &leader).iter().for_each(|host| stage.network.cut(host, &leader));
        stage.hold(4.0);
    });
    stage.end()
}

/// Two of three hosts can reach only the third.
pub(super) fn bridge(_: u64) -> Vec<Row> {
    let mut stage = Stage::new(3, 1);
    stage.fault("the leader reaches the bridge only", Expected::silence(4), |stage| {
        let leader = stage.leader();
        let bridge = &others(stage, &leader)[0];
        stage.network.cut_all_but(|from, _| from == bridge);
        stage.hold(4.0);
    });
    stage.fault("the bridge leads", Expected::silence(4), |stage| {
        let leader = stage.leader();
        stage.network.cut_all_but(|from, _| from == leader);
        stage.hold(4.0);
    });
    stage.end()
}

/// Partial partitions that stall leader election in other protocols (Ng et al., "Omni-Paxos", 2023).
pub(super) fn partial(_: u64) -> Vec<Row> {
    let mut stage = Stage::new(5, 1);
    stage.fault("star around a follower", Expected::silence(4), |stage| {
        let leader = stage.leader();
        let hub = &others(stage, &leader)[0];
        stage.network.cut_all_but(|from, _| from == hub);
        stage.hold(4.0);
    });
    stage.fault("star around a lagging follower, leader isolated", Expected::silence(4), |stage| {
        let leader = stage.leader();
        let hub = &others(stage, &leader)[0];
        // Isolate the hub long enough to miss log entries, but too briefly to be suspected.
        stage.network.cut_all_but(|from, to| from != hub && to != hub);
        stage.hold(0.15);
        stage.network.heal();
        stage.network.cut_all_but(|from, to| from == hub && to != leader);
        stage.hold(4.0);
    });
    stage.fault("chain with the leader at one end", Expected::silence(4), |stage| {
        let leader = stage.leader();
        let row: Vec<String> = [leader.clone()].into_iter().chain(others(stage, &leader)).collect();
        let place = |host: &str| row.iter().position(|other| other == host);
        stage.network.cut_all_but(|from, to| place(from) == place(to).map(|place| place + 1));
        stage.hold(4.0);
    });
    stage.end()
}
