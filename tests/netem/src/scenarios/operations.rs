//! Counters, transactions, locks and a watch in a faulty network.

use std::time::Duration;

use haystack_e2e::operations::Workload;

use crate::report::Row;
use crate::stage::{Expected, Stage, with_low_priority};

/// Each client's pause between operations, long enough that the clients do not starve the daemons on a single CPU.
const PAUSE: Duration = Duration::from_millis(100);

/// Runs the mixed workload under loss, a one-way cut and a leader kill. Panics if a guarantee is violated.
pub(super) fn operations(_: u64) -> Vec<Row> {
    let mut stage = Stage::new(3, 4);
    let workload = with_low_priority(|| Workload::start(&stage.cluster.client(), PAUSE));
    stage.fault("all operations, loss 10 %, duplicated, reordered", Expected::silence(5), |stage| {
        stage.network.shape_all("loss random 10% duplicate 10% delay 3ms 2ms reorder 10%");
        stage.hold(4.0);
    });
    workload.until_progress();
    stage.fault("all operations, no daemon hears a leader", Expected::silence(5), |stage| {
        let leader = stage.leader();
        for host in stage.cluster.running().iter().filter(|host| **host != leader) {
            stage.network.cut(&leader, host);
        }
        stage.hold(3.0);
    });
    workload.until_progress();
    stage.fault("all operations, loss 5 %, a leader is killed", Expected::silence(8), |stage| {
        stage.network.shape_all("loss random 5%");
        let leader = stage.leader();
        stage.cluster.kill(&leader);
        stage.hold(3.0);
        stage.cluster.start(&leader);
    });
    workload.until_progress();
    eprintln!("  {:?}", workload.finish(&stage.cluster));
    stage.end()
}
