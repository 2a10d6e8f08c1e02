//! Peers that are known only by their link.

use super::*;

/// Gossip may take seconds to tell of a founder.
#[test]
fn a_node_that_is_heard_on_its_link_is_not_suspected_before_gossip_tells_of_it() {
    let mut sim = NodeSim::new(3);
    sim.links_only = Some(2);
    sim.pass(Duration::from_secs(6));
    assert_eq!(sim.node(0).members().count(), 2);
    assert_eq!(sim.states(0), [NodeState::Up; 3]);
}
