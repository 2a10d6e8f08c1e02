//! Paths that take longer or shorter datagrams than usual.

use super::super::loss::Outgoing;
use super::net::{MS, Net, SECOND};
use crate::frame::Class;

/// Sends 4 MiB and returns how long the longest datagram was that arrived, and how long it took.
fn transfer(net: &mut Net) -> (usize, crate::time::Duration) {
    net.record = Some(Vec::new());
    let (before, start) = (net.witness.deliveries, net.now);
    net.send(0, 1, Class::Bulk, 4 << 20).unwrap();
    net.run_until(60 * SECOND, "4 MiB", |net| net.witness.deliveries > before);
    let longest = net.network.faults.mtu;
    let sent = net.record.take().unwrap();
    let arrived = sent.iter().map(|wire| wire.message.len()).filter(|len| *len <= longest);
    (arrived.max().unwrap(), net.now - start)
}

/// Sends so much that probes for jumbo frames are worth it.
fn use_much(net: &mut Net) {
    while net.stats(0).datagrams_out < 13_000 {
        transfer(net);
    }
}

#[test]
fn datagrams_become_as_long_as_the_path_takes() {
    for sealed in [false, true] {
        let mut net = Net::pair_at(1, sealed, 5 * MS);
        assert_eq!(transfer(&mut net).0, 1472);
        assert_eq!(net.stats(0).packets_lost, 0, "probes are no losses");
        assert!(net.stats(0).mtu_probes <= 5);
    }
    let mut jumbo = Net::pair_at(2, true, 5 * MS);
    jumbo.network.faults.mtu = 9000;
    assert_eq!(transfer(&mut jumbo).0, 1472, "jumbo frames are rare, and tried only where much is sent");
    use_much(&mut jumbo);
    assert_eq!(transfer(&mut jumbo).0, 8972);
}

#[test]
fn a_path_that_becomes_narrow_in_the_middle_holds_nothing_up_for_long() {
    let mut net = Net::pair_at(3, true, 5 * MS);
    let usual = transfer(&mut net).1;
    for (longest, narrowed) in [(1400, 1), (1250, 2)] {
        net.network.faults.mtu = longest;
        let (arrived, took) = transfer(&mut net);
        assert!(arrived <= longest && arrived >= 1200);
        assert_eq!(net.stats(0).paths_narrowed, narrowed);
        assert!(took < usual * 2 + SECOND, "{took:?} after {usual:?}");
        // What lies between is found again.
        assert_eq!(transfer(&mut net).0, if longest == 1400 { 1372 } else { 1200 });
    }
    net.network.faults.mtu = 1472;
    net.run(601 * SECOND);
    transfer(&mut net);
    assert_eq!(transfer(&mut net).0, 1472, "it is tried again after a while");
}

#[test]
fn a_lone_message_comes_through_a_path_that_has_become_narrow() {
    let mut net = Net::pair_at(4, false, 5 * MS);
    transfer(&mut net);
    net.network.faults.mtu = 1250;
    let before = net.witness.deliveries;
    net.send(0, 1, Class::Broadcast, 1400).unwrap();
    net.run_until(SECOND, "a message of one long datagram", |net| net.witness.deliveries > before);
}

#[test]
fn what_still_fits_does_not_hide_that_longer_datagrams_vanish() {
    for (before, after, long, fits) in [(8972, 1472, 8000, 1300), (1472, 1372, 1420, 1300)] {
        let mut net = Net::pair_at(5, true, 5 * MS);
        net.network.faults.mtu = before;
        use_much(&mut net);
        net.network.faults.mtu = after;
        for _ in 0..20 {
            for len in [long, fits] {
                net.send(0, 1, Class::Client, len).unwrap();
                net.run(200 * MS);
            }
        }
        assert_eq!(net.stats(0).paths_narrowed, 1, "{before} to {after}");
        let timeouts = net.stats(0).probe_timeouts;
        net.send(0, 1, Class::Client, long).unwrap();
        net.run(SECOND);
        assert_eq!(net.stats(0).probe_timeouts, timeouts, "{before} to {after}: nothing vanishes any more");
    }
}

#[test]
fn a_path_that_was_cut_is_as_wide_as_before() {
    for length in 1_u32..40 {
        let mut net = Net::pair_at(length.into(), true, 5 * MS);
        net.network.faults.jitter = 5 * MS;
        transfer(&mut net);
        net.cut(0, 1);
        for _ in 0..40 {
            net.send(0, 1, Class::Bulk, 60_000).unwrap();
        }
        net.run(length * 50 * MS);
        net.network.heal();
        transfer(&mut net);
        assert_eq!(net.stats(0).paths_narrowed, 0, "after {length} times 50 ms");
    }
}

#[test]
fn fair_loss_messages_come_through_a_path_that_has_become_narrow() {
    let mut net = Net::pair_at(7, true, 5 * MS);
    transfer(&mut net);
    net.network.faults.mtu = 1250;
    net.hosts[1].datagrams.clear();
    let link = net.link(0, 1).unwrap();
    for _ in 0..20 {
        // Several in one datagram, and nobody waits for them.
        for _ in 0..3 {
            let message = bytes::Bytes::from_static(&[7; 450]);
            net.hosts[0].endpoint.send_datagram(net.now, link, message).unwrap();
        }
        net.heartbeats();
        net.run(100 * MS);
    }
    assert!(net.hosts[1].datagrams.len() >= 60, "{} of 80", net.hosts[1].datagrams.len());
}

#[test]
fn a_probe_that_cannot_be_sent_has_not_arrived() {
    let mut net = Net::pair_at(7, true, 5 * MS);
    let (now, id) = (net.now, net.link(0, 1).unwrap());
    let path = net.hosts[0].endpoint.link_mut(id).unwrap().path.as_deref_mut().unwrap();
    let unanswered = Outgoing { bytes: 40, eliciting: true, acknowledges: 0 };
    while path.sent.has_room() {
        path.sent.push(now, unanswered, &[]);
    }
    path.mtu.want();
    // Neither needs room.
    path.ping = true;
    net.hosts[0].endpoint.enqueue(id);
    net.flush();
    net.run(SECOND);
    let path = net.hosts[0].endpoint.link(id).unwrap().path.as_deref().unwrap();
    assert_eq!((net.stats(0).mtu_probes, path.mtu.get()), (0, 1200));
}
