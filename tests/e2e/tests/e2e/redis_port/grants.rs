//! One user with one grant, over both protocols.

use std::fs;
use std::path::Path;
use std::time::Duration;

use haystack_client::{
    BlockingClient, ClientError, Condition, Error, KeyRing, LockOptions, Op, Refusal, Txn,
};
use haystack_e2e::operations::spread_keys;
use haystack_e2e::{Cluster, binary, ctl_command, feed, poll, text};
use haystack_wire::keys::new_cluster_key;
use haystack_wire::message::client::VALUE_LIMIT;

use super::{Store, reserve_address};

/// Starts one daemon with a cluster key and four partitions. `dir` gets the files of its configuration.
fn start(dir: &Path) -> Store {
    let key = new_cluster_key([7; 32]);
    fs::write(dir.join("cluster.key"), &key).unwrap();
    fs::write(dir.join("secret"), "root's password").unwrap();
    let ports = [reserve_address(); 3];
    let secret = dir.join("secret");
    let flags = ["--partitions", "4", "--replicas", "1", "--durable=false", "--resp", &ports[0].to_string()];
    let flags = [&flags[..], &["--resp-password-file", secret.to_str().unwrap()]].concat();
    let mut cluster = Cluster::on_loopback(binary("haystackd"), 1, &flags, Some(key));
    cluster.start_all();
    Store { cluster, ports }
}

fn key_of(store: &Store, dir: &Path, name: &str) -> String {
    let from = dir.join("cluster.key");
    let reply = store.cluster.ask(&["key", "client", "--user", name, "--from", from.to_str().unwrap()]);
    reply["key"].as_str().unwrap_or_else(|| panic!("{reply}")).to_owned()
}

pub(crate) fn connect(store: &Store, key: &str) -> BlockingClient {
    BlockingClient::connect(store.cluster.client().keys(KeyRing::from_file_text(key).unwrap())).unwrap()
}

#[track_caller]
pub(crate) fn denial<T: std::fmt::Debug>(result: Result<T, ClientError>) -> String {
    match result {
        Err(ClientError::Request(Error::Refused(Refusal::Denied(denial)))) => denial.to_string(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_users_key_allows_every_operation_within_its_prefix_until_it_is_revoked() {
    let dir = tempfile::tempdir().unwrap();
    let store = start(dir.path());
    let cluster = &store.cluster;
    cluster.order(&["user", "add", "web", "--db", "0", "--prefix", "web/"]);
    let key = key_of(&store, dir.path(), "web");
    assert_eq!(key_of(&store, dir.path(), "web"), key);
    let client = connect(&store, &key);

    let [low, high] = &spread_keys("web/", 2)[..] else { unreachable!() };
    let mut watch = client.watch_prefix("web/").unwrap();
    client.txn(Txn::new().then(Op::put(low, "1")).then(Op::put(high, "2"))).unwrap();
    assert!(watch.next_timeout(Duration::from_secs(60)).unwrap().is_some());
    drop(watch);
    client.put("web/long", vec![7; VALUE_LIMIT + 1]).unwrap();
    assert_eq!(client.get("web/long").unwrap().unwrap().value.len(), VALUE_LIMIT + 1);
    client.lock("web/lock", LockOptions::new()).unwrap().release().unwrap();
    assert_eq!(client.list("web/").map(Result::unwrap).count(), 3);
    assert_eq!(client.delete_prefix("web/").unwrap(), 3);

    let guarded = Txn::new().when(Condition::value("other", "1")).then(Op::put(low, "1"));
    for refusal in [
        denial(client.get("other")),
        denial(client.txn(guarded)),
        denial(client.put("other", vec![7; VALUE_LIMIT + 1])),
        denial(client.watch("other").map(drop)),
        denial(client.list("other").next().unwrap()),
        denial(client.lock("other", LockOptions::new()).map(drop)),
    ] {
        assert!(refusal.starts_with("none of the user's prefixes covers \"other\""), "{refusal}");
    }

    // The running client keeps its key and its sessions.
    cluster.order(&["user", "rights", "web", "--all-keys"]);
    client.put("other", "1").unwrap();
    assert_eq!(Vec::from_iter(client.list("").map(|entry| text(&entry.unwrap().key))), ["other"]);

    // Popped jobs await redelivery in internal keys, which this key's dump would lack.
    let key_file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&key_file, &key).unwrap();
    let mut dump = ctl_command(&cluster.address("n1"), &["dump", "--key-file"]);
    let output = feed(dump.arg(key_file.path()), b"");
    assert!(
        text(&output.stdout).contains("other") && text(&output.stderr).contains("NOT complete"),
        "{output:?}"
    );
    assert_eq!(output.status.code(), Some(3));

    cluster.order(&["user", "revoke", "web", "--key"]);
    assert!(client.with_timeout(Duration::from_millis(200)).get("other").is_err());
    let new = key_of(&store, dir.path(), "web");
    assert!(new != key && connect(&store, &new).get("other").unwrap().is_some());
}

#[test]
fn databases_and_keys_survive_a_restore() {
    let [dir, backups] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let settings = dir.path().join("backup.conf");
    fs::write(&settings, format!("dir = {:?}", backups.path())).unwrap();
    fs::write(dir.path().join("haystackd.toml"), "resp_password_file = 'secret'").unwrap();
    let old = start(dir.path());
    let token =
        old.cluster.ask(&["user", "add", "shop", "--db", "1,2"])["token"].as_str().unwrap().to_owned();
    assert!(
        old.cluster
            .order(&["user", "rights", "shop", "--db", "5"])
            .contains("read,write on all keys in db 5")
    );
    let key = key_of(&old, dir.path(), "shop");
    old.cluster.order(&["put", "--db", "5", "cart", "full"]);
    old.cluster.order(&["backup", "--scheduled", "--force", settings.to_str().unwrap()]);
    drop(old);

    let backup = fs::read_dir(&backups).unwrap().next().unwrap().unwrap().path();
    let new = start(dir.path());
    new.cluster.order(&["restore", backup.to_str().unwrap()]);
    let listed = new.cluster.ask(&["user", "list"]);
    assert_eq!(listed["users"][1]["databases"], serde_json::json!([5]), "{listed}");
    let url = format!("redis://shop:{token}@{}/5", new.ports[0]);
    let mut redis = poll("the restored user", || redis::Client::open(&*url).unwrap().get_connection().ok());
    assert_eq!(redis::cmd("GET").arg("cart").query::<String>(&mut redis).unwrap(), "full");
    assert!(new.raw(0).pipeline(&format!("AUTH shop {token}; GET cart")).starts_with("+OK; -NOPERM"));
    let client = connect(&new, &key);
    assert_eq!(client.get("{haystack.db05.fa}cart").unwrap().unwrap().value, "full");
    assert!(denial(client.get("cart")).starts_with("the user has no access to database 0"));
}

#[test]
fn a_suspended_user_stays_out_across_a_change_of_rights_and_resumes_with_its_password() {
    let dir = tempfile::tempdir().unwrap();
    let store = start(dir.path());
    let cluster = &store.cluster;
    let token = cluster.ask(&["user", "add", "shop", "--db", "5"])["token"].as_str().unwrap().to_owned();
    let log_in = || store.raw(0).ask(&["AUTH", "shop", &token]);
    let mut open = store.raw(0);
    assert_eq!(open.pipeline(&format!("AUTH shop {token}; SELECT 5; SET cart full")), "+OK; +OK; +OK");

    cluster.order(&["user", "suspend", "shop"]);
    assert!(open.next().unwrap().line.contains("suspended") && open.next().is_none());
    cluster.order(&["user", "rights", "shop", "--rights", "read"]);
    assert!(log_in().starts_with("-WRONGPASS"));
    assert_eq!(cluster.ask(&["user", "list"])["users"][1]["suspended"], true);
    assert!(cluster.order(&["user", "list"]).contains("read (suspended)"));

    cluster.order(&["user", "resume", "shop"]);
    assert_eq!(store.raw(0).pipeline(&format!("AUTH shop {token}; SELECT 5; GET cart")), "+OK; +OK; $4 full");
    let events = cluster.order(&["events"]);
    assert!(events.contains("user suspend shop") && events.contains("user resume shop"), "{events}");
}

#[test]
fn a_grant_that_inherits_keys_or_a_cache_rule_is_warned_of() {
    let dir = tempfile::tempdir().unwrap();
    let store = start(dir.path());
    let order = |line: &str| store.cluster.order(&Vec::from_iter(line.split(' ')));
    assert!(!order("user add old --db 5").contains("warning"));
    for line in ["put --db 5 session/1 secret", "cache add --db 5", "user remove old"] {
        order(line);
    }
    for (line, has_keys, has_rule) in [
        ("user add new --db 5", true, true),
        ("user rights new --rights read", false, false),
        ("user add web --prefix web/", false, true),
        ("user add other --db 0,6", false, false),
        ("user rights other --db 5,6", true, true),
        ("user add operator", false, false),
    ] {
        let said = order(line);
        let warnings =
            ["database 5 already has keys", "database 5 is already a cache"].map(|it| said.contains(it));
        assert_eq!(warnings, [has_keys, has_rule], "{line}: {said}");
    }
    for line in ["delete --db 5 --prefix= --yes", "cache remove --db 5"] {
        order(line);
    }
    assert!(!order("user add next --db 5").contains("warning"));

    let former = store.cluster.ask(&["user", "add", "former", "--db", "7"]);
    let mut redis = store.raw(0);
    assert_eq!(redis.ask(&["AUTH", "former", former["token"].as_str().unwrap()]), "+OK");
    let source = "#!lua name=l\nredis.register_function('f', function() return 1 end)";
    assert_eq!(redis.ask(&["FUNCTION", "LOAD", source]), "$1 l");
    assert!(order("user add heir --db 7").contains("database 7 already has function libraries"));
}

#[test]
fn giving_a_key_to_a_user_of_the_hosts_files_says_that_they_no_longer_apply() {
    let dir = tempfile::tempdir().unwrap();
    let store = start(dir.path());
    let from = dir.path().join("cluster.key");
    let give =
        || store.cluster.order(&["key", "client", "--user", "default", "--from", from.to_str().unwrap()]);
    let said = give();
    assert!(said.contains("`haystackctl user remove default`"), "{said}");
    assert!(!give().contains("user remove"));
}

#[test]
fn a_confined_key_loads_a_collection_of_several_records() {
    let dir = tempfile::tempdir().unwrap();
    let store = start(dir.path());
    store.cluster.order(&["user", "add", "web", "--db", "5", "--prefix", "web/"]);
    let file = dir.path().join("web.key");
    fs::write(&file, key_of(&store, dir.path(), "web")).unwrap();
    let load = |key: &str| {
        let record = |offset: u64| {
            let more = offset == 0;
            let elements = serde_json::json!([[offset.to_string(), offset]]);
            serde_json::json!({ "key": key, "type": "zset", "offset": offset, "more": more, "elements": elements })
        };
        let args = ["--timeout=60", "load", "-", "--db", "5", "--key-file", file.to_str().unwrap()];
        let mut command = ctl_command(&store.cluster.addresses().join(","), &args);
        feed(&mut command, format!("{}\n{}\n", record(0), record(1)).as_bytes())
    };
    let [granted, refused] = ["web/ranks", "ranks"].map(load);
    assert!(granted.status.success(), "{}", text(&granted.stderr));
    assert!(text(&refused.stderr).contains("prefixes covers \"ranks\""), "{}", text(&refused.stderr));
    let mut redis = store.raw(0);
    assert_eq!(redis.ask(&["AUTH", "root's password"]), "+OK");
    assert_eq!(redis.pipeline("SELECT 5; ZCARD web/ranks; DBSIZE"), "+OK; :2; :1");
}
