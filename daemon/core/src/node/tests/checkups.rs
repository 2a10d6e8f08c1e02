//! The findings that nodes tell their peers.

use haystack_wire::message::health::{Concern, Finding};

use super::*;

#[test]
fn all_peers_hear_of_findings_and_of_their_end() {
    let findings = [Concern::ReloadFailed, Concern::MemoryMode].map(Finding::of);
    let mut sim = NodeSim::new(0);
    for at in 0..3 {
        let config = Config::new(&format!("n{at}"), addr(at), (0..3).map(addr).collect());
        sim.add(Config { partitions: 1, ..config }, &[]);
    }
    sim.pass(Duration::from_secs(5));
    sim.until_whole(3);
    let mut report = |findings: &[Finding]| {
        sim.nodes[0].as_mut().unwrap().note_driver(Vec::new(), findings.to_vec());
        sim.pass(Duration::from_secs(5));
        let seen_by = |node: &Node| {
            Vec::from_iter(node.control.cluster().checkups().findings_of(sim.now, NodeId([1; 16])))
        };
        Vec::from_iter(sim.live().map(seen_by))
    };
    assert_eq!(report(&findings), [&findings[..]; 3]);
    assert!(report(&[]).iter().all(Vec::is_empty));
}
