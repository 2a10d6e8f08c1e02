//! The files of 0.7.0, which add function libraries, deadlines of hash fields, and users with databases and a key.

use std::io::Write as _;

use redis::Connection;
use tempfile::NamedTempFile;

use super::*;
use crate::upgrade::HOUR_MS;

/// The longest outage that a partition adds to its clock. How long the golden one has lasted depends on today's date.
const OUTAGE_MAX_MS: u64 = 365 * 24 * HOUR_MS;
/// The password of the user `shop`, which is confined to database 5.
const PASSWORD: &str = "golden-password-of-shop";
/// The key that the golden cluster gave to that user. It protects nothing.
const KEY: &str = "haystack-client-key-1 rw c266bafd0531cc5da494f5f361ca8eb92190d526a760e5c2a8d5d327c0ea44ff";

fn secret_file(secret: &str) -> NamedTempFile {
    let mut file = NamedTempFile::new().unwrap();
    file.write_all(secret.as_bytes()).unwrap();
    file
}

/// Calls the functions of both libraries of an owner. Each returns its name and the value of a key that holds 2.
fn call_functions(redis: &mut Connection, owner: &str, key: &str) {
    for function in [format!("{owner}1"), format!("{owner}2")] {
        assert_eq!(query(redis, &format!("FCALL {function} 1 {key}")), Ok(format!("{function} 2")));
    }
}

/// Checks the shared libraries, and restarts the node with logins to check those of `shop`.
fn check_functions(mut deployment: Deployment) {
    let mut redis = deployment.connect("n1");
    call_functions(&mut redis, "shared", "counter");
    for function in ["deleted", "own1"] {
        let error = query::<String>(&mut redis, &format!("FCALL {function} 1 counter")).unwrap_err();
        assert!(error.to_string().contains("Function not found"), "{error}");
    }

    let password = secret_file("password-of-default");
    deployment.cluster.kill_all();
    deployment.cluster.add_flags("n1", &["--resp-password-file", password.path().to_str().unwrap()]);
    deployment.cluster.start("n1");
    let mut shop = deployment.log_in("n1", &format!("shop:{PASSWORD}"), 5);
    call_functions(&mut shop, "own", "stock");
    call_functions(&mut shop, "shared", "stock");
    assert_eq!(query::<()>(&mut shop, "SELECT 15").unwrap_err().code(), Some("NOPERM"));
}

/// Checks that the user's key still opens its database, and no other.
fn check_key(deployment: &Deployment) {
    let key = secret_file(KEY);
    let get = |args: &[&str]| {
        let mut command = Command::new(binary("haystackctl"));
        command.args(["--timeout", "120", "--connect", &deployment.cluster.addresses().join(",")]);
        command.arg("--key-file").arg(key.path()).arg("get").args(args).output().unwrap()
    };
    let allowed = get(&["stock", "--db", "5"]);
    assert_eq!(text(&allowed.stdout).trim(), "2", "{}", text(&allowed.stderr));
    assert_eq!(get(&["counter"]).status.code(), Some(3));
}

#[test]
fn the_state_directory_serves() {
    let mut deployment = start(9, 1, 1);
    deployment.records.outage_ms = OUTAGE_MAX_MS;
    take_unacked_job(&deployment);
    await_expiry(&deployment);
    let mut redis = deployment.connect("n1");
    for hash in ["{a}fields", "{b}fields"] {
        let exists = format!("HEXISTS {hash} fleeting");
        poll("the field to expire", || (query(&mut redis, &exists) == Ok(0)).then_some(()));
        // That field was written after the contents were recorded.
        deployment.records.forget_version(hash);
        let dates = query(&mut redis, &format!("HPEXPIRETIME {hash} FIELDS 2 dated-1 dated-2"));
        assert_eq!(dates, Ok([4_102_444_800_123_u64; 2]));
    }

    check_serves(&mut deployment);
    check_dates(&deployment);
    check_key(&deployment);
    check_functions(deployment);
}

/// Fills a new cluster from a file that has the contents of the golden dump.
fn check_filled(command: &str, file: &[u8]) {
    let mut deployment = Deployment::new(binary("haystackd"), 1, &["--partitions=2", "--durable=true"]);
    deployment.cluster.start_all();
    let ctl = deployment.ctl();
    ctl.read(command, file);
    ctl.run("user add shop --db 5 --password-file - --keep-libraries", PASSWORD, 0);
    deployment.records = Records::parse(&golden_dump(Level::new(9)));
    deployment.check_all();
    check_functions(deployment);
}

#[test]
fn the_dump_loads_whole() {
    check_filled("load -", golden_dump(Level::new(9)).as_bytes());
}

/// Without `--keep-expired`, the times to live would depend on today's date.
#[test]
fn the_backup_restores_whole() {
    check_filled("restore --keep-expired -", &unpack(&root().join("tests/e2e/golden/backup-level-9.gz")));
}
