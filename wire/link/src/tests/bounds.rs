//! Memory and work stay within their bounds.

use super::harness::*;
use crate::frame::Class;

#[test]
fn an_idle_link_takes_at_most_4_kib() {
    let mut sim = LinkSim::pair(1, true);
    for class in Class::ALL {
        for _ in 0..200 {
            sim.send(0, 1, class, 300).unwrap();
            sim.send(1, 0, class, 300).unwrap();
        }
    }
    sim.network.faults.loss = 0.2;
    sim.run(5 * SECOND);
    sim.network.faults.loss = 0.0;
    sim.run(20 * SECOND);
    assert_eq!(sim.checker.deliveries, 1600);
    for host in [0, 1] {
        let link = sim.hosts[host].links[0];
        let bytes = sim.hosts[host].endpoint.link(link).unwrap().memory();
        assert!(bytes <= 4096, "{bytes} bytes");
    }
}

#[test]
fn bookkeeping_memory_is_bounded_on_a_dead_path() {
    let mut sim = LinkSim::pair(2, true);
    sim.cut(0, 1);
    for class in Class::ALL {
        while sim.send(0, 1, class, 1000) == Ok(()) {}
    }
    let link = sim.link(0, 1).unwrap();
    for _ in 0..600 {
        sim.heartbeats();
        sim.run(100 * MS);
    }
    let bytes = sim.hosts[0].endpoint.link(link).unwrap().memory();
    assert!(bytes < 4 << 20, "{bytes} bytes of bookkeeping");
}

#[test]
#[ignore = "tests/run full-size"]
fn all_links_progress_when_reassembly_memory_is_full() {
    let mut sim = LinkSim::new(3, false);
    let mut setup = sim.peer();
    setup.limits.assembly_bytes = 2 << 20;
    sim.add(setup.clone());
    for at in 1..6 {
        sim.add(setup.clone());
        sim.connect(at, 0);
    }
    sim.run(SECOND);
    for at in 1..6 {
        sim.send(at, 0, Class::Bulk, 8 << 20).unwrap();
    }
    let mut worst = 0;
    sim.run_until(300 * SECOND, "five times 8 MiB", |sim| {
        worst = worst.max(sim.kept(0));
        sim.checker.deliveries == 5
    });
    assert!(worst <= (2 << 20) + (8 << 20), "{worst} bytes kept");
    assert!(sim.stats(0).drop_assembly_full > 0);
    assert_eq!(sim.kept(0), 0);
}

#[test]
fn client_over_the_link_limit_connects_once_a_slot_is_free() {
    let mut sim = LinkSim::new(4, true);
    let mut setup = sim.peer();
    setup.limits.links = 3;
    sim.add(setup);
    let client = sim.client();
    for at in 1..6 {
        sim.add(client.clone());
        sim.connect(at, 0);
    }
    sim.run(5 * SECOND);
    assert_eq!(sim.stats(0).links, 3);
    assert!(sim.stats(0).drop_links_full > 0);
    let now = sim.now;
    let links = sim.hosts[0].links.clone();
    for (at, link) in links.into_iter().enumerate() {
        let first = sim.hosts[0].addr;
        sim.hosts[at + 1].endpoint.disconnect(first);
        sim.hosts[0].endpoint.close(now, link);
    }
    sim.run(5 * SECOND);
    assert_eq!(sim.stats(0).links, 2);
}

#[test]
fn closed_links_leave_no_state() {
    let mut sim = LinkSim::new(5, true);
    let peer = sim.peer();
    let client = sim.client();
    sim.add(peer);
    sim.add(client.clone());
    for _ in 0..200 {
        sim.connect(1, 0);
        sim.run_until(5 * SECOND, "up", |sim| sim.is_established(0, 1));
        sim.send(1, 0, Class::Client, 100).unwrap();
        sim.run(10 * MS);
        let now = sim.now;
        let link = sim.link(1, 0).unwrap();
        sim.hosts[1].endpoint.close(now, link);
        sim.run(10 * MS);
        sim.restart(1, client.clone());
    }
    sim.run(20 * SECOND);
    let endpoint = &sim.hosts[0].endpoint;
    assert_eq!(endpoint.stats().links, 0);
    assert!(endpoint.timers.is_empty() && endpoint.ready.is_empty() && endpoint.outbox.is_empty());
    assert!(endpoint.table.by_id.is_empty() && endpoint.table.by_addr.is_empty());
    assert_eq!(endpoint.poll_timeout(), None);
}

#[test]
fn whole_in_order_messages_need_no_reassembly_memory() {
    let mut sim = LinkSim::new(6, false);
    let mut setup = sim.peer();
    setup.limits.assembly_bytes = 0;
    for at in 0..3 {
        sim.add(setup.clone());
        if at > 0 {
            sim.connect(at, 0);
        }
    }
    sim.run(SECOND);
    for _ in 0..100 {
        for at in 1..3 {
            sim.send(at, 0, Class::Broadcast, 300).unwrap();
        }
        sim.run(MS);
    }
    sim.run(10 * MS);
    assert_eq!((sim.checker.deliveries, sim.stats(0).drop_assembly_full), (200, 0));
}
