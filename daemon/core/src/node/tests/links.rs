//! Links that are full, and links that are all there is of a peer.

use haystack_wire::frame::Class;
use haystack_wire::message::PeerMessage;
use haystack_wire::message::broadcast::BroadcastMessage;

use super::*;

const GROUP: GroupId = GroupId(1);

/// The first of three founders, whose full link to the second has refused a message of a group, and both their names.
fn refused() -> (World, NodeId, LinkId) {
    let mut world = World::new(3);
    world.pass(Duration::from_secs(3));
    let (now, to) = (world.now, world.node(1).id());
    let Node { endpoint, outbox, stats, .. } = world.nodes[0].as_mut().unwrap();
    let link = endpoint.link_to(to).unwrap();
    let rest = vec![0; endpoint.capacity(link, Class::Broadcast)];
    endpoint.send(now, link, Class::Broadcast, rest.into()).unwrap();
    let promised = Ballot { n: 1, priority: 0, node: to };
    let message = BroadcastMessage::Nack { promised };
    let message = PeerMessage::Broadcast { group: GROUP, view: ViewId(1), message };
    outbox.broadcast(now, &[to], &message, endpoint, stats);
    (world, to, link)
}

#[test]
fn a_client_under_the_id_of_a_peer_says_nothing_of_the_room_on_its_link() {
    let (mut world, to, _) = refused();
    let node = world.nodes[0].as_mut().unwrap();
    let client = LinkId(u64::MAX);
    let role = Role::Client(Rights::ALL);
    node.links.insert(client, Remote { stopping: None, node: to, role, addr: addr(DESK), heard: world.now });
    node.on_writable(world.now, client);
    assert_eq!(node.outbox.unblocked(to), BTreeSet::from([GROUP]));
}

#[test]
fn what_a_full_link_refused_is_forgotten_with_it() {
    let (mut world, to, link) = refused();
    let node = world.nodes[0].as_mut().unwrap();
    node.endpoint.gone(link);
    node.drain_links(world.now);
    assert_eq!(node.outbox.unblocked(to), BTreeSet::new());
}

/// Gossip may take seconds to tell of a founder.
#[test]
fn a_node_that_is_heard_on_its_link_is_not_suspected_before_gossip_tells_of_it() {
    let mut world = World::new(3);
    world.links_only = Some(2);
    world.pass(Duration::from_secs(6));
    assert_eq!(world.node(0).members().count(), 2);
    assert_eq!(world.states(0), [NodeState::Up; 3]);
}
