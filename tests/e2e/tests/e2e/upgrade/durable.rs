//! Compatibility with the second release, which has durable nodes, expiry and backups.

use std::cell::Cell;
use std::collections::BTreeMap;

use haystack_wire::level::Level;

use super::*;

pub(super) const NODES: [&str; 3] = ["n1", "n2", "n3"];
const VERSION: &str = env!("CARGO_PKG_VERSION");
pub(super) const HOUR_MS: u64 = 3_600_000;

pub(super) fn token(ctl: &Ctl) -> u64 {
    ctl.ok("lock job -- printenv HAYSTACK_FENCING_TOKEN").trim().parse().unwrap()
}

/// Checks that the commands of feature level 3 work.
pub(super) fn check_operations(ctl: &Ctl) {
    ctl.ok("put op/a 1 --ttl 1h");
    ctl.run("txn", r#"{"then": [{"op": "incr", "key": "op/a"}, {"op": "incr", "key": "op/b"}]}"#, 0);
    assert_eq!(ctl.ok("incr op/a"), "3\n");
    assert!(ctl.json("ttl op/a")["ttl_ms"].as_u64().unwrap() <= HOUR_MS);
    assert_eq!(ctl.ok("list op/"), "op/a\nop/b\n");
    assert_eq!(ctl.ok("delete --prefix op/"), "2\n");
    assert!(token(ctl) < token(ctl));
}

pub(super) fn backup(ctl: &Ctl) -> Vec<u8> {
    let output = ctl.command("backup -").output().unwrap();
    assert!(output.status.success(), "{}", text(&output.stderr));
    output.stdout
}

/// Runs a command that reads a backup, and returns its standard error.
pub(super) fn read_backup(ctl: &Ctl, line: &str, backup: &[u8]) -> String {
    let output = feed(&mut ctl.command(line), backup);
    assert!(output.status.success(), "{line}: {}", text(&output.stderr));
    text(&output.stderr)
}

fn single_node(haystackd: PathBuf, haystackctl: PathBuf) -> (Cluster, Ctl) {
    let cluster = Cluster::bootstrap_keyed(haystackd, 1, SECOND.flags);
    let ctl = Ctl::new(haystackctl, &cluster);
    (cluster, ctl)
}

/// Maps each key to the given field of its dump record, and to whether it expires. Asserts that expiring keys have 30
/// to 60 minutes left.
fn contents(ctl: &Ctl, field: &str) -> BTreeMap<String, (Value, bool)> {
    let entry = |line: &str| {
        let record: Value = serde_json::from_str(line).unwrap();
        let ttl_ms = record["ttl_ms"].as_u64();
        assert!(ttl_ms.is_none_or(|ms| (HOUR_MS / 2..=HOUR_MS).contains(&ms)), "{record}");
        (record["key"].to_string(), (record[field].clone(), ttl_ms.is_some()))
    };
    ctl.ok("dump --json").lines().map(entry).collect()
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn the_old_haystackctl_works_with_new_daemons() {
    let (_cluster, ctl) = check_commands(binary("haystackd"), SECOND.binary("haystackctl"), SECOND.flags);
    check_operations(&ctl);
    read_backup(&ctl, "backup --verify -", &backup(&ctl));
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn the_new_haystackctl_works_with_old_daemons() {
    let (_cluster, ctl) = check_commands(SECOND.binary("haystackd"), binary("haystackctl"), SECOND.flags);
    check_operations(&ctl);
    let values = contents(&ctl, "value");
    let file = backup(&ctl);
    assert_eq!(ctl.ok("delete --prefix data-"), "500\n");
    read_backup(&ctl, "restore --prefix data- --drop-expired -", &file);
    assert!(contents(&ctl, "value") == values);
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn a_rolling_upgrade_under_load_can_be_rolled_back_until_it_is_finalized() {
    let mut cluster = upgrade_under_load(&SECOND, |cluster, old, new| {
        let mut restart = |name, haystackd| {
            cluster.use_haystackd(haystackd);
            cluster.stop(name);
            cluster.start(name);
            for ctl in [old, new] {
                ctl.ok("rolling-check --wait");
                check_operations(ctl);
            }
        };
        old.ok("rolling-check --wait");
        NODES.into_iter().for_each(|name| restart(name, binary("haystackd")));
        restart("n1", SECOND.binary("haystackd"));
        poll("the versions of all nodes", || {
            let members = new.json("members");
            let versions = members["members"].as_array()?.iter().map(|member| &member["version"]);
            versions.eq(&["0.1.0", VERSION, VERSION]).then_some(())
        });
        new.run("upgrade finalize", "", 3);
        restart("n1", binary("haystackd"));
        let deletes = vec![r#"{"op": "delete", "key": "long"}"#; 10_001].join(",");
        let beyond_level_3 =
            [("put long v --ttl 3654d", String::new()), ("txn", format!(r#"{{"then": [{deletes}]}}"#))];
        for (line, input) in &beyond_level_3 {
            let said = text(&feed(&mut new.command(line), input.as_bytes()).stderr);
            assert!(said.contains("level 4") && said.contains("upgrade finalize"), "{line}: {said}");
        }
        assert_eq!(new.json("upgrade finalize")["level"], Level::LATEST.number());
        for (line, input) in &beyond_level_3 {
            poll("the level to reach the leader", || {
                feed(&mut new.command(line), input.as_bytes()).status.success().then_some(())
            });
        }
        check_operations(old);
    });
    // Check the logs too: a node that could not read its state directory would quarantine it and be rebuilt by its
    // peers, with no visible data loss.
    assert!(NODES.iter().all(|name| !cluster.log(name).contains("quarantine")));

    cluster.stop("n1");
    cluster.use_haystackd(SECOND.binary("haystackd"));
    cluster.start("n1");
    let (status, said) = cluster.until_exit("n1");
    assert!(status != Some(0) && said.contains("newer release"), "{status:?}: {said}");
    cluster.use_haystackd(binary("haystackd"));
    cluster.start_all();
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn new_release_reads_all_data_from_old_state_directories_and_backups() {
    let mut cluster = Cluster::bootstrap_keyed(SECOND.binary("haystackd"), 3, SECOND.flags);
    let old = &Ctl::new(SECOND.binary("haystackctl"), &cluster);
    let new = &Ctl::new(binary("haystackctl"), &cluster);
    let fill = |batch: &str| {
        old.load(batch, 1000);
        let login = |n| format!("{{\"key\":\"login-{batch}-{n}\",\"value\":\"{n}\",\"ttl_ms\":{HOUR_MS}}}\n");
        old.run("load -", &(0..100).map(login).collect::<String>(), 0);
        check_operations(old);
    };
    fill("early");
    old.ok("split 1 --wait");
    fill("late");
    let values = contents(old, "value");
    let versions = contents(old, "version");
    assert_eq!((values.len(), values.values().filter(|(_, expires)| *expires).count()), (2200, 200));
    let file = backup(old);
    let last_token = token(old);
    let identities = |cluster: &Cluster| {
        let status = cluster.poll_json(&["status"], is_whole);
        let nodes = status["nodes"].as_array().unwrap().iter();
        nodes.map(|node| node["id"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    let before = identities(&cluster);

    // Kill n3, so that one state directory was not closed cleanly. The whole cluster then upgrades, rolls back and
    // upgrades again.
    cluster.kill("n3");
    for haystackd in [binary("haystackd"), SECOND.binary("haystackd"), binary("haystackd")] {
        cluster.running().iter().for_each(|name| cluster.stop(name));
        cluster.use_haystackd(haystackd);
        cluster.start_all();
        assert!(contents(new, "value") == values && contents(new, "version") == versions);
        assert_eq!(identities(&cluster), before);
        assert!(token(new) > last_token);
    }
    assert!(NODES.iter().all(|name| !cluster.log(name).contains("quarantine")));
    assert_eq!(new.ok("delete --prefix login-"), "200\n");
    read_backup(new, "restore --prefix login- -", &file);
    assert!(contents(new, "value") == values);
    drop(cluster);

    let (_cluster, ctl) = single_node(binary("haystackd"), binary("haystackctl"));
    read_backup(&ctl, "restore --drop-expired -", &file);
    assert!(contents(&ctl, "value") == values && token(&ctl) > last_token);
}

#[test]
#[ignore = "tests/run old-upgrades"]
fn fencing_tokens_rise_through_restores_by_either_release() {
    let old = |name| SECOND.binary(name);
    let new = binary;
    let (_source, ctl) = single_node(old("haystackd"), old("haystackctl"));
    ctl.ok("put k v");
    let file = backup(&ctl);
    let last = Cell::new(token(&ctl));
    let restore = |haystackd, haystackctl, line: &str, file: &[u8]| {
        let (_cluster, ctl) = single_node(haystackd, haystackctl);
        let said = read_backup(&ctl, line, file);
        assert!(last.replace(token(&ctl)) < last.get(), "{line}");
        assert_eq!(ctl.ok("get k"), "v");
        (said, backup(&ctl))
    };
    restore(old("haystackd"), old("haystackctl"), "restore -", &file);
    restore(new("haystackd"), new("haystackctl"), "restore -", &file);
    let (_, timed) = restore(new("haystackd"), old("haystackctl"), "restore -", &file);
    // Old daemons do not derive fencing tokens from the clock, so the lower bound must come from the backup or from
    // `--tokens-above`.
    let (said, _) = restore(old("haystackd"), new("haystackctl"), "restore -", &timed);
    assert!(said.contains("--tokens-above"), "{said}");
    restore(old("haystackd"), new("haystackctl"), &format!("restore - --tokens-above {}", last.get()), &file);
}
