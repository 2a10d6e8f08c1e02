//! The events that make a cluster a used one.
//!
//! The daemons are durable and have a key, as after `haystackctl init`, and keep all defaults but the launcher's tolerant
//! timing.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Duration;
use std::{fs, thread};

use haystack_client::EventKind;
use haystack_e2e::process::{Process, TIMEOUT};
use haystack_e2e::{Cluster, binary, has_preferred_leaders, is_whole, poll, redis_server_of, valkey_program};
use haystack_kit::scaled;
use haystack_wire::keys::new_cluster_key;
use tempfile::NamedTempFile;

use super::contents::Contents;
use super::{Subject, deadlines, users};
use crate::redis_port::raw::{self, check, run};
use crate::redis_port::{NAMES, Store, TAGS, reserve_address};

/// The strings of the large store, at full scale.
const STRINGS: usize = 300_000;
/// The only setting in which `init` departs from the defaults.
const PRESET: &str = "--memory-ceiling=auto";
/// Well beyond every delay that the checks of dates and deadlines allow.
const SLOW_START: Duration = Duration::from_secs(4);

/// Takes a cluster through its life. It ends with three daemons and a partition for each of [`TAGS`].
pub(super) fn used() -> Subject {
    let mut subject = start(&[], scaled(STRINGS));
    subject.import();
    subject.while_watched(|subject| subject.split(TAGS[0]));

    // The Redis ports require a login only for a while, since the comparisons' servers require none.
    let users_file = NamedTempFile::new().unwrap();
    configure(&mut subject.store, &[&format!("--resp-users={}", users_file.path().display())]);
    subject.cut_power();
    users::check_redis(&subject);
    configure(&mut subject.store, &[]);
    subject.restart_one_by_one();

    // These tags lie in different halves of the slots.
    subject.while_watched(|subject| ["{a}", "{b}"].into_iter().for_each(|tag| subject.split(tag)));
    subject.while_watched(Subject::replace_last_node);
    subject.settle();
    subject
}

/// Starts a cluster with the partitions of the used one, and with little data.
pub(super) fn new_like(used: &Subject) -> Subject {
    let new = start(&["--partitions", &TAGS.len().to_string()], 200);
    // The used cluster may also split by itself. The checks use hash tags, so further boundaries do not affect them.
    let [ours, theirs] = [&new, used].map(Subject::first_slots);
    assert!(ours.is_subset(&theirs), "the partitions start at {ours:?} and at {theirs:?}");
    new.settle();
    new
}

/// Gives the later starts of the initial daemons their Redis ports, and these flags.
fn configure(store: &mut Store, flags: &[&str]) {
    for (name, port) in NAMES.iter().zip(store.ports) {
        store.cluster.set_flags(name, &[&["--resp", &port.to_string()], flags].concat());
    }
}

/// Starts three daemons, and gives them users, data and deadlines.
fn start(flags: &[&str], strings: usize) -> Subject {
    let key = Some(new_cluster_key([7; 32]));
    let cluster = Cluster::on_loopback(binary("haystackd"), NAMES.len(), &[&[PRESET], flags].concat(), key);
    let mut store = Store { cluster, ports: NAMES.map(|_| reserve_address()) };
    configure(&mut store, &[]);
    store.cluster.start_all();
    let users = users::add(&store);
    let mut contents = vec![Contents { db: 0, prefix: "stored/", strings }];
    contents.extend(users.iter().map(|user| user.contents));
    for contents in &contents {
        contents.write(&mut store.raw(0));
    }
    Subject { deadlines: deadlines::set_long(&store), store, users, contents, outages: 0 }
}

impl Subject {
    fn first_slots(&self) -> BTreeSet<u64> {
        let partitions = self.store.cluster.poll_json(&["partitions"], |answer| answer["groups"].is_array());
        partitions["groups"]
            .as_array()
            .unwrap()
            .iter()
            .filter_map(|group| group["slots"][0].as_u64())
            .collect()
    }

    /// Waits until the cluster has no more replicas or leaders to move.
    fn settle(&self) {
        self.store.cluster.poll_json(&["status"], is_whole);
        self.store.cluster.poll_json(&["partitions"], has_preferred_leaders);
    }

    fn import(&mut self) {
        let address = reserve_address();
        let _valkey =
            Process::start(redis_server_of(valkey_program(), &address.to_string()).stdout(Stdio::null()));
        for contents in [Contents::small(0, "imported/"), Contents::small(2, "imported/")] {
            contents.write(&mut raw::open(address));
            self.contents.push(contents);
        }
        self.store.cluster.order(&["import", &format!("redis://{address}")]);
    }

    fn split(&mut self, key: &str) {
        let place = self.store.cluster.poll_json(&["where", key], |place| place["group"].is_u64());
        self.store.cluster.order(&["split", &place["group"].to_string(), "--wait"]);
    }

    fn cut_power(&mut self) {
        self.store.cluster.kill_all();
        self.store.cluster.start_all();
        self.outages += 1;
    }

    /// A rolling restart, in which the first daemon starts slowly. No later event restarts that daemon.
    fn restart_one_by_one(&mut self) {
        let cluster = &mut self.store.cluster;
        for name in NAMES {
            cluster.order(&["rolling-check", "--wait"]);
            cluster.stop(name);
            if name == NAMES[0] {
                start_slowly(cluster, name);
            }
            cluster.start_all();
        }
    }

    /// The last node fails for good, and a new one takes its place.
    fn replace_last_node(&mut self) {
        let Store { cluster, ports } = &mut self.store;
        cluster.order(&["rolling-check", "--wait"]);
        cluster.discard(NAMES[2]);
        ports[2] = reserve_address();
        cluster.join_with("n4", &["--resp", &ports[2].to_string()]);
        cluster.poll_json(&["status"], |status| {
            let nodes = status["nodes"].as_array().into_iter().flatten();
            BTreeSet::from_iter(nodes.map(|node| (node["name"].as_str(), node["state"] == "up")))
                .is_superset(&[(Some(NAMES[2]), false), (Some("n4"), true)].into())
        });
        cluster.order(&["remove", NAMES[2], "--wait"]);
        cluster.start_all();
    }

    /// Runs an event while watchers of each kind are connected. They leave without unsubscribing.
    fn while_watched(&mut self, event: impl FnOnce(&mut Self)) {
        let client = self.client();
        let mut watch = client.watch_prefix("routes/").unwrap();
        let commands =
            ["HAYSTACK.CHANGES routes/ 0", "SUBSCRIBE routes", "CLIENT TRACKING ON BCAST PREFIX routes/"];
        let _watchers = commands.map(|command| {
            let mut redis = self.store.raw(0);
            let reply = run(&mut redis, &format!("HELLO 3; {command}"));
            assert!(!reply.line.starts_with('-'), "{command}: {reply}");
            redis
        });
        event(self);
        let redis = &mut self.store.raw(1);
        for tag in TAGS {
            check(redis, &format!("SET routes/{tag} up; DEL routes/{tag}"), ":1");
            for expected in [EventKind::Put("up".into()), EventKind::Deleted] {
                assert_eq!(watch.next_timeout(TIMEOUT).unwrap().unwrap().kind, expected);
            }
        }
    }
}

/// Starts a daemon, and pauses it while it reads its data. Its start then takes as long as with millions of keys.
#[expect(clippy::disallowed_methods, reason = "the time that passes is the event itself")]
fn start_slowly(cluster: &mut Cluster, name: &str) {
    let data = cluster.state_dir(name).canonicalize().unwrap().join("data");
    let starts = |cluster: &Cluster| cluster.log(name).matches("serving the Redis protocol").count();
    poll("a start that can be paused", || {
        let earlier_starts = starts(cluster);
        cluster.start(name);
        let descriptors = format!("/proc/{}/fd", cluster.pid(name));
        poll("the daemon to open its data", || {
            let mut open = fs::read_dir(&descriptors).unwrap().flatten();
            open.any(|entry| fs::read_link(entry.path()).is_ok_and(|file| file.starts_with(&data)))
                .then_some(())
        });
        cluster.signal(name, "STOP");
        // On a busy host, the daemon can finish its start before the signal arrives.
        let is_starting = starts(cluster) == earlier_starts;
        if !is_starting {
            cluster.kill(name);
        }
        is_starting.then_some(())
    });
    thread::sleep(SLOW_START);
    cluster.signal(name, "CONT");
}
