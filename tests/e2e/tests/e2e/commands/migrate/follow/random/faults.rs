//! Plain and followed imports while both sides reshard, fail over, restart and are cut off.
//!
//! A seed chooses the data, the faults, and the number of commands that the import sends between them. To run other
//! seeds, set `HAYSTACK_IMPORT_SEEDS` to a number, or to a range such as `100..200`.

use std::assert_matches;
use std::fs::{self, File};
use std::ops::Range;
use std::time::Duration;

use haystack_wire::rng::Rng;

use super::source::{Source, TAGS};
use super::*;

pub(super) const FAULTS_MAX: usize = 4;
const DEFAULT_SEEDS: Range<u64> = 0..6;
/// A cut outlasts the time after which a follower gives up a session, and the cluster's election timeout.
const CUT_TIME: Duration = Duration::from_millis(2500);
/// An import that waits for something gets this many periods before the next fault.
const PERIODS_MAX: u32 = 200;
const PERIOD: Duration = Duration::from_millis(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    MoveSlot,
    AddPrimary,
    FailOverSource,
    RestartSource,
    DisconnectSource,
    CutOffSource,
    Split,
    RestartNode,
    RestartCluster,
    CutOffNode,
}

use Fault::*;

const OF_ANY_SOURCE: [Fault; 8] = [
    FailOverSource,
    RestartSource,
    DisconnectSource,
    CutOffSource,
    Split,
    RestartNode,
    RestartCluster,
    CutOffNode,
];
const OF_REDIS_CLUSTER: [Fault; 6] = [MoveSlot, MoveSlot, MoveSlot, AddPrimary, AddPrimary, FailOverSource];

#[expect(clippy::disallowed_methods, reason = "this only paces the faults, and no assertion depends on it")]
fn pause(time: Duration) {
    thread::sleep(time);
}

/// One import, with both of its sides.
struct Run {
    rng: Rng,
    source: Source,
    cluster: Cluster,
    port: redis::Client,
    import: Process,
    /// The import's standard error.
    log: tempfile::NamedTempFile,
    faults: Vec<Fault>,
}

impl Run {
    fn start(seed: u64, is_cluster: bool, flags: &str) -> Self {
        let mut rng = Rng::from_u64(seed * 2 + u64::from(is_cluster));
        let address = ports::address();
        let mut cluster = Cluster::unstarted(3, &["--partitions=2", "--durable=true"]);
        cluster.add_flags("n1", &["--resp", &address]);
        cluster.start_all();
        let mut source = Source::start(is_cluster);
        source.write(&mut rng, 16);
        let log = tempfile::NamedTempFile::new().unwrap();
        let mut import = command(&cluster, &format!("import{flags} redis://{}", source.address(0)));
        let import = Process::start(import.stdin(Stdio::piped()).stderr(File::create(&log).unwrap()));
        let port = redis::Client::open(format!("redis://{address}")).unwrap();
        Self { rng, source, cluster, port, import, log, faults: Vec::new() }
    }

    fn said(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    fn has_ended(&mut self) -> bool {
        self.import.child.try_wait().unwrap().is_some()
    }

    fn signal(&mut self, signal: Signal) {
        if !self.has_ended() {
            self.import.signal(signal);
        }
    }

    fn below(&mut self, bound: usize) -> usize {
        self.rng.below(bound as u64) as usize
    }

    /// Lets the import send a random number of commands to the source.
    fn advance(&mut self) {
        let goal = self.source.commands() + (1 << self.below(12));
        self.signal(Signal::CONT);
        for _ in 0..PERIODS_MAX {
            if self.has_ended() || self.source.commands() >= goal {
                break;
            }
            pause(PERIOD);
        }
    }

    /// Injects a random fault. Afterwards both sides serve again, but a slot may be half moved.
    fn disturb(&mut self) {
        self.advance();
        // A stopped import sees only the result, as it does if the fault falls between two of its commands.
        if self.rng.chance(0.6) {
            self.signal(Signal::STOP);
        }
        let more = if self.source.is_cluster { &OF_REDIS_CLUSTER[..] } else { &[] };
        let choices = [&OF_ANY_SOURCE[..], more].concat();
        let fault = choices[self.below(choices.len())];
        let tag = self.below(TAGS);
        let node = format!("n{}", 1 + self.below(3));
        let coin = self.rng.chance(0.5);
        println!("{fault:?} (tag {tag}, {node}, {coin}) after {} lines", self.said().lines().count());
        self.faults.push(fault);
        match fault {
            MoveSlot | AddPrimary => {
                self.source.begin_move(tag, fault == AddPrimary);
                if coin {
                    self.source.finish_move();
                }
            }
            FailOverSource => self.source.fail_over(tag, coin),
            RestartSource => self.source.restart(tag),
            DisconnectSource => self.source.disconnect(tag, if coin { "normal" } else { "pubsub" }),
            CutOffSource => {
                self.source.signal(tag, Signal::STOP);
                self.signal(Signal::CONT);
                pause(CUT_TIME);
                self.source.signal(tag, Signal::CONT);
            }
            Split => drop(self.cluster.order(&["split", "1"])),
            RestartNode => {
                self.cluster.kill(&node);
                self.advance();
                self.cluster.start_all();
            }
            RestartCluster => {
                self.cluster.kill_all();
                self.advance();
                self.cluster.start_all();
            }
            CutOffNode => {
                self.cluster.signal(&node, "STOP");
                self.signal(Signal::CONT);
                pause(CUT_TIME);
                self.cluster.signal(&node, "CONT");
                self.cluster.start_all();
            }
        }
    }

    /// Waits until the follower is ready, and has copied this key if one is given. Returns false if it has ended.
    fn until_ready(&mut self, key: Option<String>) -> bool {
        self.signal(Signal::CONT);
        let mut ours = round_trip::connect(&self.port);
        poll("the follower to be ready", || {
            let said = self.said();
            let is_ready = said.rfind("ready:") > said.rfind("comparing all keys again")
                && key.as_ref().is_none_or(|key| redis::cmd("EXISTS").arg(key).query(&mut ours) == Ok(true));
            if self.has_ended() { Some(false) } else { is_ready.then_some(true) }
        })
    }

    /// Waits for the import's end, and returns whether it has succeeded. If not, a calm import must repair the copy.
    fn end(&mut self) -> bool {
        // The import may end before the move does, or wait for it.
        self.advance();
        self.advance();
        let original = self.source.contents();
        let status = poll("the import to end", || self.import.child.try_wait().unwrap());
        println!("{status}");
        assert_matches!(status.code(), Some(0..=5), "the import has crashed");
        if !status.success() {
            import(&self.cluster, &format!("{} --mirror --yes", self.source.address(0)), 0);
        }
        // A replica of Redis 7.0 does not count the entries that a group has read.
        original.assert_equal(
            &Contents::read(&mut round_trip::connect(&self.port)),
            Detail::Redis6,
            "import",
        );
        status.success()
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        println!("{}", self.said());
    }
}

/// The writers have stopped before the import begins. Once it has begun to copy, only two documented events stop it.
fn plain(seed: u64, is_cluster: bool) {
    let mut run = Run::start(seed, is_cluster, "");
    for _ in 0..=run.below(FAULTS_MAX) {
        if !run.has_ended() {
            run.disturb();
        }
    }
    let has_succeeded = run.end();
    let said = run.said();
    let has_fewer_keys = run.faults.contains(&RestartSource) && said.contains("before its restart");
    let has_lost_primary = !is_cluster && run.faults.contains(&FailOverSource) && said.contains("primary");
    let is_excused =
        has_fewer_keys || has_lost_primary || !run.faults.is_empty() && !said.contains("importing about");
    assert!(has_succeeded || is_excused, "the import has failed after {:?}", run.faults);
}

/// Faults come during the first pass, after `ready`, and perhaps during the pause.
fn followed(seed: u64, is_cluster: bool) {
    let mut run = Run::start(seed, is_cluster, " --follow");
    let early = run.below(2);
    for number in 0..FAULTS_MAX - 1 {
        if number == early {
            run.signal(Signal::CONT);
            run.source.finish_move();
            run.until_ready(None);
        }
        run.disturb();
        run.source.write(&mut run.rng, 2);
    }
    let mark = run.source.mark();
    if run.until_ready(Some(mark)) {
        run.signal(Signal::USR1);
        let is_calm = run.rng.chance(0.5);
        if !is_calm {
            run.disturb();
        }
        assert!(
            run.end() || !is_calm,
            "the follower was ready, and has failed although nothing happened since"
        );
        return;
    }
    assert!(!run.end(), "the follower has succeeded without a cue");
    // Once it is ready, only these two documented events stop it.
    let said = run.said();
    let has_lost_primary = !is_cluster && run.faults.contains(&FailOverSource) && said.contains("primary");
    let is_excused =
        if said.contains("ready:") { has_lost_primary || said.contains("times in a row") } else { early > 0 };
    assert!(is_excused, "the follower has stopped after {:?}", run.faults);
}

fn for_each_seed(experiment: fn(u64, bool), is_cluster: bool) {
    let seeds = std::env::var("HAYSTACK_IMPORT_SEEDS").map_or(DEFAULT_SEEDS, |text| {
        let number = |text: &str| text.parse::<u64>().expect("HAYSTACK_IMPORT_SEEDS must be N or N..M");
        text.split_once("..").map_or_else(|| number(&text)..number(&text) + 1, |(a, b)| number(a)..number(b))
    });
    for seed in seeds {
        println!("HAYSTACK_IMPORT_SEEDS={seed}");
        experiment(seed, is_cluster);
    }
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_plain_import_of_one_server_succeeds_only_with_an_equal_copy() {
    for_each_seed(plain, false);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_plain_import_of_a_redis_cluster_succeeds_only_with_an_equal_copy() {
    for_each_seed(plain, true);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_ready_follower_of_one_server_ends_with_an_equal_copy() {
    for_each_seed(followed, false);
}

#[test]
#[ignore = "tests/run e2e: needs redis-server"]
fn a_ready_follower_of_a_redis_cluster_ends_with_an_equal_copy() {
    for_each_seed(followed, true);
}
