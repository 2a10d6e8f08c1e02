//! Durable nodes that restart from their existing state directories.

use std::fs;
use std::process::Command;
use std::time::Duration;

use haystack_e2e::load::Load;
use haystack_e2e::{Cluster, Dev, binary, linear, text};

use super::{FLAGS, assert_holds, assert_refuses, load, node_id, until_repaired};

const NAMES: [&str; 3] = ["n1", "n2", "n3"];

#[test]
#[ignore = "tests/run e2e"]
fn all_nodes_die_under_load_and_return_with_every_acknowledged_write() {
    let mut cluster = Cluster::durable(3, FLAGS);
    let ids = NAMES.map(|name| node_id(&cluster, name));
    let keys: Vec<String> = (0..8).map(|number| format!("register-{number}")).collect();
    let clients = Load::with_period(3, &cluster.client(), Duration::from_millis(5), |_| keys.clone());
    let mut records = load(&cluster, "initial", 2000);
    for round in ["first", "second"] {
        cluster.kill_all();
        cluster.start_all();
        records.extend(load(&cluster, round, 2000));
    }
    let back = clients.now();
    // Give the clients time to read after the last restart, so that their histories would reveal a lost or repeated
    // write.
    records.extend(load(&cluster, "last", 2000));
    let seen = clients.stop();
    assert!(seen.failures.is_empty(), "{:#?}", seen.failures);
    assert!(seen.answered().values().flatten().any(|at| *at > back));
    for key in &keys {
        linear::check(&seen.keys[key]).unwrap_or_else(|why| panic!("{key}: {why}"));
    }

    NAMES.iter().for_each(|name| cluster.stop(name));
    cluster.start_all();
    assert_holds(&cluster, &records);
    assert_eq!(NAMES.map(|name| node_id(&cluster, name)), ids);
    for log in NAMES.map(|name| cluster.log(name).to_lowercase()) {
        assert!(!["lose", "lost", "quarantine"].iter().any(|word| log.contains(word)), "{log}");
    }
}

#[test]
#[ignore = "tests/run e2e"]
fn removed_node_that_starts_again_rejoins_under_a_new_id() {
    let mut cluster = Cluster::durable(4, FLAGS);
    let records = load(&cluster, "a", 100);
    let id = node_id(&cluster, "n4");
    cluster.kill("n4");
    cluster.poll_json(&["members"], |answer| answer.to_string().contains("\"dead\""));
    cluster.order(&["remove", "n4", "--wait", "--timeout", "60"]);
    cluster.start("n4");
    cluster.until_logged("n4", "the cluster has removed this node");
    until_repaired(&cluster, "n4");
    assert_ne!(node_id(&cluster, "n4"), id);
    assert_holds(&cluster, &records);
}

#[test]
fn memory_mode_refuses_stored_data_until_it_is_moved_away() {
    let mut cluster = Cluster::unstarted(3, FLAGS);
    ["n1", "n2", "n3"].iter().for_each(|name| cluster.set_flags(name, &["--durable=false"]));
    cluster.start_all();
    let records = load(&cluster, "a", 100);
    cluster.stop("n1");
    cluster.set_flags("n1", &["--durable=true"]);
    cluster.start("n1");
    until_repaired(&cluster, "n1");
    cluster.stop("n1");
    cluster.set_flags("n1", &["--durable=false"]);
    let data = cluster.state_dir("n1").join("data");
    assert_refuses(&mut cluster, "n1", 78, &[data.to_str().unwrap(), "durable = true"]);
    fs::rename(&data, data.with_extension("old")).unwrap();
    cluster.start("n1");
    until_repaired(&cluster, "n1");
    cluster.kill("n2");
    assert_holds(&cluster, &records);
}

#[test]
fn dev_keeps_its_data_and_its_layout_between_runs() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().to_str().unwrap();
    let refusal = |flags: &[&str]| {
        let output =
            Command::new(binary("haystackd")).args(["dev", "--data-dir", dir]).args(flags).output().unwrap();
        (output.status.code().unwrap(), text(&output.stderr))
    };
    let dev = Dev::start(&["--data-dir", dir, "--nodes", "1", "--partitions", "2"]);
    assert!(dev.ctl(&["put", "greeting", "hello"]).status.success());
    assert_eq!(refusal(&["--port", "0"]).0, 73);
    let addresses = dev.connect();
    assert_eq!(dev.stop(), Some(0));

    for flags in
        [["--nodes", "3", "--port", "0"].as_slice(), &["--port", "1"], &["--partitions", "4", "--port", "0"]]
    {
        let (code, message) = refusal(flags);
        assert!(code == 2 && message.contains(&format!("was created with {}", flags[0])), "{message}");
    }
    let dev = Dev::spawn(&mut haystack_e2e::process::haystackd(&["dev", "--port=0", "--data-dir", dir]));
    assert_eq!(dev.connect(), addresses);
    dev.kill("n1");
    dev.process.until("all its replicas again");
    assert_eq!(text(&dev.ctl(&["get", "greeting"]).stdout).trim(), "hello");
}
