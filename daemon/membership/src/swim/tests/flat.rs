//! Traffic per node does not grow with the cluster.

use super::harness::{Harness, SwimSim, seconds};

const MINUTES: u64 = 5;

/// Messages and bytes per second that one node sends in an idle cluster.
fn idle(nodes: usize) -> (f64, f64) {
    let mut sim = SwimSim::empty(nodes as u64);
    sim.shared.check_codec = nodes <= 32;
    for _ in 0..nodes {
        sim.join();
    }
    let took = sim.until(seconds(120), SwimSim::complete).expect("membership did not converge");
    sim.run(seconds(60));
    sim.reset();
    sim.run(seconds(MINUTES * 60));
    assert!(sim.complete());
    assert_eq!(sim.deaths(), []);
    let sent: u64 = sim.nodes.iter().map(|node| node.sent).sum();
    let bytes: u64 = sim.nodes.iter().map(|node| node.bytes).sum();
    let each = nodes as f64 * (MINUTES * 60) as f64;
    let rates = (sent as f64 / each, bytes as f64 / each);
    println!("{nodes} nodes: found in {took:?}, {:.3} messages/s, {:.1} B/s each", rates.0, rates.1);
    rates
}

#[test]
#[ignore = "tests/run full-size"]
fn idle_traffic_per_node_is_independent_of_cluster_size() {
    for nodes in [5, 32, 128] {
        let (messages, bytes) = idle(nodes);
        // One ping and one ack per second, plus a digest every 30 s.
        assert!((2.0..2.1).contains(&messages), "{messages} messages at {nodes} nodes");
        assert!(bytes <= 160.0, "{bytes} bytes at {nodes} nodes");
    }
}

#[test]
#[ignore = "tests/run models"]
fn idle_traffic_per_node_is_constant_up_to_512_nodes() {
    let (messages, bytes) = idle(512);
    assert!((2.0..2.1).contains(&messages) && bytes <= 160.0, "{messages} messages, {bytes} bytes");
    let mut sim = SwimSim::formed(2, 512);
    sim.shared.check_codec = false;
    sim.crash(100);
    let took = sim.until(seconds(120), |sim| sim.declared_dead(100)).expect("nobody sees the crash");
    println!("512 nodes: a crash is known everywhere after {took:?}");
    assert!(took <= seconds(40), "{took:?}");
}
