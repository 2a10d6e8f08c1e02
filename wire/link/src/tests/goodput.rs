//! Tests of goodput, overhead, latency and fairness on a simulated high-latency path.

use haystack_base::time::Duration;

use super::bottleneck::{Line, Measured, measure};
use crate::{Congestion, Limits};

const TIME: Duration = Duration::from_secs(20);
/// In bytes per second.
const GIGABIT: u64 = 125_000_000;

fn by(congestion: Congestion) -> Limits {
    Limits { congestion, ..Limits::default() }
}

/// Checks each `(loss rate, minimum goodput in Mbit/s, maximum bytes sent per byte delivered)`.
fn hold(congestion: Congestion, bounds: [(f64, f64, f64); 4]) {
    let measured = bounds.map(|(loss, ..)| measure(Line::long(loss), [by(congestion)], TIME)[0].clone());
    println!("{measured:#?}");
    for ((loss, least, most), measured) in bounds.into_iter().zip(measured) {
        assert!(measured.goodput >= least, "{measured:?} at a loss of {loss}, and not {least} Mbit/s");
        assert!(measured.cost <= most, "{measured:?} at a loss of {loss}, and not {most} bytes for one");
    }
}

#[test]
#[ignore = "tests/run full-size"]
fn cubic_saturates_a_clean_path_and_backs_off_under_loss() {
    hold(Congestion::Cubic, [(0.0, 90.0, 1.10), (0.01, 2.6, 1.11), (0.05, 0.75, 1.16), (0.2, 0.17, 1.45)]);
}

#[test]
#[ignore = "tests/run full-size"]
fn model_controller_keeps_goodput_under_random_loss() {
    let bounds = [(0.0, 90.0), (0.01, 88.0), (0.05, 80.0), (0.2, 55.0)];
    hold(Congestion::Model, bounds.map(|(loss, least)| (loss, least, 1.10 / (1.0 - loss))));
}

#[test]
#[ignore = "tests/run full-size"]
fn consensus_messages_are_sent_within_2_ms_during_bulk_transfer() {
    for congestion in [Congestion::Cubic, Congestion::Model] {
        // Startup delays a few messages. In the short run they are more than 1 % of all messages, so check p95 there.
        for (time, percentile) in [(TIME / 4, 95), (TIME, 99)] {
            let [measured] = measure(Line::long(0.0), [by(congestion)], time);
            assert!(measured.held.percentile(percentile) <= Duration::from_millis(2), "{measured:?}");
        }
    }
}

#[test]
#[ignore = "tests/run full-size"]
fn model_controller_keeps_queueing_delay_low() {
    let slow = Line { rate: 125_000, queue: 64_000, ..Line::long(0.0) };
    // Allow more delay on the slow line, where transmitting a single packet at 1 Mbit/s takes 12 ms.
    for (line, most) in [(Line::long(0.0), 15), (slow, 50)] {
        let [measured] = measure(line, [by(Congestion::Model)], TIME);
        assert!(measured.late.percentile(95) <= Duration::from_millis(most), "{measured:?} on {line:?}");
        assert!(measured.goodput * 1e6 >= line.rate as f64 * 8.0 * 0.8, "{measured:?} on {line:?}");
    }
}

/// Runs competing links over one bottleneck and asserts that each gets `least` Mbit/s.
fn share<const LINKS: usize>(all: [Congestion; LINKS], least: f64) -> [Measured; LINKS] {
    let measured = measure(Line::long(0.0), all.map(by), TIME);
    assert!(measured.iter().all(|link| link.goodput >= least), "{all:?}: {measured:#?}");
    assert!(measured.iter().map(|link| link.goodput).sum::<f64>() >= 88.0, "{all:?}: {measured:#?}");
    measured
}

#[test]
#[ignore = "tests/run full-size"]
fn competing_links_share_the_bottleneck() {
    share([Congestion::Cubic, Congestion::Model], 15.0);
    share([Congestion::Cubic; 2], 30.0);
    let two = share([Congestion::Model; 2], 30.0);
    assert!(two.iter().all(|link| link.late.percentile(95) <= Duration::from_millis(20)), "{two:#?}");
    share([Congestion::Model; 4], 10.0);
}

#[test]
#[ignore = "tests/run full-size"]
fn reordering_does_not_reduce_goodput() {
    for congestion in [Congestion::Cubic, Congestion::Model] {
        for jitter in [1, 20] {
            let line = Line { jitter: Duration::from_millis(jitter), ..Line::long(0.0) };
            let [measured] = measure(line, [by(congestion)], TIME / 2);
            assert!(
                measured.goodput >= 80.0 && measured.cost <= 1.10,
                "{congestion}, {jitter} ms: {measured:?}"
            );
        }
    }
}

#[test]
#[ignore = "tests/run full-size"]
fn varying_delay_is_not_taken_for_a_queue() {
    for congestion in [Congestion::Cubic, Congestion::Model] {
        for round_trip in [4, 30, 60].map(Duration::from_millis) {
            let jitter = Duration::from_millis(28);
            let line = Line { round_trip, jitter, keeps_order: true, rate: 2_500_000, ..Line::long(0.0) };
            let [measured] = measure(line, [by(congestion)], TIME / 2);
            assert!(measured.goodput >= 16.0, "{congestion}, {round_trip:?}: {measured:?}");
        }
    }
}

#[test]
#[ignore = "tests/run full-size"]
fn cubic_keeps_a_short_path_busy_under_random_loss() {
    for (loss, least) in [(0.01, 350.0), (0.05, 400.0)] {
        let line = Line { rate: GIGABIT, round_trip: Duration::from_millis(1), ..Line::long(loss) };
        let [measured] = measure(line, [by(Congestion::Cubic)], TIME / 20);
        assert!(measured.goodput >= least, "{measured:?} at a loss of {loss}, and not {least} Mbit/s");
    }
}

#[test]
#[ignore = "tests/run full-size"]
fn cubic_does_not_flood_a_shallow_queue() {
    // The smaller queue holds under three packets per link, and is too short to show in the RTT. So its losses can pass
    // for random ones, and only their number limits the windows.
    for (queue, most) in [(64_000, 1.10), (16_000, 1.16)] {
        let line = Line { rate: GIGABIT, round_trip: Duration::from_micros(200), queue, ..Line::long(0.0) };
        let measured = measure(line, [by(Congestion::Cubic); 4], TIME / 20);
        assert!(measured.iter().all(|link| link.cost <= most && link.goodput >= 125.0), "{measured:#?}");
    }
}
