//! Measures link goodput on a high-latency, lossy path. It runs in virtual time, so the figures are reproducible.

use std::time::Duration;

use haystack_wire::link::{Congestion, Limits};

use crate::bottleneck::{Line, measure};

/// Loss rates in percent.
const LOSSES: [u32; 4] = [0, 1, 5, 20];

/// Prints the results as a Markdown table.
pub(crate) fn run(duration: Duration) {
    println!(
        "| loss, both ways | congestion | goodput, Mbit/s | wire bytes per payload byte | class 1 queueing, p99 | \
         added delay, p95 | added delay, p99 |"
    );
    println!("|---|---|---|---|---|---|---|");
    for loss in LOSSES {
        for congestion in [Congestion::Cubic, Congestion::Model] {
            let limits = Limits { congestion, ..Limits::default() };
            let [measured] = measure(Line::long(f64::from(loss) / 100.0), [limits], duration);
            println!(
                "| {loss} % | {congestion} | {:.2} | {:.2} | {:.1?} | {:.1?} | {:.1?} |",
                measured.goodput,
                measured.cost,
                measured.held.percentile(99),
                measured.late.percentile(95),
                measured.late.percentile(99)
            );
        }
    }
}
