use super::*;

const US: Duration = Duration::from_micros(1);
const MS: Duration = Duration::from_millis(1);

fn healthy() -> Faults {
    Faults { link_delay: (US, 9 * US), jitter: 5 * US, fifo: true, ..Faults::NONE }
}

fn network(faults: Faults) -> Network {
    Network::new(1, faults)
}

#[test]
fn a_healthy_network_delivers_everything_once_and_in_order() {
    let mut net = network(healthy());
    let mut last = 0;
    for now in (0..1000).map(|n| n * 1500) {
        let [Some(arrival), None] = net.route(now, 0, 1, 100) else { panic!("lost or duplicated") };
        assert!(arrival.at >= last && arrival.at >= now + 1000 && arrival.damage == Damage::None);
        last = arrival.at;
    }
}

#[test]
fn cut_blocks_one_direction_until_reverted_as_often_as_it_was_applied() {
    let mut net = network(healthy());
    net.cut(0, 1);
    net.cut(0, 1);
    net.revert(0, 1, LinkFault::Cut);
    assert!(net.is_cut(0, 1) && !net.transmit(0, 0, 1, 1));
    assert!(net.transmit(0, 1, 0, 1) && net.transmit(0, 0, 2, 1));
    net.revert(0, 1, LinkFault::Cut);
    assert!(net.transmit(0, 0, 1, 1));
}

#[test]
fn isolated_hosts_reach_only_each_other_until_healed() {
    let mut net = network(healthy());
    net.isolated.extend([0, 1]);
    let passes = [(0, 1), (0, 2), (2, 0), (2, 3)].map(|(from, to)| net.transmit(0, from, to, 1));
    assert_eq!(passes, [true, false, false, true]);
    net.heal();
    assert!(net.transmit(0, 0, 2, 1));
}

#[test]
fn clogged_link_holds_messages_until_its_deadline_and_keeps_their_order() {
    let mut net = network(healthy());
    net.inject(0, 1, LinkFault::Clogged(50_000_000));
    let arrivals: Vec<u64> = (0..9).filter_map(|n| Some(net.route(n * 1000, 0, 1, 9)[0]?.at)).collect();
    assert!(arrivals.len() == 9 && arrivals.is_sorted() && arrivals[0] >= 50_000_000, "{arrivals:?}");
    assert_eq!((net.affected(0, 1, LinkFault::Clogged(0)), net.affected(0, 1, LinkFault::Cut)), (9, 0));
}

#[test]
fn a_reset_affects_only_the_selected_hosts() {
    let mut net = network(healthy());
    net.connect(3, |from, _| from != 0);
    net.reset_links(|host| host < 2);
    assert!(!net.is_cut(0, 1) && net.is_cut(0, 2));
}

#[test]
fn faults_occur_at_their_rates() {
    let [loss, duplication, reordering, corruption, truncation, late] = [0.1; 6];
    let mut net = network(Faults { loss, duplication, reordering, corruption, truncation, ..healthy() });
    (0..10_000).for_each(|now| net.send(now, 0, 1, ()));
    let FaultCounts { lost, duplicated, reordered, flipped, truncated, .. } = net.counts;
    assert_eq!(std::iter::from_fn(|| net.receive(SECOND)).count() as u64, 10_000 - lost + duplicated);
    net.faults = Faults { late, ..healthy() };
    let late = (0..10_000).filter(|_| net.route(0, 0, 1, 0)[0].unwrap().at >= SECOND / 10).count() as u64;
    for hits in [lost, duplicated, reordered, flipped, truncated, late] {
        assert!((700..1300).contains(&hits), "{:?}, {late} late", net.counts);
    }
}

#[test]
fn burst_loss_matches_the_expected_rate() {
    for bursts in [Bursts::Timed(5_000 * MS, 250 * MS), Bursts::PerMessage(0.02, 0.4)] {
        let mut net = network(Faults { bursts: Some(bursts), burst_loss: 0.9, ..Faults::NONE });
        let lost = (0..100_000).filter(|n| !net.transmit(n * SECOND / 10, 0, 1, 0)).count();
        assert!((3_600..5_000).contains(&lost), "{bursts:?}: {lost}");
    }
}

#[test]
fn a_slow_link_queues_and_then_overflows() {
    let mut net = network(Faults { bandwidth: 1_000_000, queue_max: 2 * MS, ..Faults::NONE });
    let arrived = (0..10).filter(|_| net.transmit(0, 0, 1, 1000)).count();
    assert_eq!(arrived, 3, "one on the wire and two that wait 1 ms and 2 ms");
}

#[test]
fn datagrams_are_subject_to_mtu_corruption_and_replay() {
    let received = |faults| {
        let mut net = Network::new(1, faults);
        net.send_datagram(0, 'a', 'b', &[0; 9]);
        std::iter::from_fn(|| Some(net.receive(0)?.message)).collect::<Vec<_>>()
    };
    assert!(received(Faults { mtu: 8, ..Faults::NONE }).is_empty());
    assert_eq!(received(Faults { mtu: 9, replay: 1.0, ..Faults::NONE }), [[0; 9]; 2]);
    assert_ne!(received(Faults { corruption: 1.0, ..Faults::NONE })[0], [0; 9]);
    assert!(received(Faults { truncation: 1.0, ..Faults::NONE })[0].len() < 9);
}
