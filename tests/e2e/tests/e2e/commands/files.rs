//! Expiry in dumps, backups and salvaged records.

use haystack_e2e::binary;
use serde_json::Value;

use super::*;

/// Keys that alternate between expiring in an hour and never.
fn records() -> String {
    (0..500)
        .map(|n| format!("{{\"key\":\"e{n}\",\"value\":\"{n}\",\"ttl_ms\":3600000}}\np{n}\t{n}\n"))
        .collect()
}

#[track_caller]
fn assert_records(json_lines: &str) {
    let records: Vec<Value> = json_lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(records.len(), 1000);
    for record in records {
        let (kind, number) = record["key"].as_str().unwrap().split_at(1);
        let is_an_hour = record["ttl_ms"].as_u64().map(|ms| (3_000_000..=3_600_000).contains(&ms));
        assert!(record["value"] == number && is_an_hour == (kind == "e").then_some(true), "{record}");
    }
}

#[test]
fn dumps_and_salvaged_records_keep_the_time_to_live() {
    let mut cluster = Cluster::durable(1, &["--partitions=4"]);
    run(&cluster, "load -", records(), 0);
    for line in ["dump", "dump --json", "dump --prefix e"] {
        let dump = ok(&cluster, line);
        assert_eq!(ok(&cluster, "delete --prefix e"), "500\n");
        assert!(run(&cluster, "load -", dump, 0).1.contains("500 keys will expire"));
        assert_records(&ok(&cluster, "dump --json"));
    }
    assert!(ok(&cluster, "dump").lines().any(|line| line == "p7\t7"));

    cluster.stop("n1");
    let mut salvage = Command::new(binary("haystackd"));
    assert_records(
        &checked(&salvage.args(["storage", "salvage"]).arg(cluster.state_dir("n1")).output().unwrap(), 0).0,
    );
}

#[test]
fn a_restore_keeps_the_time_to_live_and_completes_although_keys_expire_meanwhile() {
    let source = &cluster();
    run(source, "load -", records(), 0);
    let backup = command(source, "backup -").output().unwrap().stdout;
    let target = &Cluster::found(3, &["--partitions=2"]);
    assert!(run(target, "restore -", backup, 0).1.contains("500 keys will expire"));
    assert_records(&ok(target, "dump --json"));

    // This backup contains `key`, and `lease` with a time to live of 1 ms.
    let backup = include_bytes!("../../../../fuzz/seeds/backup/format-1-expiry");
    let target = &cluster();
    run(target, "restore - --keep-expired", backup, 0);
    assert_eq!(ok(target, "list"), "key\n");
}

#[test]
fn load_refuses_what_it_would_misread_and_warns_of_input_that_probably_lacks_its_data() {
    let cluster = cluster();
    for (line, input, cause) in [
        ("load -", "SELECT 0\nset a 1\n", "redis-cli"),
        ("load -", "a\t1\n\t2\n", "line 2 has an empty key"),
        ("load - --format csv", "key,value\n,1\n,2\n", "has an empty key"),
        ("load -", "a\t1\tnote\n", "more than two columns"),
        ("load -", "a\t1\nb\t\"x\ny\"\n", "line break"),
    ] {
        let (_, said) = run(&cluster, line, input, 2);
        assert!(said.contains(cause), "{said}");
    }
    assert_eq!(ok(&cluster, "list"), "");
    for (line, input, warning) in
        [("load -", "", "no records"), ("load -", "a\t1\nSET b 2\n", "line 2 looks like a Redis command")]
    {
        let (_, said) = run(&cluster, line, input, 0);
        assert!(said.contains(warning), "{said}");
    }
}
