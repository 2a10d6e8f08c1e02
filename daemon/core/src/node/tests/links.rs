//! Peers that are known only by their link.

use super::*;

/// Gossip may take seconds to report an initial member, so a working link must be enough to keep the member up.
#[test]
fn linked_peer_unknown_to_gossip_is_not_suspected() {
    let mut sim = NodeSim::new(3);
    sim.links_only = Some(2);
    sim.pass(Duration::from_secs(6));
    assert_eq!(sim.node(0).members().count(), 2);
    assert_eq!(sim.states(0), [NodeState::Up; 3]);
}
