//! Nodes that leave on purpose.

use super::views::grown;
use super::*;

fn begin(world: &mut World, at: usize) {
    let now = world.now;
    world.nodes[at].as_mut().unwrap().handle_command(now, Command::Leave).unwrap();
}

/// What the node at a place has told of its leaving.
fn told(world: &World, at: usize) -> Option<Result<(), String>> {
    world.events[at].iter().find_map(|event| match event {
        Event::Leaves(outcome) => Some(outcome.clone()),
        _ => None,
    })
}

/// What comes of it when the node at a place leaves.
fn outcome(world: &mut World, at: usize) -> Result<(), String> {
    for _ in 0..600 {
        world.pass(Duration::from_millis(100));
        if let Some(outcome) = told(world, at) {
            return outcome;
        }
    }
    panic!("no word for a minute");
}

fn leave(world: &mut World, at: usize) -> Result<(), String> {
    begin(world, at);
    outcome(world, at)
}

#[test]
fn whoever_leaves_hears_when_it_holds_nothing_the_coordinator_too() {
    let mut world = grown(2, 4);
    let coordinator = world.node(0).coordinator().unwrap().node;
    let at = world.live().position(|node| node.id() == coordinator).unwrap();
    for at in [(at + 1) % 5, at] {
        assert_eq!(leave(&mut world, at), Ok(()));
        assert_eq!(world.node(at).groups().count(), 0);
        // Told once, and not again.
        world.pass(Duration::from_secs(3));
        assert_eq!(world.events[at].iter().filter(|event| matches!(event, Event::Leaves(_))).count(), 1);
    }
}

#[test]
fn whoever_leaves_asks_on_until_there_is_a_coordinator() {
    let mut world = grown(2, 4);
    let coordinator = world.node(0).coordinator().unwrap().node;
    let office = world.live().position(|node| node.id() == coordinator).unwrap();
    let at = (office + 1) % 5;
    world.network.cut_both(at, office);
    world.pass(Duration::from_secs(3));
    begin(&mut world, at);
    world.pass(Duration::from_secs(10));
    assert_eq!(told(&world, at), None);
    world.network.heal();
    assert_eq!(outcome(&mut world, at), Ok(()));
}

#[test]
fn whoever_cannot_leave_hears_why() {
    let mut world = World::founders(3, 3, 2);
    world.pass(Duration::from_secs(3));
    let why = leave(&mut world, 1).unwrap_err();
    assert!(why.contains("add a node"), "{why}");
    (world.nodes[1], world.nodes[2]) = (None, None);
    let why = leave(&mut world, 0).unwrap_err();
    assert!(why.contains("coordinator"), "{why}");
}
