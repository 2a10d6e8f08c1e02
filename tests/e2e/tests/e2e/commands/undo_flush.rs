//! A restore after a flush, when the application has already recreated some of its keys.

use serde_json::{Value, json};

use super::collections::{SAMPLE, call, drafts, flatten, large, with_redis_port};
use super::restore::{backup, counts, restore};
use super::*;

#[test]
fn recreated_keys_of_every_type_are_named_and_restored_under_a_suffix() {
    let (cluster, mut redis) = with_redis_port(&[]);
    let cluster = &cluster;
    run(cluster, "load -", format!("{SAMPLE}{}", large("list")), 0);
    let saved = flatten(&ok(cluster, "dump --json"));
    let file = &backup(cluster);
    assert_eq!(
        counts(&restore(cluster, "--prefix= --suffix :old", file, 0).0, ["kept", "conflicts"]),
        [7, 0]
    );
    let recreation = "FLUSHALL;RPUSH queue new;RPUSH large-list new;SET tags new;ZADD ranks 1 new;XADD log * f new;\
                      SELECT 1;HSET user name new;SELECT 2;SET name new";
    recreation.split(';').for_each(|line| call(&mut redis, line));
    let live = flatten(&ok(cluster, "dump --json"));

    let (report, said) = restore(cluster, "--db 1", file, 0);
    assert_eq!(
        report["conflicting_keys"],
        json!([{ "db": 1, "key": "user", "type": "hash", "elements": 2 }])
    );
    assert!(
        said.contains("`user` in database 1: hash with 2 elements") && said.contains("--suffix"),
        "{said}"
    );
    assert!(restore(cluster, "--db 9", file, 1).1.contains("no keys in database 9"));

    // The second run finds some of the copies, as after an interruption, and the third finds all.
    for (part, expected) in [("--db 0", [5, 5]), ("--prefix=", [7, 2]), ("--prefix=", [7, 0])] {
        let (report, _) = restore(cluster, &format!("{part} --suffix :old"), file, 0);
        assert_eq!(counts(&report, ["conflicts", "copied"]), expected);
    }
    let dump = ok(cluster, "dump --json");
    let (copies, others): (Vec<_>, Vec<_>) = dump.lines().partition(|line| line.contains(":old"));
    assert!(flatten(&copies.join("\n").replace(":old", "")) == saved);
    assert_eq!((flatten(&others.join("\n")), drafts(cluster)), (live, 0));
}

#[test]
fn many_small_conflicts_do_not_hide_a_queue() {
    let cluster = &cluster();
    let fill = |value: &str| {
        let strings = (0..100).map(|n| json!({ "key": format!("a\n{n}"), "value": value }));
        let queue = json!({ "key": "queue", "type": "list", "elements": [value] });
        run(cluster, "load -", strings.chain([queue]).map(|it| format!("{it}\n")).collect::<String>(), 0);
    };
    fill("old");
    let file = &backup(cluster);
    fill("new");
    let (report, said) = restore(cluster, "--db 0", file, 0);
    assert!(said.contains("`queue`") && said.contains("81 more") && said.lines().count() < 30, "{said}");
    assert_eq!(report["conflicting_keys"].as_array().map(Vec::<Value>::len), Some(101));
}

#[test]
fn a_suffix_overwrites_nothing_and_refuses_unusable_names() {
    let cluster = &cluster();
    let long = "k".repeat(64 << 10);
    let fill = |value| ["a", "a2", "{haystack", &long].map(|key| ok(cluster, &format!("put {key} {value}")));
    fill("old");
    let file = &backup(cluster);
    fill("new");
    for (flags, status, phrase) in [
        ("--prefix a --suffix 2", 1, "another --suffix"),
        ("--prefix { --suffix .draft.", 3, "reserved"),
        ("--prefix k --suffix 2", 3, "65537 bytes"),
    ] {
        let (report, said) = restore(cluster, flags, file, status);
        assert!(said.contains(phrase) && report["error"].is_object(), "{said}");
    }
    assert_eq!(ok(cluster, "dump --prefix a"), "a\tnew\na2\tnew\na22\told\n");
    fails(cluster, "restore - --suffix x", 2, "--prefix or --db");
    fails(cluster, "restore - --db 0 --suffix {x}", 2, "hash tag");
    fails(cluster, "restore - --db 0 --suffix x --overwrite", 2, "cannot be used with");
    fails(cluster, "restore - --db 0 --tokens-above 1", 2, "cannot be used with");
}
