//! The files that `haystackctl init --redis` of the previous release writes, and the golden bundle and backups.

mod shared;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use haystack_e2e::{Cluster, binary, feed, poll, ports, text};
use redis::{Client, RedisResult, TlsCertificates};

use super::deployment::unpack;
use super::{Ctl, NODES, PREVIOUS, query};

const PASSWORD: &str = "correct-horse";

/// Runs one of the programs that write a config directory, and returns its output.
fn write_files(program: &Path, dir: &Path, line: &str) -> String {
    let output = feed(Command::new(program).args(line.split(' ')).current_dir(dir), PASSWORD.as_bytes());
    assert!(output.status.success(), "{line}: {}", text(&output.stderr));
    text(&output.stdout)
}

/// A daemon that runs with a config directory. Only its addresses are replaced, by reserved loopback ports.
struct Host {
    resp: String,
    sentinel: String,
    /// The authority that applications trust.
    ca: Vec<u8>,
}

impl Host {
    fn new(cluster: &mut Cluster, name: &str, dir: &Path, ca: &Path) -> Self {
        let host = Self { resp: ports::address(), sentinel: ports::address(), ca: fs::read(ca).unwrap() };
        let config = dir.join("haystackd.toml").display().to_string();
        cluster.add_flags(name, &["--config", &config, "--metrics", &ports::address()]);
        cluster.add_flags(name, &["--resp", &host.resp, "--resp-sentinel", &host.sentinel]);
        host
    }

    fn connect(&self, address: &str, login: &str) -> RedisResult<redis::Connection> {
        let certificates = TlsCertificates { client_tls: None, root_cert: Some(self.ca.clone()) };
        Client::build_with_tls(format!("rediss://{login}@{address}"), certificates)?.get_connection()
    }

    /// Waits until the daemon serves, and logs in with the password.
    fn login(&self) -> redis::Connection {
        poll("a login over TLS", || {
            let mut redis = self.connect(&self.resp, &format!("default:{PASSWORD}")).ok()?;
            query::<u64>(&mut redis, "DBSIZE").is_ok().then_some(redis)
        })
    }

    /// Checks both ports, and the users: `default` has the password, and `reader` has this token and one prefix.
    fn check_access(&self, token: &str) {
        self.login();
        let mut sentinel = self.connect(&self.sentinel, &format!("default:{PASSWORD}")).unwrap();
        poll("a primary", || {
            query::<(String, u16)>(&mut sentinel, "SENTINEL get-master-addr-by-name mymaster").ok()
        });
        let refusal = self.connect(&self.resp, &format!("reader:{PASSWORD}")).err().unwrap();
        assert_eq!(refusal.kind(), redis::ErrorKind::AuthenticationFailed, "{refusal}");
        let mut reader = self.connect(&self.resp, &format!("reader:{token}")).unwrap();
        assert_eq!(query(&mut reader, "EXISTS public/absent"), Ok(0));
        for forbidden in ["GET secret", "SET public/k v"] {
            assert_eq!(query::<()>(&mut reader, forbidden).unwrap_err().code(), Some("NOPERM"));
        }
    }
}

/// Prepares `count` daemons with the cluster key in `dir`.
fn cluster(haystackd: PathBuf, count: usize, dir: &Path, flags: &[&str]) -> Cluster {
    let key = fs::read_to_string(dir.join("cluster.key")).unwrap();
    Cluster::on_loopback(haystackd, count, flags, Some(key))
}

/// The files that record which `storage_fork` labels a node has applied.
fn labels(cluster: &Cluster, name: &str) -> Vec<String> {
    let files = fs::read_dir(cluster.state_dir(name)).unwrap();
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.starts_with("label-")).collect()
}

#[test]
#[ignore = "tests/run upgrade"]
fn keys_users_certificates_and_labels_survive_an_upgrade_and_a_rollback() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    let old_ctl = &PREVIOUS.binary("haystackctl");
    let old = &PREVIOUS.binary("haystackd");
    let new_ctl = &binary("haystackctl");
    let new = &binary("haystackd");
    write_files(old_ctl, dir, "init --redis --dir n1 --password-file - 127.0.0.1");
    let token = write_files(old, dir, "user add reader --file n1/users --rights read --prefix public/");
    // Each release installs the other's bundle.
    write_files(old_ctl, dir, "bundle --dir n1");
    write_files(new_ctl, dir, "install n1/cluster.bundle --dir n2");
    write_files(new_ctl, dir, "bundle --dir n2");
    write_files(old_ctl, dir, "install n2/cluster.bundle --dir n3");

    let mut cluster = cluster(old.clone(), 3, &dir.join("n1"), &["--storage-fork=install"]);
    let hosts = NODES.map(|name| Host::new(&mut cluster, name, &dir.join(name), &dir.join("n1/ca.crt")));
    cluster.start_all();
    let id = cluster.ask(&["status"])["cluster"].clone();
    let applied = labels(&cluster, "n1");
    assert!(id.is_string() && applied.len() == 1, "{id}, {applied:?}");
    let admin_key = dir.join("n1/admin.key").display().to_string();
    let rolling_check = |cluster: &Cluster, ctl| {
        let addresses = cluster.addresses().join(",");
        write_files(
            ctl,
            dir,
            &format!("rolling-check --wait --timeout 120 --connect {addresses} --key-file {admin_key}"),
        );
    };
    rolling_check(&cluster, old_ctl);

    for (step, (node, haystackd)) in (1..).zip([(0, new), (1, new), (2, new), (0, old)]) {
        if haystackd == old {
            // What the new release has rewritten in the meantime must not prevent the rollback.
            write_files(new_ctl, dir, "certificate --dir n1");
            write_files(new, dir, "user passwd default --file n1/users");
        }
        cluster.use_haystackd(haystackd.clone());
        cluster.stop(NODES[node]);
        cluster.start(NODES[node]);
        rolling_check(&cluster, [old_ctl, new_ctl][step % 2]);
        assert_eq!(query(&mut hosts[node].login(), "INCR restarts"), Ok(step));
        hosts[node].check_access(token.trim());
        // A label that a release did not recognize would fork the cluster at its next full restart.
        assert_eq!(labels(&cluster, NODES[node]), applied);
    }
    assert_eq!(cluster.ask(&["status"])["cluster"], id);
}

/// 0.3.0 wrote these files, so never regenerate them. The keys in the bundle protect nothing.
#[test]
fn the_golden_bundle_installs_and_the_golden_backups_restore() {
    const TOKEN: &str = "hsr_cqfvdloOL-6zpv_esJfkCxEE1aInzRe3pL-lonkK1Pw";
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    fs::write(dir.join("cluster.bundle"), include_bytes!("../../../golden/cluster.bundle")).unwrap();
    write_files(&binary("haystackctl"), dir, "install cluster.bundle --dir .");
    let mut cluster = cluster(binary("haystackd"), 1, dir, &[]);
    let host = Host::new(&mut cluster, "n1", dir, &dir.join("ca.crt"));
    cluster.start_all();
    host.check_access(TOKEN);

    let ctl = Ctl::new(binary("haystackctl"), &cluster);
    let redis = &mut host.login();
    ctl.read("restore -", include_bytes!("../../../../fuzz/seeds/backup/format-1-groups"));
    let pending: Vec<(String, String, u64, u64)> = query(redis, "XPENDING jobs workers - + 10").unwrap();
    let pending: Vec<_> =
        pending.iter().map(|(id, consumer, _, count)| (&**id, &**consumer, *count)).collect();
    assert_eq!(pending, [("2-0", "bob", 2), ("3-0", "alice", 1)]);
    for (group, undelivered) in [("workers", "4-0"), ("audit", "1-0")] {
        let next: redis::Value =
            query(redis, &format!("XREADGROUP GROUP {group} c COUNT 1 STREAMS jobs >")).unwrap();
        assert!(format!("{next:?}").contains(undelivered), "{group}: {next:?}");
    }
    assert_eq!(query(redis, "GET dated"), Ok("v".to_owned()));
    assert!(query::<i64>(redis, "PTTL dated").unwrap() > 0);

    let long = unpack(&Path::new(env!("CARGO_MANIFEST_DIR")).join("golden/backup-long-value.gz"));
    ctl.read("restore --prefix long -", &long);
    assert!(ctl.ok("get long") == "0123456789".repeat(420_000));
}
