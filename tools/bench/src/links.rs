//! What a link makes of a long path that loses, in virtual time: the same figures in every run.

use std::time::Duration;

use haystack_wire::link::{Congestion, Limits};

use crate::bottleneck::{Line, measure};

/// Chances that a datagram is lost, in hundredths.
const LOSSES: [u32; 4] = [0, 1, 5, 20];

/// Prints a table for documents.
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
