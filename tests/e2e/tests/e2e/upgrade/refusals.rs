//! Programs that are older than the previous release are refused, and the side that knows why names the remedy.

use haystack_e2e::{Cluster, binary, poll, text};

use super::deployment::Deployment;
use super::{Ctl, DURABLE, V0_6};

/// Waits until a node has logged the remedy for the daemon at an address.
fn await_remedy(cluster: &Cluster, name: &str, address: &str, remedy: &str) {
    let is_remedy = |line: &str| ["refused", address, remedy].iter().all(|part| line.contains(part));
    poll(&format!("{name} to name {address}"), || cluster.log(name).lines().any(is_remedy).then_some(()));
}

/// Begins a rolling upgrade that skips the previous release, and then follows the remedy.
#[test]
#[ignore = "tests/run upgrade"]
fn a_node_refuses_older_peers_until_they_are_upgraded() {
    let mut deployment = Deployment::of_release(&V0_6, 3, DURABLE);
    deployment.restart("n1", binary("haystackd"));
    await_remedy(&deployment.cluster, "n1", &deployment.cluster.address("n2"), "cannot skip a release");
    // The older nodes are a majority, and go on alone.
    deployment.check("n2");
    deployment.cluster.until_logged("n1", "refusing Redis and Sentinel clients, ");
    assert!(deployment.try_connect("n1").is_none());

    for name in ["n2", "n3"] {
        deployment.restart(name, binary("haystackd"));
    }
    deployment.check_all();
    deployment.check_kept_files();
}

#[test]
#[ignore = "tests/run upgrade"]
fn older_daemons_join_only_once_they_are_upgraded() {
    let mut cluster = Cluster::found(1, DURABLE);
    cluster.use_haystackd(V0_6.binary("haystackd"));
    for name in ["n2", "n3"] {
        cluster.join(name);
        await_remedy(&cluster, "n1", &cluster.address(name), "upgrade haystackd there");
    }
    let replicas = cluster.json_at("n1", &["partitions"]).to_string();
    assert!(
        replicas.contains("\"n1\"") && !replicas.contains("\"n2\"") && !replicas.contains("\"n3\""),
        "{replicas}"
    );

    cluster.use_haystackd(binary("haystackd"));
    for name in ["n2", "n3"] {
        cluster.kill(name);
        cluster.start(name);
    }
    cluster.poll_json(&["where", "key"], |answer| {
        ["\"n2\"", "\"n3\""].iter().all(|name| answer.to_string().contains(name))
    });
}

#[test]
#[ignore = "tests/run upgrade"]
fn an_older_client_is_refused_and_the_log_names_the_remedy() {
    let cluster = Cluster::found(1, DURABLE);
    // It cannot tell why it gets no connection, so it keeps trying until the test ends it.
    let mut client = V0_6.ctl(&cluster).command("put key value").spawn().unwrap();
    let warning = cluster.until_logged("n1", "incompatible release");
    client.kill().unwrap();
    assert!(!client.wait().unwrap().success());
    assert!(warning.contains("127.0.0.1") && warning.contains("upgrade haystackctl"), "{warning}");
    Ctl::new(binary("haystackctl"), &cluster).run("get key", "", 1);
}

#[test]
#[ignore = "tests/run upgrade"]
fn this_haystackctl_refuses_older_daemons_with_the_remedy() {
    let mut cluster = Cluster::unstarted(1, DURABLE);
    cluster.use_haystackd(V0_6.binary("haystackd"));
    cluster.start("n1");
    let old = V0_6.ctl(&cluster);
    old.ok("wait --ready");
    for line in ["incr key", "list", "dump", "status", "backup -"] {
        let output = Ctl::new(binary("haystackctl"), &cluster).command(line).output().unwrap();
        let said = text(&output.stderr);
        assert!(
            output.status.code() == Some(3) && said.contains("release") && said.contains("upgrade"),
            "{line}: {output:?}"
        );
    }
    old.run("get key", "", 1);
}
