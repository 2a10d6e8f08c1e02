//! Measures the memory of this process, its script interpreters and its cgroup (daemon/core/src/node/worker/memory/ceiling.rs).

mod limits;

use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::{self, Thread};
use std::time::Duration;

use haystack_memory::{Budget, Measurement};
use haystack_wire::Instant;
use rustix::thread::disable_transparent_huge_pages;
use slog::{Logger, warn};

use crate::clock;
use crate::processor;
pub(crate) use limits::{Limits, is_confined, share_of_memory};

/// The time between two measurements of a busy daemon, and of an idle one.
const BUSY_PERIOD: Duration = Duration::from_millis(10);
const IDLE_PERIOD: Duration = Duration::from_secs(1);
/// How often the thread also reads the cgroups' charges, and their limits on memory and processor time.
const CHARGE_PERIOD: Duration = Duration::from_millis(50);
const LIMITS_PERIOD: Duration = Duration::from_secs(2);
/// Processor time that counts as work. A daemon that only exchanges heartbeats takes many periods to use this much.
pub(crate) const WORK_MIN: Duration = Duration::from_millis(2);
/// How often to try to open the figures of a new process, a millisecond apart.
const OPEN_ATTEMPTS: usize = 20;

static PAGE_BYTES: LazyLock<u64> = LazyLock::new(|| field_bytes("smaps", "KernelPageSize:").unwrap_or(4096));
static OWN: LazyLock<Option<Statm>> = LazyLock::new(|| File::open("/proc/self/statm").map(Statm).ok());
static METER: OnceLock<Thread> = OnceLock::new();
static INTERPRETERS: Mutex<Vec<(Statm, Interpreter)>> = Mutex::new(Vec::new());
/// The kernel's memory for the sockets that the Redis threads watch.
static SOCKET_BYTES: AtomicU64 = AtomicU64::new(0);

/// The bytes up to which an interpreter's process may grow.
#[derive(Clone, Debug, Default)]
pub(crate) struct Interpreter(Arc<AtomicU64>);

impl Interpreter {
    pub(crate) fn allow(&self, bytes: u64) {
        self.0.store(bytes, Relaxed);
    }
}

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

fn interpreters() -> MutexGuard<'static, Vec<(Statm, Interpreter)>> {
    INTERPRETERS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Starts the thread that reports the measured memory to `budget`. Without `/proc`, nothing is measured.
pub(crate) fn start(budget: Budget, log: Logger) -> io::Result<()> {
    let Some(own) = &*OWN else { return Ok(()) };
    budget.observe(measure(own));
    let meter = thread::Builder::new().name("memory".to_owned()).spawn(move || run(own, &budget, &log))?;
    METER.get_or_init(|| meter.thread().clone());
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "the kernel signals no change of resident memory")]
fn run(own: &Statm, budget: &Budget, log: &Logger) {
    let mut limits = Limits::default();
    let mut available = share_of_memory(1);
    let mut limits_at = Instant::ZERO;
    let mut charge_at = Instant::ZERO;
    let mut charged_beside = 0;
    loop {
        if clock::now() >= limits_at {
            limits_at = clock::now() + LIMITS_PERIOD;
            limits = Limits::read();
            let earlier = std::mem::replace(&mut available, share_of_memory(1));
            budget.set_outer_limit(available);
            if available != earlier {
                warn!(log, "the memory of the host or container has changed"; "available_bytes" => available,
                    "earlier_bytes" => earlier, "remedy" => "reload the daemon to derive its memory settings anew");
            }
            processor::review_quota();
        }
        let before = processor::used();
        thread::sleep(BUSY_PERIOD);
        let mut measured = measure(own);
        if clock::now() >= charge_at {
            charge_at = clock::now() + CHARGE_PERIOD;
            // The daemon is as close to its ceiling as the cgroup is to its limit, whoever uses the memory. Memory that is
            // allocated or freed meanwhile must not count as the kernel's.
            charged_beside = limits.headroom().map_or(0, |headroom| {
                let earlier = std::mem::replace(&mut measured, measure(own));
                budget.ceiling().saturating_sub(headroom + earlier.resident.max(measured.resident))
            });
        }
        // Only cgroup v2 charges for sockets.
        measured.beside = measured.beside.max(charged_beside);
        let is_idle = measured.resident == budget.resident() && processor::used() < before + WORK_MIN;
        budget.observe(measured);
        if is_idle {
            thread::park_timeout(IDLE_PERIOD);
        }
    }
}

fn measure(own: &Statm) -> Measurement {
    let resident = own.read().map_or(0, |(resident, _)| resident);
    let mut total = Measurement { resident, beside: SOCKET_BYTES.load(Relaxed), allowed: 0 };
    interpreters().retain(|(statm, Interpreter(allowance))| {
        let Some((resident, files)) = statm.read() else { return false };
        // An interpreter runs the daemon's executable, whose pages are counted already.
        let private = resident.saturating_sub(files);
        total.resident += private;
        total.allowed += allowance.load(Relaxed).saturating_sub(private);
        true
    });
    total
}

/// The resident memory of this process that no file backs, and that the kernel thus cannot take back.
pub(crate) fn anonymous_bytes() -> u64 {
    OWN.as_ref().and_then(Statm::read).map_or(0, |(resident, files)| resident.saturating_sub(files))
}

/// Notes that the kernel's memory for a socket has changed.
pub(crate) fn note_socket(before: u64, after: u64) {
    SOCKET_BYTES.fetch_add(after.wrapping_sub(before), Relaxed);
}

/// Keeps the kernel from backing this process and its children with transparent huge pages. After the allocator has returned
/// a part of such a page, the cgroup stays charged for all of it.
pub(crate) fn disable_huge_pages() {
    // Where this is forbidden, the measured charge still includes them.
    let _ = disable_transparent_huge_pages(true);
    // The store's own mappings are returned whole. The kernel chooses the size of a page at its first access.
    haystack_core::store::on_new_huge_page(|page| {
        let _ = disable_transparent_huge_pages(false);
        std::hint::black_box(page)[0] = 0;
        let _ = disable_transparent_huge_pages(true);
    });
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
pub(crate) fn watch(process: u32) -> Interpreter {
    let interpreter = Interpreter::default();
    for _ in 0..OPEN_ATTEMPTS {
        if let Ok(file) = File::open(format!("/proc/{process}/statm")) {
            interpreters().push((Statm(file), interpreter.clone()));
            break;
        }
        thread::sleep(Duration::from_millis(1));
    }
    interpreter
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
        watch(child.id()).allow(100 << 20);
        let Measurement { resident, allowed, .. } = measure(&own);
        assert!(resident > 1 << 20 && (90 << 20..=100 << 20).contains(&allowed));
        assert_eq!(interpreters().len(), 1);
        drop(child.stdin.take());
        child.wait().unwrap();
        measure(&own);
        assert!(interpreters().is_empty());
    }
}
