//! The status messages of nodes that wait to join or bootstrap.

use super::*;

#[test]
fn mismatched_initial_members_do_not_bootstrap_and_both_report_why() {
    let other: [fn(&mut Config); 2] = [|config| config.partitions = 5, |config| config.replicas = 2];
    for set in other {
        let mut sim = NodeSim::founders(1, 2, 2);
        let mut config = Config::new("n1", addr(1), (0..2).map(addr).collect());
        config.partitions = 2;
        set(&mut config);
        let theirs = format!("partitions = {} and replicas = {}", config.partitions, config.replicas);
        sim.add(config, &[]);
        sim.pass(Duration::from_secs(10));
        for (at, theirs) in [(0, theirs.as_str()), (1, "partitions = 2 and replicas = 3")] {
            assert_eq!(sim.node(at).standing(), Standing::Founding);
            let word = sim.node(at).waits_for();
            assert!(word.contains(&format!("configured with {theirs}, and this")), "{word}");
        }
    }
}

#[test]
fn auto_does_not_match_an_explicit_count_even_if_the_initial_counts_are_equal() {
    let mut sim = NodeSim::founders(1, 2, haystack_wire::message::directory::AUTO_PARTITIONS);
    sim.add(Config { partitions: 1, ..Config::new("n1", addr(1), (0..2).map(addr).collect()) }, &[]);
    sim.pass(Duration::from_secs(10));
    for node in sim.live() {
        let reason = node.waits_for();
        assert!(reason.contains("partitions = \"auto\"") && reason.contains("partitions = 1"), "{reason}");
    }
}

#[test]
fn status_lists_the_possible_causes_when_no_seed_answers_a_join_request() {
    let mut sim = NodeSim::new(0);
    let at = sim.join("n9", &[]);
    sim.pass(Duration::from_secs(5));
    let word = sim.node(at).waits_for();
    assert!(word.contains("`cluster`") && word.contains("`key_file`"), "{word}");
}

#[test]
fn node_that_reaches_only_another_cluster_reports_it_without_suggesting_abandon() {
    let mut sim = NodeSim::founders(3, 3, 2);
    sim.pass(Duration::from_secs(3));
    let own = ClusterId([9; 16]);
    let mut config = Config::new("n9", addr(3), Vec::new());
    config.seeds = vec![addr(0), addr(1)];
    let grant = crate::directory::identity_file::Grant::Joined { cluster: own };
    let at = sim.add_to(IdentityRecord { grant, ..IdentityRecord::fresh("n9") }, config, &[NodeId([99; 16])]);
    sim.pass(Duration::from_secs(5));
    let word = sim.node(at).waits_for();
    let theirs = sim.node(0).cluster().unwrap();
    assert!(word.contains(&own.short()) && word.contains(&theirs.short()), "{word}");
    assert!(word.contains("n0 at") && !word.contains("abandon"), "{word}");
}

#[test]
fn node_awaiting_bootstrap_confirmation_suggests_abandoning_only_after_a_delay() {
    let mut sim = NodeSim::new(3);
    while !sim.node(2).waits_for().contains("accepted the proposal") {
        sim.pass(TURN);
    }
    sim.cut_off(2, true);
    sim.pass(Duration::from_secs(4));
    let word = sim.node(2).waits_for();
    assert!(word.contains("n0 to confirm") && !word.contains("abandon"), "{word}");
    sim.pass(Duration::from_secs(2));
    assert!(sim.node(2).waits_for().contains("abandon"));
}
