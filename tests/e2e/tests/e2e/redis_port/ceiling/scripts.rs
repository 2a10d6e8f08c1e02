//! Scripts and their interpreters stay below the ceiling (daemon/commands/src/script/allowance.rs).

use std::fs;
use std::thread;

use haystack_e2e::{poll, signal};

use super::{MIB, NAMES, Store, in_containers, process_mib};

const SMALL: &str =
    "redis.call('set', KEYS[1], cjson.encode({id = ARGV[1]})) return redis.call('strlen', KEYS[1])";
/// Defines `mib`, a string of that size.
const PRELUDE: &str = "local mib = ('x'):rep(1024):rep(1024)";
/// Scripts that grow without end, in Lua's heap or beside it.
const ENDLESS: [&str; 6] = [
    "local s = mib while true do s = s .. s end",
    "local t = {} for i = 1, 1e9 do t[i] = mib:sub(i, i + 1e5) .. i end",
    "local t = {} for i = 1, 90 do t[i] = mib end return t",
    "local t = {} for i = 1, 90 do t[i] = mib end return #cmsgpack.pack(t)",
    "for i = 1, 200 do redis.call('set', KEYS[1] .. i, mib) end",
    "local t = {} while true do t[#t + 1] = redis.call('lrange', 'list', 0, -1) end",
];

impl Store {
    /// The first daemon's children, except those that still share its memory because they have not reached `exec`.
    fn interpreters(&self) -> Vec<u32> {
        let threads = fs::read_dir(format!("/proc/{}/task", self.cluster.pid(NAMES[0]))).unwrap();
        let lists =
            threads.flatten().filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok());
        let lists: String = lists.collect();
        let is_named =
            |pid: &&str| fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"haystackd-lua\n");
        lists.split_whitespace().filter(is_named).map(|pid| pid.parse().unwrap()).collect()
    }

    /// The resident memory of the first daemon and its interpreters, in MiB.
    fn total_mib(&self) -> u64 {
        let interpreters = self.interpreters().into_iter().map(|pid| process_mib(pid, "RssAnon:"));
        interpreters.sum::<u64>() + process_mib(self.cluster.pid(NAMES[0]), "RssAnon:")
    }

    fn fill_mib(&self, mib: u64) {
        let mut redis = self.raw(0);
        for key in 0..mib {
            let last = (MIB - 1).to_string();
            assert_eq!(redis.ask(&["SETRANGE", &format!("fill{key}"), &last, "x"]), format!(":{MIB}"));
        }
    }
}

#[test]
#[ignore = "tests/run deadlines: needs an idle host"]
fn endless_scripts_stay_below_the_ceiling_while_small_ones_succeed() {
    let store = in_containers(1, 256, &[]);
    store.fill_mib(90);
    let mut small = store.raw(0);
    let list = "for i = 1, 2000 do redis.call('rpush', 'list', i) end";
    assert_eq!(small.ask(&["EVAL", list, "0"]), "$-1");
    let mut peak = 0;
    thread::scope(|scope| {
        let clients = ENDLESS.iter().enumerate().map(|(key, script)| {
            let mut redis = store.raw(0);
            scope.spawn(move || redis.ask(&["EVAL", &format!("{PRELUDE} {script}"), "1", &format!("k{key}")]))
        });
        let clients: Vec<_> = clients.collect();
        while !clients.iter().all(|client| client.is_finished()) {
            assert_eq!(small.ask(&["EVAL", SMALL, "1", "small", "7"]), ":10");
            peak = peak.max(store.total_mib());
        }
        for (client, script) in clients.into_iter().zip(ENDLESS) {
            let reply = client.join().unwrap();
            assert!(reply.starts_with('-') && reply.contains("had no effect"), "{script}: {reply:.300}");
        }
    });
    assert!(peak < 256, "{peak} MiB");
    assert_eq!(small.ask(&["EXISTS", "k41"]), ":0");
}

#[test]
fn memory_beside_luas_heap_counts_and_the_refusal_names_the_remedy() {
    let store = in_containers(1, 128, &["--memory-limit", "16MiB"]);
    let mut redis = store.raw(0);
    let reply = redis.ask(&["EVAL", &format!("{PRELUDE} {}", ENDLESS[3]), "0"]);
    assert!(reply.contains("MiB of memory") && reply.ends_with("give the daemon more memory"), "{reply}");
    assert_eq!(redis.ask(&["EVAL", SMALL, "1", "small", "7"]), ":10");
    let scores = store.interpreters().into_iter().map(|pid| format!("/proc/{pid}/oom_score_adj"));
    assert_eq!(scores.map(|path| fs::read_to_string(path).unwrap()).min().unwrap(), "1000\n");
}

#[test]
#[ignore = "tests/run e2e"]
fn a_script_takes_stores_and_returns_a_long_value() {
    for (ceiling, fill, len) in [(256, 85, 4 * MIB), (1024, 0, 16 * MIB)] {
        let store = in_containers(1, ceiling, &[]);
        store.fill_mib(fill);
        let mut redis = store.raw(0);
        let value = "v".repeat(len as usize);
        let set = "return redis.call('set', KEYS[1], ARGV[1])";
        assert_eq!(redis.ask(&["EVAL", set, "1", "k", &value]), "+OK");
        let reply = redis.call(&["EVAL", "return redis.call('get', KEYS[1])", "1", "k"]);
        assert!(reply.body == value, "{}", reply.line);
    }
}

#[test]
#[ignore = "tests/run e2e"]
fn a_stalled_interpreter_is_replaced() {
    let store = Store::start_with(1, &["--resp-threads=1", "--resp-timeout=5s"], |_| {});
    let mut redis = store.raw(0);
    let mut run = || redis.ask(&["EVAL", SMALL, "1", "small", "7"]);
    poll("an interpreter", || (run() == ":10").then_some(()));
    let stalled = store.interpreters();
    stalled.iter().for_each(|pid| signal(*pid, "STOP"));
    // The script runs again in a new interpreter, unless its command has timed out by then.
    poll("a new interpreter", || (run() == ":10").then_some(()));
    poll("the interpreter's end", || {
        stalled.iter().any(|pid| !store.interpreters().contains(pid)).then_some(())
    });
}
