use haystack_wire::message::membership::{Beacon, GossipBody};
use haystack_wire::rng::Rng;

use super::*;
use crate::config::{BOOTSTRAP_DELAY, Config};
use crate::directory::identity_file::{Grant, IdentityRecord};

const START: Instant = Instant::ZERO;
const OLD: ClusterId = ClusterId([9; 16]);

fn addr(host: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, host], 7400))
}

/// A process configured as the only initial member.
fn process(host: u8, change: impl Fn(&mut Config, &mut IdentityRecord)) -> Bootstrap {
    let mut config = Config::new(&format!("n{host}"), addr(host), vec![addr(host)]);
    let node = NodeId([host; 16]);
    let mut identity = IdentityRecord::fresh(&config.name);
    identity.begin(node);
    change(&mut config, &mut identity);
    Bootstrap::new(
        &config,
        node,
        identity,
        crate::directory::identity_file::Intent::Any,
        START,
        Rng::from_u64(1),
    )
}

fn introduce(other: &Bootstrap, to: &mut Bootstrap) {
    to.on_introduce(START, other.me.node, other.me.addr, &other.introduction());
}

/// The time until the process bootstraps, if it does so within 100 periods.
fn bootstraps_after(founder: &mut Bootstrap) -> Option<Duration> {
    (0..100).map(|step| QUERY_PERIOD * step).find(|time| {
        founder.handle_timeout(START + *time);
        matches!(founder.phase, Phase::Member { .. })
    })
}

#[test]
fn responding_seed_without_a_cluster_does_not_extend_the_bootstrap_delay() {
    let mut founder = process(1, |config, _| config.seeds = vec![addr(1), addr(2)]);
    introduce(&process(2, |_, _| {}), &mut founder);
    assert_eq!(bootstraps_after(&mut founder), Some(BOOTSTRAP_DELAY));
}

#[test]
fn silent_or_unresolved_seed_delays_bootstrap_until_timeout_and_is_named_in_status() {
    let silent = process(1, |config, _| config.seeds = vec![addr(2)]);
    let unresolved = process(1, |config, _| config.unresolved_seeds = vec!["n2".to_owned()]);
    for (mut founder, name) in [(silent, "10.0.0.2:7400"), (unresolved, "n2 (unresolved)")] {
        assert!(founder.waits_for().contains(name), "{}", founder.waits_for());
        assert_eq!(bootstraps_after(&mut founder), Some(SEED_TIMEOUT));
    }
}

#[test]
fn process_pause_does_not_count_towards_the_bootstrap_delay() {
    let mut founder = process(1, |_, _| {});
    founder.handle_timeout(START + 10 * BOOTSTRAP_DELAY);
    assert_eq!(founder.phase, Phase::Seeking);
}

#[test]
fn gossip_from_existing_cluster_delays_bootstrap_until_the_contact_expires() {
    let mut founder = process(1, |_, _| {});
    let from = NodeId([2; 16]);
    let beacon = Beacon::default();
    let gossip = Gossip { cluster: Some(OLD), from, beacon, body: GossipBody::Delta, updates: Vec::new() };
    founder.on_gossip(START, addr(2), &gossip);
    assert_eq!(founder.contacts().next(), None, "the source address of a datagram may be spoofed");
    assert_eq!(bootstraps_after(&mut founder), Some(CONTACT_TTL));
}

#[test]
fn a_standby_daemon_blocks_the_bootstrap() {
    let mut founder = process(1, |_, _| {});
    introduce(&process(2, |_, identity| identity.grant = Grant::Joined { cluster: OLD }), &mut founder);
    assert_eq!(bootstraps_after(&mut founder), None);
    assert!(founder.waits_for().contains(&OLD.short()), "{}", founder.waits_for());
}

#[test]
fn bootstrap_after_abandoning_a_cluster_waits_for_its_members_until_seed_timeout() {
    let mut founder = process(1, |_, identity| {
        identity.grant = Grant::Joined { cluster: OLD };
        identity.members = vec![addr(2)];
    });
    founder.abandon(START).unwrap();
    assert_eq!(bootstraps_after(&mut founder), Some(SEED_TIMEOUT));
}
