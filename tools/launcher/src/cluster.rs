//! The daemon launcher: a cluster whose daemons can be started, stopped and restarted individually.

use std::collections::BTreeMap;
use std::env::temp_dir;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use haystack_client::{KeyRing, Options};
use haystack_wire::keys::{Rights, new_cluster_key};
use serde_json::Value;
use tempfile::TempDir;

use crate::binaries::locate;
use crate::process::{self, TIMEOUT, poll};
use crate::{Timing, binary, ctl_command, json, ports, prebuilt, signal, text};

/// Daemons on reserved ports, each with its own state directory. Dropping the cluster kills them. A failed test keeps
/// their logs and prints the path.
#[derive(Debug)]
pub struct Cluster {
    dir: TempDir,
    /// The cluster key, which is also written to `cluster.key`. `None` for an unencrypted cluster.
    key: Option<String>,
    flags: Vec<String>,
    founders: Vec<String>,
    /// The `haystackd` executable that future starts use.
    haystackd: PathBuf,
    timing: Timing,
    daemons: BTreeMap<String, Daemon>,
}

/// Where a daemon runs.
#[derive(Clone, Debug)]
pub struct Place {
    /// The advertised address and port.
    pub addr: String,
    /// The listen address: `addr` or a wildcard.
    pub listen: String,
    /// A command prefix, such as `nsenter`, that runs the daemon on its host. Empty for the local host.
    pub within: Vec<String>,
}

impl Place {
    /// A reserved loopback port.
    pub fn here() -> Self {
        Self::at(ports::address())
    }

    /// The given address on the local host.
    pub fn at(addr: String) -> Self {
        Self { listen: addr.clone(), addr, within: Vec::new() }
    }

    /// Builds the command that runs a daemon here. The daemon is killed when this process ends.
    pub fn command(&self, haystackd: &Path, name: &str, state_dir: &Path) -> Command {
        let mut words = self.within.iter().map(Path::new).chain([haystackd]);
        let mut command = process::command(words.next().unwrap());
        command.args(words);
        command.args(["run", "--name", name, "--listen", &self.listen, "--advertise", &self.addr]);
        command.arg("--state-dir").arg(state_dir).stdout(Stdio::null()).stderr(Stdio::piped());
        command
    }
}

#[derive(Debug)]
struct Daemon {
    place: Place,
    /// Flags in addition to those of the whole cluster.
    flags: Vec<String>,
    /// The daemon's process, or `None` while it is stopped.
    process: Option<Child>,
}

impl Cluster {
    /// Bootstraps a cluster of `n1`, `n2`, ..., and waits until it is ready.
    pub fn found(count: usize, flags: &[&str]) -> Self {
        Self::unstarted(count, flags).started()
    }

    /// Like [`Cluster::found`], with durable daemons, which keep their data when [`Cluster::start`] restarts them.
    pub fn durable(count: usize, flags: &[&str]) -> Self {
        Self::found(count, &[&["--durable=true"], flags].concat())
    }

    /// Like [`Cluster::found`], with a cluster key and the given daemon program.
    pub fn bootstrap_keyed(haystackd: PathBuf, count: usize, flags: &[&str]) -> Self {
        Self::on_loopback(haystackd, count, flags, Some(new_cluster_key([7; 32]))).started()
    }

    /// Replaces the daemon program, as a package upgrade does. Running daemons are not affected.
    pub fn use_haystackd(&mut self, haystackd: PathBuf) {
        self.haystackd = haystackd;
    }

    /// Sets the timing of every later start of a daemon.
    pub const fn set_timing(&mut self, timing: Timing) {
        self.timing = timing;
    }

    /// Bootstraps an encrypted cluster with one daemon at each of `places`.
    pub fn found_at(places: Vec<Place>, flags: &[&str]) -> Self {
        Self::new(&temp_dir(), binary("haystackd"), places, flags, Some(new_cluster_key([7; 32]))).started()
    }

    /// Prepares `count` initial members without starting them, so that each can be given its own flags before
    /// [`Cluster::start_all`].
    pub fn unstarted(count: usize, flags: &[&str]) -> Self {
        Self::on_loopback(binary("haystackd"), count, flags, None)
    }

    /// Like [`Cluster::unstarted`], for tests of the Redis port. With [`prebuilt`] daemons, the cluster has a key, as after
    /// `haystackctl init`. With unoptimized ones, which are slow enough, or if `HAYSTACK_IN_MEMORY` is set, it has none, and
    /// is in memory mode unless `flags` say otherwise.
    pub fn for_redis(count: usize, flags: &[&str]) -> Self {
        if prebuilt().is_none() || std::env::var_os("HAYSTACK_IN_MEMORY").is_some() {
            let has_mode = flags.iter().any(|flag| flag.starts_with("--durable"));
            let mode: &[&str] = if has_mode { &[] } else { &["--durable=false"] };
            return Self::unstarted(count, &[flags, mode].concat());
        }
        Self::on_loopback(binary("haystackd"), count, flags, Some(new_cluster_key([7; 32])))
    }

    /// Prepares `count` tolerant initial members on reserved loopback ports.
    pub fn on_loopback(haystackd: PathBuf, count: usize, flags: &[&str], key: Option<String>) -> Self {
        let places = (0..count).map(|_| Place::here()).collect();
        let mut cluster = Self::new(&temp_dir(), haystackd, places, flags, key);
        cluster.set_timing(Timing::Tolerant);
        cluster
    }

    fn started(mut self) -> Self {
        self.start_all();
        self
    }

    /// Prepares initial members at `places` without starting them. Their files go into a new directory under `parent`.
    pub fn new(
        parent: &Path,
        haystackd: PathBuf,
        places: Vec<Place>,
        flags: &[&str],
        key: Option<String>,
    ) -> Self {
        let dir = tempfile::Builder::new().prefix("haystack-e2e-").tempdir_in(parent).unwrap();
        let founders = places.iter().map(|place| place.addr.clone()).collect();
        let mut flags: Vec<String> = flags.iter().map(|flag| (*flag).to_owned()).collect();
        if let Some(key) = &key {
            let path = dir.path().join("cluster.key");
            let mut file = File::options().write(true).create_new(true).mode(0o600).open(&path).unwrap();
            file.write_all(key.as_bytes()).unwrap();
            flags.push(format!("--key-file={}", path.display()));
        }
        let timing = Timing::Default;
        let daemons = BTreeMap::new();
        let mut cluster = Self { dir, key, flags, founders, haystackd, timing, daemons };
        for (place, number) in places.into_iter().zip(1..) {
            cluster.daemons.insert(format!("n{number}"), Daemon { place, flags: Vec::new(), process: None });
        }
        cluster
    }

    /// Starts a daemon that joins the cluster.
    pub fn join(&mut self, name: &str) {
        self.join_with(name, &[]);
    }

    /// Starts a daemon that joins the cluster, with flags of its own.
    pub fn join_with(&mut self, name: &str, flags: &[&str]) {
        let flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
        let place = Place::here();
        self.daemons.insert(name.to_owned(), Daemon { place, flags, process: None });
        self.start(name);
    }

    /// Starts a daemon at `place` that joins the cluster.
    pub fn join_at(&mut self, name: &str, place: Place) {
        self.daemons.insert(name.to_owned(), Daemon { place, flags: Vec::new(), process: None });
        self.start(name);
    }

    /// Starts a stopped daemon with its previous state directory and address.
    pub fn start(&mut self, name: &str) {
        self.spawn(name, false);
    }

    /// Starts a stopped daemon. `is_new` says that the cluster has never run.
    fn spawn(&mut self, name: &str, is_new: bool) {
        let dir = self.dir.path();
        let daemon = self.daemons.get_mut(name).unwrap();
        let is_founder = self.founders.contains(&daemon.place.addr);
        let log = File::options().append(true).create(true).open(dir.join(format!("{name}.log"))).unwrap();
        let mut command = daemon.place.command(&self.haystackd, name, &dir.join(name));
        command.args([if is_founder { "--founders" } else { "--seeds" }, &self.founders.join(",")]);
        command.args(&self.flags).args(&daemon.flags).stderr(log);
        let has_flag = |name| self.flags.iter().chain(&daemon.flags).any(|flag| flag.starts_with(name));
        if self.haystackd == locate("haystackd") {
            self.timing.apply(&mut command, is_new);
        } else if self.timing == Timing::Tolerant && has_flag("--resp") && !has_flag("--resp-timeout") {
            // Earlier releases can only be given the longest timeout that users may set.
            command.arg("--resp-timeout=5s");
        }
        daemon.process = Some(command.spawn().unwrap());
    }

    /// Adds flags to every later start of a daemon.
    pub fn add_flags(&mut self, name: &str, flags: &[&str]) {
        self.daemons.get_mut(name).unwrap().flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
    }

    /// Replaces the flags that only this daemon gets.
    pub fn set_flags(&mut self, name: &str, flags: &[&str]) {
        self.daemons.get_mut(name).unwrap().flags.clear();
        self.add_flags(name, flags);
    }

    /// Runs every later start of a daemon through this command, which must end by executing its remaining arguments.
    pub fn wrap(&mut self, name: &str, command: &[&str]) {
        self.daemons.get_mut(name).unwrap().place.within =
            command.iter().map(|word| (*word).to_owned()).collect();
    }

    /// Runs every later start of a daemon after `ulimit` with these arguments.
    pub fn ulimit(&mut self, name: &str, limit: &str) {
        self.wrap(name, &["/bin/sh", "-c", &format!("ulimit {limit} && exec \"$@\""), "sh"]);
    }

    /// The process ID of a running daemon.
    pub fn pid(&self, name: &str) -> u32 {
        self.daemons[name].process.as_ref().unwrap().id()
    }

    /// Whether a daemon that was started has exited by itself.
    pub fn has_exited(&mut self, name: &str) -> bool {
        self.daemons.get_mut(name).unwrap().process.as_mut().unwrap().try_wait().unwrap().is_some()
    }

    /// Waits until a daemon exits by itself, and returns its exit status and its last log line.
    pub fn until_exit(&mut self, name: &str) -> (Option<i32>, String) {
        let process = &mut self.daemons.get_mut(name).unwrap().process;
        let status = poll(&format!("{name} to exit"), || process.as_mut().unwrap().try_wait().unwrap());
        *process = None;
        (status.code(), self.log(name).lines().last().unwrap_or_default().to_owned())
    }

    /// Waits until a daemon has logged a line that contains `text`, and returns the last such line.
    pub fn until_logged(&self, name: &str, text: &str) -> String {
        let last = || self.log(name).lines().rfind(|line| line.contains(text)).map(str::to_owned);
        poll(&format!("{name} to log `{text}`"), last)
    }

    /// Deletes a running daemon's state directory, to imitate a disk failure.
    pub fn lose_disk(&self, name: &str) {
        fs::remove_dir_all(self.state_dir(name)).unwrap();
    }

    /// A daemon's state directory.
    pub fn state_dir(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Sends SIGKILL to all daemons before waiting for any.
    pub fn kill_all(&mut self) {
        let mut processes: Vec<Child> =
            self.daemons.values_mut().filter_map(|daemon| daemon.process.take()).collect();
        processes.iter_mut().for_each(|process| process.kill().unwrap());
        for mut process in processes {
            process.wait().unwrap();
        }
    }

    /// Starts all stopped daemons, and waits until the cluster is ready.
    pub fn start_all(&mut self) {
        let is_new =
            self.running().is_empty() && !self.daemons.keys().any(|name| self.state_dir(name).exists());
        let stopped = self.daemons.iter().filter(|(_, daemon)| daemon.process.is_none());
        for name in stopped.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.spawn(&name, is_new);
        }
        self.order(&["wait", "--ready", "--timeout", &TIMEOUT.as_secs().to_string()]);
        // A Redis port learns a moment later that the partitions answer, and refuses clients until then.
        if self.haystackd == locate("haystackd") {
            for name in self.running() {
                poll(&format!("the Redis port of {name}"), || (!self.is_opening(&name)).then_some(()));
            }
        }
    }

    /// Whether a daemon has logged that it has a Redis port, but not yet that it accepts clients. One that awaits a
    /// restore is not going to.
    fn is_opening(&self, name: &str) -> bool {
        let log = self.log(name);
        log.rfind("serving the Redis protocol")
            > log.rfind("accepting Redis clients").max(log.rfind("set up for a restore"))
    }

    /// Kills a daemon with SIGKILL.
    pub fn kill(&mut self, name: &str) {
        let mut process = self.daemons.get_mut(name).unwrap().process.take().unwrap();
        process.kill().unwrap();
        process.wait().unwrap();
    }

    /// Kills a daemon for good, so that [`Cluster::start_all`] does not start it again.
    pub fn discard(&mut self, name: &str) {
        self.kill(name);
        self.daemons.remove(name);
    }

    /// Sends SIGTERM to a daemon, and asserts that it exits successfully.
    pub fn stop(&mut self, name: &str) {
        let mut process = self.daemons.get_mut(name).unwrap().process.take().unwrap();
        signal(process.id(), "TERM");
        let status = process.wait().unwrap();
        assert!(status.success(), "{name}: {status}; {}", self.log(name));
    }

    /// Sends a signal to a daemon.
    pub fn signal(&self, name: &str, signal: &str) {
        crate::signal(self.pid(name), signal);
    }

    /// The names of the running daemons.
    pub fn running(&self) -> Vec<String> {
        let running = self.daemons.iter().filter(|(_, daemon)| daemon.process.is_some());
        running.map(|(name, _)| name.clone()).collect()
    }

    /// The addresses of the running daemons.
    pub fn addresses(&self) -> Vec<String> {
        let running = self.daemons.values().filter(|daemon| daemon.process.is_some());
        running.map(|daemon| daemon.place.addr.clone()).collect()
    }

    /// Client options with the cluster key and the addresses of the running daemons.
    pub fn client(&self) -> Options {
        let mut options = Options::new(self.addresses());
        if self.timing == Timing::Tolerant {
            options = options.timeout(TIMEOUT);
        }
        match &self.key {
            Some(key) => options.keys(KeyRing::from_file_text(key).unwrap()),
            None => options,
        }
    }

    /// The file with the cluster key.
    pub fn key_file(&self) -> PathBuf {
        self.dir.path().join("cluster.key")
    }

    /// The text of a client key with these rights.
    pub fn client_key(&self, rights: Rights) -> String {
        KeyRing::from_file_text(self.key.as_ref().unwrap()).unwrap().client_key(rights).unwrap()
    }

    /// The address of a daemon, whether it runs or not.
    pub fn address(&self, name: &str) -> String {
        self.daemons[name].place.addr.clone()
    }

    /// Waits for a responsive coordinator, and returns its name.
    pub fn coordinator(&self) -> String {
        let answer = self.poll_json(&["coordinator"], |answer| answer["coordinator"]["answers"] == true);
        answer["coordinator"]["name"].as_str().unwrap().to_owned()
    }

    /// Waits until a dead daemon is marked down and its partition replicas have been replaced.
    pub fn until_replaced(&self, name: &str) {
        self.poll_json(&["status"], |status| {
            let rows = status["nodes"].as_array().cloned().unwrap_or_default();
            let empty = |row: &Value| row["state"] == "down" && row["replicas"] == 0;
            // Directory replicas are not checked: their repair waits a minute longer for the node to return.
            let whole = status["deficit"]["replicas"] == 0 && status["plans"]["open"] == 0;
            rows.iter().any(|row| row["name"] == *name && empty(row)) && whole
        });
    }

    /// The total time that each daemon has waited for a CPU, which shows how overloaded the host is.
    pub fn starved(&self) -> BTreeMap<String, Duration> {
        let waited = |(name, daemon): (&String, &Daemon)| {
            let stat =
                fs::read_to_string(format!("/proc/{}/schedstat", daemon.process.as_ref()?.id())).ok()?;
            Some((name.clone(), Duration::from_nanos(stat.split_whitespace().nth(1)?.parse().ok()?)))
        };
        self.daemons.iter().filter_map(waited).collect()
    }

    /// All that a daemon has logged.
    pub fn log(&self, name: &str) -> String {
        let dir = self.dir.path();
        fs::read_to_string(dir.join(format!("{name}.log"))).unwrap()
    }

    /// Keeps the logs and state directories when the cluster is dropped.
    pub fn keep_logs(&mut self) {
        self.dir.disable_cleanup(true);
    }

    /// Runs `haystackctl` with these arguments against the running daemons.
    pub fn ctl(&self, args: &[&str]) -> Output {
        self.ctl_command(args).output().unwrap()
    }

    /// Builds the command that [`Cluster::ctl`] runs.
    pub fn ctl_command(&self, args: &[&str]) -> Command {
        let mut command = ctl_command(&self.addresses().join(","), args);
        if self.key.is_some() {
            command.arg("--key-file").arg(self.key_file());
        }
        command
    }

    /// Runs `haystackctl --json` against one daemon, and parses the output.
    pub fn json_at(&self, name: &str, args: &[&str]) -> Value {
        self.ask(&[args, &["--connect", &self.daemons[name].place.addr]].concat())
    }

    /// Runs `haystackctl`, asserts success, and returns its standard output and error. In a tolerant cluster, its
    /// default timeout is [`TIMEOUT`], and an order that finds no coordinator or member waits for one.
    #[expect(clippy::disallowed_methods, reason = "a test of real daemons ends in real time")]
    pub fn order(&self, args: &[&str]) -> String {
        let timeout = format!("--timeout={}", TIMEOUT.as_secs());
        let is_tolerant = self.timing == Timing::Tolerant;
        let defaults: &[&str] = if is_tolerant { &[&timeout] } else { &[] };
        let start = Instant::now();
        loop {
            let output = self.ctl(&[defaults, args].concat());
            let said = text(&output.stdout) + &text(&output.stderr);
            if output.status.success() {
                return said;
            }
            let waits = is_tolerant && UNATTENDED.iter().any(|start| said.starts_with(start));
            assert!(
                waits && start.elapsed() < TIMEOUT,
                "haystackctl {}: {}\n{said}",
                args.join(" "),
                output.status
            );
            std::thread::sleep(CTL_POLL_INTERVAL);
        }
    }

    /// Runs `haystackctl --json` and parses the output, ignoring the exit status.
    pub fn ask(&self, args: &[&str]) -> Value {
        json(&self.ctl(&[&["--json"], args].concat()))
    }

    /// Repeats [`Cluster::ask`] until the output satisfies `wanted`, and returns that output.
    #[expect(clippy::disallowed_methods, reason = "a test of real daemons ends in real time")]
    pub fn poll_json(&self, args: &[&str], wanted: impl Fn(&Value) -> bool) -> Value {
        let start = Instant::now();
        loop {
            let answer = self.ask(args);
            if wanted(&answer) {
                return answer;
            }
            let late = start.elapsed() > TIMEOUT;
            assert!(!late, "haystackctl {}: timed out; last output: {answer}", args.join(" "));
            std::thread::sleep(CTL_POLL_INTERVAL);
        }
    }
}

/// Whether `status` shows that every group has a leader and all its replicas, and that no reconfiguration is pending.
pub fn is_whole(status: &Value) -> bool {
    let deficit = &status["deficit"];
    let none = |field: &str| deficit[field] == 0 || deficit[field].as_array().is_some_and(Vec::is_empty);
    let missing = ["replicas", "directory_replicas", "without_leader", "without_majority"];
    missing.into_iter().all(none) && status["plans"]["open"] == 0
}

/// Whether the output of `partitions` shows each partition led by its preferred replica.
///
/// A ready cluster may still move leaders: a node that bootstraps slowly loses its first elections, and gets those
/// partitions back seconds later. A test that compares leaders over time must wait for this first.
pub fn has_preferred_leaders(partitions: &Value) -> bool {
    let groups = partitions["groups"].as_array().unwrap().iter();
    groups.filter(|group| group["group"] != 0).all(|group| group["leader"]["name"] == group["replicas"][0])
}

/// How `haystackctl` reports an order that nobody has received. Both are correct answers while daemons are merely slow.
const UNATTENDED: [&str; 2] =
    ["haystackctl: refused: there is no coordinator", "haystackctl: no member of the cluster answers"];

/// The pause between polls with `haystackctl`, which would otherwise take a whole core from the other tests.
const CTL_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Drop for Cluster {
    fn drop(&mut self) {
        self.kill_all();
        if std::thread::panicking() {
            self.keep_logs();
            eprintln!("the logs of the daemons are in {}", self.dir.path().display());
        }
    }
}
