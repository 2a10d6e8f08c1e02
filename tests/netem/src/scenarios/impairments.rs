//! Loss, delay, corruption and bandwidth limits on all links.

use crate::report::Row;
use crate::stage::{Expected, Stage};

/// Loss rates in percent, each with the longest outage in seconds that it may cause.
const LOSSES: [(u32, u64); 5] = [(1, 2), (5, 2), (10, 3), (20, 5), (30, 8)];
/// The mean length of a loss burst, in datagrams.
const BURST: f64 = 5.0;

/// Random loss, independent for each datagram.
pub(super) fn loss(_: u64) -> Vec<Row> {
    let mut stage = Stage::new(3, 4);
    for (percent, pause) in LOSSES {
        stage.fault(&format!("loss {percent} %"), Expected::silence(pause), |stage| {
            stage.network.shape_all(&format!("loss random {percent}%"));
            stage.hold(4.0);
        });
    }
    stage.end()
}

/// Burst loss in the Gilbert-Elliott model: the bad state drops every datagram, and the good state none.
pub(super) fn bursts(_: u64) -> Vec<Row> {
    let mut stage = Stage::new(3, 4);
    for (percent, pause) in LOSSES {
        stage.fault(&format!("loss {percent} % in bursts"), Expected::silence(pause), |stage| {
            let share = f64::from(percent) / 100.0;
            let ends = 100.0 / BURST;
            let begins = 100.0 / BURST * share / (1.0 - share);
            stage.network.shape_all(&format!("loss gemodel {begins:.3}% {ends:.3}% 100% 0%"));
            stage.hold(4.0);
        });
    }
    stage.end()
}

/// Delay with jitter and reordering, and then duplication.
pub(super) fn delay(_: u64) -> Vec<Row> {
    let mut stage = Stage::new(3, 4);
    stage.fault("delay 50 +- 20 ms, reordered", Expected::silence(3), |stage| {
        // The sender and the receiver each add half of the delay.
        stage.network.shape_all("delay 25ms 10ms distribution normal reorder 10% 25%");
        stage.hold(5.0);
    });
    stage.fault("duplication 10 %", Expected::silence(2), |stage| {
        stage.network.shape_all("duplicate 10%");
        stage.hold(4.0);
    });
    stage.end()
}

/// Corruption that the UDP checksum does not detect.
pub(super) fn corruption(_: u64) -> Vec<Row> {
    let mut stage = Stage::new(3, 4);
    let expected = Expected { drops: &["not_authentic"], ..Expected::silence(3) };
    stage.fault("corruption 10 %", expected, |stage| {
        stage.network.corrupt_all(10);
        stage.hold(4.0);
    });
    stage.end()
}

/// Low bandwidth during a snapshot transfer, and then a small path MTU.
pub(super) fn narrow(_: u64) -> Vec<Row> {
    let mut stage = Stage::new(3, 4);
    stage.large_values();
    stage.fault("1 Mbit/s, while a new process copies 400 kB", Expected::silence(8), |stage| {
        // The queue holds at most half a second of packets.
        stage.network.shape_all("rate 1mbit limit 50");
        stage.cluster.stop("n3");
        stage.cluster.start("n3");
        stage.until_healthy();
    });
    stage.fault("path MTU 1280, a black hole for more", Expected::silence(2), |stage| {
        stage.network.limit_packets(1280);
        stage.large_values();
        stage.hold(2.0);
    });
    stage.end()
}

/// 64 clients, first without and then with loss.
pub(super) fn writers(_: u64) -> Vec<Row> {
    let mut stage = Stage::with_many(3, 64);
    stage.fault("64 clients, nothing broken", Expected::silence(3), |stage| stage.hold(8.0));
    stage.fault("64 clients, loss 20 %", Expected::silence(10), |stage| {
        stage.network.shape_all("loss random 20%");
        stage.hold(8.0);
    });
    stage.end()
}
