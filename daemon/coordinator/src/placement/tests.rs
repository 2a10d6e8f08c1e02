use std::net::SocketAddr;

use haystack_wire::ids::ClusterId;

use super::*;

/// A proposal of `count` nodes with distinct addresses, spread over `zones` and `hosts` (0 for no labels).
fn list(count: usize, zones: usize, hosts: usize, partitions: u32, degree: u32) -> BootstrapProposal {
    let word = |at: usize, of: usize, letter: char| match of {
        0 => String::new(),
        of => format!("{letter}{}", at % of),
    };
    let founders: Vec<NodeInfo> = (0..count)
        .map(|at| {
            let node = NodeId(xxhash_rust::xxh3::xxh3_128(&[at as u8]).to_be_bytes());
            let addr = SocketAddr::from(([10, 0, 0, at as u8], 7400));
            NodeInfo {
                zone: word(at, zones, 'z'),
                host: word(at, hosts, 'h'),
                ..NodeInfo::new(node, &format!("n{at}"), addr)
            }
        })
        .collect();
    let proposer = founders.iter().map(|info| info.node).min().unwrap();
    BootstrapProposal { proposer, cluster: ClusterId([7; 16]), partitions, degree, founders }
}

/// Replicas and preferred leaderships of each founder.
fn loads(list: &BootstrapProposal) -> (Vec<usize>, Vec<usize>) {
    let map = bootstrap_map(list);
    assert_eq!(map.validate(), Ok(()));
    let count = |of: &dyn Fn(&Partition, NodeId) -> bool| -> Vec<usize> {
        let on = |info: &NodeInfo| map.partitions.iter().filter(|part| of(part, info.node)).count();
        list.founders.iter().map(on).collect()
    };
    (
        count(&|part, node| part.replicas.contains(&node)),
        count(&|part, node| part.replicas.first() == Some(&node)),
    )
}

fn gap(loads: &[usize]) -> usize {
    loads.iter().max().unwrap() - loads.iter().min().unwrap()
}

#[test]
fn replica_and_leader_counts_differ_by_at_most_one() {
    for count in [1, 2, 3, 4, 5, 7, 9, 12, 16, 32] {
        for degree in [1, 2, 3, 5] {
            for partitions in [1, 2, 8, 63, 64, 100] {
                let list = list(count, 0, 0, partitions, degree);
                let (replicas, leaders) = loads(&list);
                let what = format!("{count} nodes, {degree} replicas, {partitions} partitions");
                assert!(gap(&replicas) <= 1, "{what}: replicas {replicas:?}");
                assert!(gap(&leaders) <= 1, "{what}: leaders {leaders:?}");
                let all = partitions as usize * (degree as usize).min(count);
                assert_eq!(replicas.iter().sum::<usize>(), all, "{what}");
            }
        }
    }
}

#[test]
fn placement_is_balanced_in_the_largest_cluster() {
    let list = list(64, 4, 0, 1024, 3);
    let (replicas, leaders) = loads(&list);
    assert!(gap(&replicas) <= 1, "{replicas:?}");
    assert!(gap(&leaders) <= 1, "{leaders:?}");
}

#[test]
fn replicas_are_spread_over_zones_and_stay_balanced() {
    for (count, zones) in [(3, 3), (6, 3), (9, 3), (12, 4), (10, 5)] {
        let list = list(count, zones, 0, 64, 3);
        let map = bootstrap_map(&list);
        let zone = |node: &NodeId| &map.record(*node).unwrap().info.zone;
        for partition in &map.partitions {
            let zones: std::collections::BTreeSet<_> = partition.replicas.iter().map(zone).collect();
            assert_eq!(zones.len(), 3, "{count} nodes in {zones:?}");
        }
        let (replicas, leaders) = loads(&list);
        assert!(gap(&replicas) <= 1 && gap(&leaders) <= 1, "{count} in {zones}: {replicas:?} {leaders:?}");
    }
}

#[test]
fn replicas_are_on_different_hosts_despite_uneven_zones() {
    // Two zones, and two nodes per host: separate hosts take priority over even load.
    let list = list(8, 2, 4, 64, 3);
    let map = bootstrap_map(&list);
    for partition in &map.partitions {
        let host = |node: &NodeId| &map.record(*node).unwrap().info.host;
        let hosts: std::collections::BTreeSet<_> = partition.replicas.iter().map(host).collect();
        assert_eq!(hosts.len(), 3, "{partition:?}");
    }
}

#[test]
fn directory_replicas_scale_with_the_cluster_and_are_spread_out() {
    for (count, wanted) in [(1, 1), (2, 2), (3, 3), (4, 3), (5, 5), (6, 5), (9, 5), (64, 5)] {
        assert_eq!(directory_replicas(&list(count, 0, 0, 8, 3)).len(), wanted, "{count} founders");
    }
    let list = list(9, 3, 0, 8, 3);
    let zone = |node: &NodeId| list.founders.iter().find(|info| info.node == *node).unwrap().zone.clone();
    let zones: Vec<String> = directory_replicas(&list).iter().map(zone).collect();
    let most = zones.iter().map(|zone| zones.iter().filter(|other| *other == zone).count()).max();
    assert_eq!(most, Some(2), "five replicas in three zones: {zones:?}");
}

#[test]
fn placement_is_deterministic() {
    assert_eq!(bootstrap_map(&list(9, 0, 0, 64, 3)), bootstrap_map(&list(9, 0, 0, 64, 3)));
}
