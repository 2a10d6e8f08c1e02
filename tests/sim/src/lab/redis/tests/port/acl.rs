//! What `ACL` tells about users, and to whom.

use super::*;

/// A call for each rule that `ACL GETUSER` may show. `own/` is a prefix of every user.
const CALLS: [(&str, &str); 18] = [
    ("@read", "GET own/k"),
    ("psubscribe", "PSUBSCRIBE own/*"),
    ("pubsub", "PUBSUB NUMSUB own/c"),
    ("ssubscribe", "SSUBSCRIBE own/c"),
    ("subscribe", "SUBSCRIBE own/c"),
    ("@write", "SET own/k 1"),
    ("publish", "PUBLISH own/c m"),
    ("spublish", "SPUBLISH own/c m"),
    ("client|kill", "CLIENT KILL ID 99999"),
    ("flushall", "FLUSHALL"),
    ("flushdb", "FLUSHDB"),
    ("config|resetstat", "CONFIG RESETSTAT"),
    ("script|flush", "SCRIPT FLUSH"),
    ("latency|histogram", "LATENCY HISTOGRAM get"),
    ("script|show", "SCRIPT SHOW 0000000000000000000000000000000000000000"),
    ("acl|list", "ACL LIST"),
    ("acl|users", "ACL USERS"),
    ("monitor", "MONITOR"),
];

#[test]
fn the_rules_remove_exactly_the_commands_that_a_user_is_refused() {
    let store = Settings { is_durable: false, ..Settings::single(1) }.start();
    for rights in ["read", "write", "admin", "read,write", "read,admin", "write,admin", "read,write,admin"] {
        for keys in ["", ",db=0,db=5", " own/"] {
            store.set_users(&[user("app", &format!("{rights}{keys}"))]);
            let rules = run(&mut store.login("app"), "ACL GETUSER app").items.swap_remove(5).body;
            for (rule, call) in CALLS {
                let reply = ask(&mut store.login("app"), call);
                let is_removed = rules.split(' ').any(|it| it.strip_prefix('-') == Some(rule));
                assert_eq!(
                    reply.starts_with("-NOPERM"),
                    is_removed,
                    "{rights}{keys}: {rules}: {call}: {reply}"
                );
            }
        }
    }
}

#[test]
fn an_administrator_sees_every_grant_and_no_password() {
    let store = Settings::single(1).start();
    check(&mut store.raw(0), "ACL LIST", "*1 $41 user default on nopass ~* &* alldbs +@all");
    store.set_users(&[
        user("admin", "admin"),
        user("reader", "read a/ b[1]"),
        user("root", "read,write,admin"),
        user("writer", "write,db=0,db=5"),
    ]);
    let root = &mut store.login("root");
    let lines = run(root, "ACL LIST").items;
    let grants = Vec::from_iter(lines.iter().map(|line| line.body.split(" +@all").next().unwrap()));
    let expected = [
        "user admin on resetchannels alldbs",
        r"user reader on %R~a/* %R~b\\[1\\]* resetchannels &a/* &b\\[1\\]* alldbs",
        "user root on ~* &* alldbs",
        "user writer on %W~* &* db=0,5",
    ];
    assert_eq!(grants, expected);
    check(
        root,
        "ACL GETUSER root",
        "*14 $5 flags *1 $2 on $9 passwords *0 $8 commands $5 +@all $4 keys $2 ~* $8 channels $2 &* \
         $9 databases $6 alldbs $9 selectors *0",
    );
    assert!(ask(root, "ACL GETUSER writer").contains("$9 passwords *0"));
    check(root, "ACL GETUSER nobody", "$-1");
}

#[test]
fn any_other_user_cannot_even_tell_who_exists() {
    let store = Settings::single(1).start();
    let others = [("app", "read,write"), ("shop", "read,write,admin,db=5"), ("web", "read,write,admin web/")];
    store.set_users(&others.map(|(name, grants)| user(name, grants)));
    for (name, other) in [("app", "shop"), ("shop", "web"), ("web", "app")] {
        let redis = &mut store.login(name);
        let refusal = format!("-NOPERM User {name} has no permissions to run the 'acl|getuser' command");
        check(redis, &format!("ACL GETUSER {other}"), &refusal);
        check(redis, "ACL GETUSER nobody", &refusal);
    }
}
