//! Pauses every daemon at random moments if `HAYSTACK_PAUSES` is set, to find tests that depend on the host's speed.
//!
//! The variable holds a seed. It fixes the sequence of choices, but not what the daemons are doing at those moments.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::sync::{Mutex, Once};
use std::time::Duration;
use std::{env, fs, thread};

use haystack_wire::rng::Rng;
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open, pidfd_send_signal};

const TICK: Duration = Duration::from_millis(100);
/// A pause lasts 500 ms, which is more than the timeout of elections.
const PAUSE_TICKS: u64 = 5;
/// On average, a daemon runs for 3 s between two pauses.
const RUN_TICKS: u64 = 30;

/// The processes that a test has stopped on purpose. The end of a pause must not resume them.
static STOPPED_BY_TESTS: Mutex<BTreeSet<u32>> = Mutex::new(BTreeSet::new());

/// Starts pausing the daemons of this process, if the variable asks for that.
pub(crate) fn start() {
    static START: Once = Once::new();
    START.call_once(|| {
        if let Ok(seed) = env::var("HAYSTACK_PAUSES") {
            let rng = Rng::from_u64(seed.parse().expect("HAYSTACK_PAUSES is a seed, such as 1"));
            let can_list = fs::exists("/proc/thread-self/children").unwrap();
            assert!(
                can_list,
                "HAYSTACK_PAUSES needs a kernel with CONFIG_PROC_CHILDREN, to find the daemons"
            );
            thread::spawn(move || pause_forever(rng));
        }
    });
}

/// Sends a test's own signal.
pub(crate) fn send(pid: u32, signal: Signal) {
    let mut stopped = STOPPED_BY_TESTS.lock().unwrap();
    if signal == Signal::STOP {
        stopped.insert(pid);
    } else if signal == Signal::CONT {
        stopped.remove(&pid);
    }
    let sent = kill_process(Pid::from_raw(pid as i32).unwrap(), signal);
    // A panic with the lock held would fail all other tests.
    drop(stopped);
    sent.unwrap();
}

#[expect(clippy::disallowed_methods, reason = "real processes are paused in real time")]
fn pause_forever(mut rng: Rng) {
    // The tick at which each pause ends. Unlike an ID, a pidfd never comes to name another process.
    let mut paused: BTreeMap<u32, (u64, OwnedFd)> = BTreeMap::new();
    for tick in 0..u64::MAX {
        thread::sleep(TICK);
        let daemons = descendants(std::process::id()).into_iter().filter(|pid| is_daemon(*pid));
        for pid in daemons.filter(|_| rng.below(RUN_TICKS) == 0) {
            if !paused.contains_key(&pid)
                && let Ok(daemon) = pidfd_open(Pid::from_raw(pid as i32).unwrap(), PidfdFlags::empty())
                && pidfd_send_signal(&daemon, Signal::STOP).is_ok()
            {
                paused.insert(pid, (tick + PAUSE_TICKS, daemon));
            }
        }
        let mut stopped = STOPPED_BY_TESTS.lock().unwrap();
        stopped.retain(|pid| fs::exists(format!("/proc/{pid}")).unwrap_or(false));
        for (pid, (_, daemon)) in paused.extract_if(.., |_, (end, _)| *end <= tick) {
            if !stopped.contains(&pid) {
                // This fails only if the daemon was killed meanwhile.
                let _ = pidfd_send_signal(&daemon, Signal::CONT);
            }
        }
    }
}

/// The children of a process, and theirs. `haystackd dev` and wrappers such as `unshare` start daemons of their own.
fn descendants(pid: u32) -> Vec<u32> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let lists: String =
        threads.filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok()).collect();
    let children = lists.split_whitespace().map(|child| child.parse().unwrap());
    children.flat_map(|child| descendants(child).into_iter().chain([child])).collect()
}

fn is_daemon(pid: u32) -> bool {
    let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let mut words = line.split(|byte| *byte == 0);
    words.next().is_some_and(|program| program.ends_with(b"haystackd")) && words.next() == Some(b"run")
}
