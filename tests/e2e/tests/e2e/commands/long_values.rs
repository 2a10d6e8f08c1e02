//! The data commands with values that exceed one message.

use serde_json::json;

use super::*;

fn sorted_dump(cluster: &Cluster) -> Vec<String> {
    let mut lines = Vec::from_iter(ok(cluster, "dump").lines().map(str::to_owned));
    lines.sort_unstable();
    lines
}

#[test]
#[ignore = "tests/run e2e"]
fn long_values_and_elements_pass_through_every_data_command() {
    let source = &cluster();
    let dir = tempfile::tempdir().unwrap();
    let long = "0123456789a".repeat(400_000);
    let watch = spawn(&mut command(source, "watch string"));
    watch.err.next();
    run(source, "put string -", &long, 0);
    assert!(ok(source, "get string") == long);
    assert!(watch.out.next() == format!("put\tstring\t{long}"));

    let list = json!({ "key": "list", "type": "list", "elements": ["a", long, "b"] });
    let hash = json!({ "key": "hash", "type": "hash", "elements": [["f", long]] });
    run(source, "load -", format!("loaded\t{long}\n{list}\n{hash}\nshort\tv\n"), 0);
    let dump = sorted_dump(source);
    assert_eq!(dump.iter().filter(|line| line.contains(&long)).count(), 4);
    assert!(ok(source, "get hash").contains(&long));

    let file = dir.path().join("backup").display().to_string();
    ok(source, &format!("backup {file}"));
    let target = &cluster();
    ok(target, &format!("restore {file}"));
    assert!(sorted_dump(target) == dump);
    ok(target, "delete list");
    ok(target, &format!("restore --prefix list {file}"));
    assert!(ok(target, "get list").contains(&long));
}

#[test]
fn an_explicit_value_limit_holds_for_large_commits() {
    let cluster = &Cluster::found(1, &["--partitions=1", "--value-limit=2MiB"]);
    let value = "v".repeat((2 << 20) + 1);
    let (_, said) = run(cluster, "put k -", &value, 3);
    assert!(said.contains("2097152 bytes") && said.contains("`value_limit`"), "{said}");
    run(cluster, "get k", "", 1);
    run(cluster, "put k - --ttl 1h", &value[1..], 0);
}
