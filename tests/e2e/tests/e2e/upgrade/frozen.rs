//! This tree's daemons serve the state directories and dumps that the releases wrote. `daemon/core/tests/golden/README.md`
//! describes those files.

mod level_9;

use std::fs;
use std::path::Path;
use std::process::Command;

use haystack_e2e::{binary, poll, root, text};
use haystack_wire::level::Level;

use super::deployment::{Deployment, golden, golden_dump, unpack};
use super::records::Records;
use super::{NODES, query};

/// An ordinary key below feature level 4, which would be `old` in database 1 at a higher one.
const RESERVED: &str = "{haystack.db01.fa}old";
const SEGMENT_BYTES: usize = 16 << 20;
const SECTOR_BYTES: usize = 512;

/// Appends the blank sectors that a compressed segment omits (docs/reference/files.md#log).
fn pad(segment: &mut Vec<u8>, number: u64) {
    let zeros = [0; SECTOR_BYTES - size_of::<u32>()];
    while segment.len() < SEGMENT_BYTES {
        let mut crc = crc32fast::Hasher::new();
        crc.update(&number.to_be_bytes());
        crc.update(&(segment.len() as u64).to_be_bytes());
        crc.update(&zeros);
        segment.extend_from_slice(&crc.finalize().to_be_bytes());
        segment.extend_from_slice(&zeros);
    }
}

/// Copies a golden directory, and restores its compressed files.
fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let name = entry.file_name().into_string().unwrap();
        if entry.path().is_dir() {
            copy(&entry.path(), &to.join(name));
            continue;
        }
        let mut bytes = unpack(&entry.path());
        if let Some(number) = name.strip_prefix("wal-").and_then(|rest| rest.strip_suffix(".gz")) {
            pad(&mut bytes, number.parse().unwrap());
        }
        fs::write(to.join(name.trim_end_matches(".gz")), bytes).unwrap();
    }
}

/// Gives a node a copy of a golden state directory.
fn install(deployment: &Deployment, name: &str, dir: &str) {
    copy(&root().join("daemon/core/tests/golden").join(dir), &deployment.cluster.state_dir(name));
}

/// Runs a `haystackd storage` command on a node's state directory.
fn storage(deployment: &Deployment, name: &str, args: &[&str]) {
    let dir = deployment.cluster.state_dir(name);
    let output = Command::new(binary("haystackd")).arg("storage").args(args).arg(dir).output().unwrap();
    assert!(output.status.success(), "{}", text(&output.stderr));
}

/// Starts the first `alive` nodes of the golden cluster of a level, which has `count` nodes. They run at other addresses
/// than those in their files, as after a move to new hosts.
fn start(level: u32, count: usize, alive: usize) -> Deployment {
    let set = format!("format-1-level-{level}");
    let mut deployment =
        Deployment::new(binary("haystackd"), count, &["--durable=true", "--resp-redeliver=true"]);
    deployment.records = Records::parse(&golden(&format!("contents/{set}.jsonl.gz")));
    for name in &NODES[..count] {
        install(&deployment, name, &if count == 1 { set.clone() } else { format!("{set}/{name}") });
        storage(&deployment, name, &["claim", "--moved"]);
    }
    NODES[..alive].iter().for_each(|name| deployment.cluster.start(name));
    deployment
}

/// Waits for the key `fleeting` to expire, whose time had not run out when the daemons were killed.
fn await_expiry(deployment: &Deployment) {
    let ctl = deployment.ctl();
    poll("the key to expire", || {
        (ctl.command("get fleeting").output().unwrap().status.code() == Some(1)).then_some(())
    });
}

/// Takes the job that a worker had popped when the daemons were killed, once it is back in its queue.
fn take_unacked_job(deployment: &Deployment) {
    let mut redis = deployment.connect("n1");
    let job = poll("the job", || query::<Vec<String>>(&mut redis, "LRANGE claimed 0 -1").unwrap().pop());
    assert_eq!(job, "job");
    assert_eq!(query(&mut redis, "LLEN claimed"), Ok(1));
    assert_eq!(query(&mut redis, "DEL claimed"), Ok(1));
}

/// Checks that the running nodes serve all keys and take writes, before and after they are all killed.
fn check_serves(deployment: &mut Deployment) {
    deployment.check_all();
    let push = "RPUSH queue element";
    assert_eq!(query(&mut deployment.connect("n1"), push), Ok(1));

    let running = deployment.cluster.running();
    deployment.cluster.kill_all();
    running.iter().for_each(|name| deployment.cluster.start(name));
    let mut redis = deployment.connect("n1");
    assert_eq!(query(&mut redis, push), Ok(2));
    assert_eq!(query(&mut redis, "DEL queue"), Ok(1));
    deployment.check_all();
}

/// Checks a cluster of three, and that a member that was dead during the upgrade then catches up.
fn check_three_nodes(deployment: &mut Deployment) {
    check_serves(deployment);
    if deployment.cluster.running().len() < NODES.len() {
        deployment.await_level(Level::OLDEST);
        deployment.cluster.start("n3");
        deployment.check("n3");
    }
    deployment.check_kept_files();
}

fn check_level_1(alive: usize) {
    let mut deployment = start(1, 3, alive);
    deployment.check_awaits_finalize("n1");
    deployment.finalize();
    check_three_nodes(&mut deployment);
}

#[test]
fn three_nodes_of_level_1_serve_once_finalized() {
    check_level_1(3);
}

#[test]
fn three_nodes_of_level_1_serve_once_finalized_with_one_dead() {
    check_level_1(2);
}

/// The data was in memory, so it is gone. An empty cluster in its place would report every key as absent.
#[test]
fn the_identity_file_of_the_first_release_keeps_a_node_from_starting_an_empty_cluster() {
    let mut deployment = Deployment::new(binary("haystackd"), 1, &["--partitions=1"]);
    install(&deployment, "n1", "memory-level-1");
    deployment.cluster.start("n1");
    deployment.cluster.until_logged("n1", "--abandon-old-data");
    assert!(deployment.try_connect("n1").is_none());
    deployment.cluster.order(&["found", "--abandon-old-data", "--yes"]);
    deployment.check_all();
}

/// The directory is that of one node of three, so only a fork can serve it.
#[test]
fn a_fork_of_one_node_of_level_2_serves() {
    let mut deployment = Deployment::new(binary("haystackd"), 1, &["--durable=true"]);
    for number in (0..10).chain(15..40) {
        let age = if number <= 15 { "new" } else { "old" };
        deployment.records.put(&format!("key-{number}"), &format!("{age}-{number}"));
    }
    install(&deployment, "n1", "format-1");
    storage(&deployment, "n1", &["fork"]);
    deployment.cluster.start_all();
    check_serves(&mut deployment);
}

#[test]
fn level_3_is_finalized_only_once_its_reserved_key_has_been_renamed() {
    let mut deployment = start(3, 1, 1);
    deployment.check_awaits_finalize("n1");
    await_expiry(&deployment);
    let ctl = deployment.ctl();
    let refusal = ctl.refusal("upgrade finalize");
    assert!(refusal.contains(RESERVED) && refusal.contains("Rename"), "{refusal}");
    deployment.await_level(Level::new(3));

    let value = ctl.ok(&format!("get {RESERVED}"));
    ctl.ok(&format!("put renamed {value}"));
    ctl.ok(&format!("delete {RESERVED}"));
    deployment.records.delete(RESERVED);
    deployment.records.put("renamed", "reserved");
    assert_eq!(ctl.json("upgrade finalize")["level"], Level::LATEST.number());
    check_serves(&mut deployment);
}

/// The refusal of `upgrade finalize` names only one such key, and refers to `dump` for the others.
#[test]
fn a_dump_at_level_3_shows_a_reserved_key_under_the_name_that_it_was_given() {
    let deployment = start(3, 1, 1);
    await_expiry(&deployment);
    deployment.records.assert_dumped(&deployment.ctl().ok("dump --json"));
}

fn check_level_4(alive: usize) {
    let mut deployment = start(4, 3, alive);
    take_unacked_job(&deployment);
    await_expiry(&deployment);
    deployment.await_level(Level::OLDEST);
    check_three_nodes(&mut deployment);
}

#[test]
fn three_nodes_of_level_4_raise_the_level_and_serve() {
    check_level_4(3);
}

#[test]
fn three_nodes_of_level_4_raise_the_level_and_serve_with_one_dead() {
    check_level_4(2);
}

/// Checks the date of the keys `{a}dated` and `{b}dated`, which a dump shows only as a time to live.
fn check_dates(deployment: &Deployment) {
    for key in ["{a}dated", "{b}dated"] {
        let date = query(&mut deployment.connect("n1"), &format!("PEXPIRETIME {key}"));
        assert_eq!(date, Ok(4_102_444_800_123_u64));
    }
}

#[test]
fn level_5_is_raised_and_serves() {
    let mut deployment = start(5, 1, 1);
    check_serves(&mut deployment);
    check_dates(&deployment);
    deployment.await_level(Level::OLDEST);
}

#[test]
fn level_6_is_raised_and_serves() {
    let mut deployment = start(6, 1, 1);
    check_serves(&mut deployment);
    assert!(deployment.ctl().ok("user list").contains("earlier"));
    deployment.await_level(Level::OLDEST);
}

#[test]
fn level_7_is_raised_and_serves() {
    let mut deployment = start(7, 1, 1);
    check_serves(&mut deployment);
    assert!(deployment.ctl().ok("user list").contains("earlier"));
    assert!(deployment.ctl().ok("cache list").contains("cache/"));
    deployment.await_level(Level::OLDEST);
}

#[test]
fn level_8_is_raised_and_serves() {
    let mut deployment = start(8, 1, 1);
    take_unacked_job(&deployment);
    await_expiry(&deployment);
    check_serves(&mut deployment);
    check_dates(&deployment);
    assert!(deployment.ctl().ok("cache list").contains("cache/"));
    assert!(deployment.ctl().ok("config get").contains("repair_after = 7min"));
    deployment.await_level(Level::OLDEST);
}

/// Loads the dump of the release that introduced this level.
fn check_dump(level: u32) {
    let dump = golden_dump(Level::new(level));
    let mut deployment = Deployment::new(binary("haystackd"), 1, &["--partitions=2", "--durable=false"]);
    deployment.cluster.start_all();
    deployment.ctl().run("load -", &dump, 0);
    deployment.records = Records::parse(&dump);
    deployment.check_all();
}

#[test]
fn the_dumps_of_both_releases_0_1_0_load_whole() {
    check_dump(1);
    check_dump(3);
}

#[test]
fn the_dump_of_0_2_0_loads_whole() {
    check_dump(4);
}

#[test]
fn the_dump_of_0_3_0_loads_whole() {
    check_dump(5);
}

#[test]
fn the_dump_of_0_4_0_loads_whole() {
    check_dump(6);
}

#[test]
fn the_dump_of_0_5_0_loads_whole() {
    check_dump(7);
}

#[test]
fn the_dump_of_0_6_0_loads_whole() {
    check_dump(8);
}
