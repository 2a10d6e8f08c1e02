//! A cluster with a Redis port on each node, together with the keys that it must hold.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};

use flate2::read::GzDecoder;
use haystack_e2e::process::TIMEOUT;
use haystack_e2e::{Cluster, binary, poll, ports, root};
use haystack_wire::keys::new_cluster_key;
use haystack_wire::level::Level;
use redis::Connection;

use super::records::Records;
use super::{Ctl, Release, query};

/// Reads a file, and decompresses it if its name ends with `.gz`.
pub(super) fn unpack(path: &Path) -> Vec<u8> {
    if path.extension().is_none_or(|extension| extension != "gz") {
        return fs::read(path).unwrap();
    }
    let mut bytes = Vec::new();
    GzDecoder::new(File::open(path).unwrap()).read_to_end(&mut bytes).unwrap();
    bytes
}

/// The text of a file in `tests/e2e/golden`.
pub(super) fn golden(name: &str) -> String {
    String::from_utf8(unpack(&root().join("tests/e2e/golden").join(name))).unwrap()
}

/// The dump of the release that introduced a feature level.
pub(super) fn golden_dump(level: Level) -> String {
    golden(&format!("dumps/level-{level}.gz"))
}

pub(super) struct Deployment {
    pub(super) cluster: Cluster,
    pub(super) records: Records,
    /// Each node's Redis port.
    ports: BTreeMap<String, String>,
    /// How many keys [`Self::check`] has written.
    written: usize,
}

impl Deployment {
    /// Prepares `n1`, `n2`, ..., without starting them.
    pub(super) fn new(haystackd: PathBuf, count: usize, flags: &[&str]) -> Self {
        let mut cluster = Cluster::on_loopback(haystackd, count, flags, Some(new_cluster_key([7; 32])));
        let ports: BTreeMap<_, _> =
            (1..=count).map(|number| (format!("n{number}"), ports::address())).collect();
        for (name, port) in &ports {
            cluster.add_flags(name, &["--resp", port]);
        }
        Self { cluster, records: Records::default(), ports, written: 0 }
    }

    /// Bootstraps a cluster of a release, and loads that release's golden dump, which has every type that it supports.
    pub(super) fn of_release(release: &Release, count: usize, flags: &[&str]) -> Self {
        let mut deployment = Self::new(release.binary("haystackd"), count, flags);
        deployment.ports.keys().for_each(|name| deployment.cluster.start(name));
        let ctl = release.ctl(&deployment.cluster);
        ctl.ok("wait --ready");
        ctl.run("load -", &golden_dump(release.level), 0);
        // These records have versions, which an upgrade must keep.
        deployment.records = Records::parse(&ctl.ok("dump --json"));
        ctl.ok("rolling-check --wait");
        deployment
    }

    /// Stops a node, and starts it with this program, which later starts use too.
    pub(super) fn restart(&mut self, name: &str, haystackd: PathBuf) {
        self.cluster.stop(name);
        self.cluster.use_haystackd(haystackd);
        self.cluster.start(name);
    }

    /// This tree's `haystackctl`, for the running nodes.
    pub(super) fn ctl(&self) -> Ctl {
        Ctl::new(binary("haystackctl"), &self.cluster)
    }

    /// A connection to a node's Redis port, unless the node refuses clients or some partition does not answer.
    pub(super) fn try_connect(&self, name: &str) -> Option<Connection> {
        Self::try_url(&format!("redis://{}", self.ports[name]))
    }

    /// Waits until a node serves a user in a database. `login` has the form `USER:PASSWORD`.
    pub(super) fn log_in(&self, name: &str, login: &str, db: u8) -> Connection {
        let url = format!("redis://{login}@{}/{db}", self.ports[name]);
        poll(&format!("{name} to accept the login"), || Self::try_url(&url))
    }

    fn try_url(url: &str) -> Option<Connection> {
        let client = redis::Client::open(url).unwrap();
        let mut redis = client.get_connection().ok()?;
        redis.set_read_timeout(Some(TIMEOUT)).unwrap();
        query::<u64>(&mut redis, "DBSIZE").is_ok().then_some(redis)
    }

    /// Waits until a node serves Redis clients.
    pub(super) fn connect(&self, name: &str) -> Connection {
        poll(&format!("{name} to serve Redis clients"), || self.try_connect(name))
    }

    /// Checks that a node's Redis port serves all keys, and writes another one through it.
    pub(super) fn check(&mut self, name: &str) {
        let mut redis = self.connect(name);
        self.records.assert_served(&mut redis);
        self.written += 1;
        let key = format!("written-{}", self.written);
        assert_eq!(query(&mut redis, &format!("SET {key} {name}")), Ok(()));
        self.records.put(&key, name);
    }

    /// Checks the Redis port of every running node, and the native protocol.
    pub(super) fn check_all(&mut self) {
        let running = self.cluster.running();
        running.iter().for_each(|name| self.check(name));
        self.records.assert_dumped(&self.ctl().ok("dump --json"));
        // Peers would rebuild a replica that is unreadable or has diverged, with no visible data loss.
        for log in running.iter().map(|name| self.cluster.log(name)) {
            assert!(!log.contains("differs from") && !log.contains("damaged"), "{log}");
        }
    }

    /// Checks that no node has put its files into quarantine, after which its peers would have rebuilt it.
    pub(super) fn check_kept_files(&self) {
        for log in self.cluster.running().iter().map(|name| self.cluster.log(name)) {
            assert!(!log.contains("quarantine"), "{log}");
        }
    }

    /// Waits until every running node knows that the cluster is at this level.
    pub(super) fn await_level(&self, level: Level) {
        for address in self.cluster.addresses() {
            self.cluster.poll_json(&["status", "--connect", &address], |status| {
                status["feature_level"]["current"] == level.number()
            });
        }
    }

    /// Checks that a node refuses Redis clients, and tells the operator to finalize the upgrade.
    pub(super) fn check_awaits_finalize(&self, name: &str) {
        let is_warning = |line: &str| line.contains("refusing Redis") && line.contains("upgrade finalize");
        poll("the warning", || self.cluster.log(name).lines().any(is_warning).then_some(()));
        assert!(self.try_connect(name).is_none());
        self.cluster.poll_json(&["status"], |status| {
            status["problems"].to_string().contains("run `haystackctl upgrade finalize`")
        });
    }

    /// Runs `upgrade finalize` until there is a coordinator that grants it.
    pub(super) fn finalize(&self) {
        let ctl = self.ctl();
        poll("`upgrade finalize`", || {
            ctl.command("upgrade finalize").output().unwrap().status.success().then_some(())
        });
    }
}
