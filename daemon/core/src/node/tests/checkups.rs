//! The findings that nodes tell their peers.

use haystack_wire::level::Feature;
use haystack_wire::message::health::{Concern, Finding};

use super::*;

/// A node of the previous release would drop a whole checkup with a concern that it does not know.
#[test]
fn each_peer_hears_only_of_the_concerns_that_it_knows() {
    let findings = [Concern::ReloadFailed, Concern::MemoryMode].map(Finding::of);
    let mut sim = NodeSim::new(0);
    for at in 0..3 {
        let config = Config::new(&format!("n{at}"), addr(at), (0..3).map(addr).collect());
        let feature_level =
            if at == 2 { Feature::MemoryModeConcern.level().previous() } else { config.feature_level };
        sim.add(Config { partitions: 1, feature_level, ..config }, &[]);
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
    assert_eq!(report(&findings), [&findings[..], &findings[..], &findings[..1]]);
    assert!(report(&[]).iter().all(Vec::is_empty));
}
