//! Measures the memory of this process and its script interpreters (docs/internals/memory.md#the-last-defence).

use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::os::unix::fs::FileExt as _;
use std::sync::{LazyLock, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::{self, Thread};
use std::time::Duration;

use haystack_memory::Budget;
use haystack_wire::Instant;

use crate::clock::Clock;
use crate::processor;

/// The time between two measurements of a busy daemon, and of an idle one.
const BUSY_PERIOD: Duration = Duration::from_millis(10);
const IDLE_PERIOD: Duration = Duration::from_secs(1);
/// How often the thread also reads the processor quota.
const QUOTA_PERIOD: Duration = Duration::from_secs(2);
/// Processor time that counts as work. A daemon that only exchanges heartbeats takes many periods to use this much.
pub(crate) const WORK_MIN: Duration = Duration::from_millis(2);
/// How often to try to open the figures of a new process, a millisecond apart.
const OPEN_ATTEMPTS: usize = 20;

static PAGE_BYTES: LazyLock<u64> = LazyLock::new(|| field_bytes("smaps", "KernelPageSize:").unwrap_or(4096));
static METER: OnceLock<Thread> = OnceLock::new();
static INTERPRETERS: Mutex<Vec<Statm>> = Mutex::new(Vec::new());

/// The open `statm` file of a process (proc(5)).
struct Statm(File);

impl Statm {
    /// The resident bytes, and the part of them that files back. `None` once the process has ended.
    fn read(&self) -> Option<(u64, u64)> {
        let mut buffer = [0; 160];
        let len = self.0.read_at(&mut buffer, 0).ok()?;
        let mut fields = str::from_utf8(&buffer[..len]).ok()?.split(' ').skip(1);
        let mut next = || Some(fields.next()?.parse::<u64>().ok()? * *PAGE_BYTES);
        next().zip(next())
    }
}

fn interpreters() -> MutexGuard<'static, Vec<Statm>> {
    INTERPRETERS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Starts the thread that reports the measured memory to `budget`. Without `/proc`, nothing is measured.
pub(crate) fn start(budget: Budget) -> io::Result<()> {
    let Ok(own) = File::open("/proc/self/statm").map(Statm) else { return Ok(()) };
    budget.observe(measure(&own));
    let meter = thread::Builder::new().name("memory".to_owned()).spawn(move || run(&own, &budget))?;
    METER.get_or_init(|| meter.thread().clone());
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "the kernel signals no change of resident memory")]
fn run(own: &Statm, budget: &Budget) {
    let clock = Clock::start();
    let mut quota_at = Instant::ZERO;
    loop {
        if clock.now() >= quota_at {
            quota_at = clock.now() + QUOTA_PERIOD;
            processor::review_quota();
        }
        let before = processor::used();
        thread::sleep(BUSY_PERIOD);
        let resident = measure(own);
        let is_idle = resident == budget.resident() && processor::used() < before + WORK_MIN;
        budget.observe(resident);
        if is_idle {
            thread::park_timeout(IDLE_PERIOD);
        }
    }
}

fn measure(own: &Statm) -> u64 {
    let mut total = own.read().map_or(0, |(resident, _)| resident);
    // An interpreter runs the daemon's executable, whose pages are counted already.
    interpreters().retain(|interpreter| {
        interpreter.read().inspect(|(resident, files)| total += resident.saturating_sub(*files)).is_some()
    });
    total
}

/// Ends the long pause between the measurements of an idle daemon.
pub(crate) fn note_work() {
    if let Some(meter) = METER.get() {
        meter.unpark();
    }
}

/// Counts an interpreter's memory until it ends. Call this before it gets its first request.
///
/// `ProtectProc=invisible` in the systemd unit hides a process while its core dumps are disabled: until its `exec` is
/// complete, and again from its first request on. A file that is opened in between stays readable.
#[expect(clippy::disallowed_methods, reason = "no event marks the end of an exec")]
pub(crate) fn watch(interpreter: u32) {
    for _ in 0..OPEN_ATTEMPTS {
        match File::open(format!("/proc/{interpreter}/statm")) {
            Ok(file) => return interpreters().push(Statm(file)),
            Err(_) => thread::sleep(Duration::from_millis(1)),
        }
    }
}

/// Reads one of this process's memory figures by its field name in proc(5).
pub(crate) fn process_bytes(field: &str) -> Option<u64> {
    field_bytes("status", field)
}

fn field_bytes(file: &str, field: &str) -> Option<u64> {
    let lines = BufReader::new(File::open(format!("/proc/self/{file}")).ok()?).lines();
    let line = lines.map_while(Result::ok).find(|line| line.starts_with(field))?;
    line[field.len()..].trim().strip_suffix(" kB")?.parse::<u64>().ok().map(|kib| kib * 1024)
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn an_interpreter_is_measured_until_it_ends() {
        let own = Statm(File::open("/proc/self/statm").unwrap());
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        watch(child.id());
        assert!(measure(&own) > 1 << 20);
        assert_eq!(interpreters().len(), 1);
        drop(child.stdin.take());
        child.wait().unwrap();
        measure(&own);
        assert!(interpreters().is_empty());
    }
}
