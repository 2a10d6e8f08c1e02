//! Linux: prctl(2) and proc(5).

use std::path::PathBuf;
use std::{fs, io};

use rustix::process::{self, DumpableBehavior, Signal};
use rustix::time::ClockId;

use super::Process;

/// The clock for lock deadlines. It keeps running while the host is suspended, because a lock can expire during that
/// time.
pub(crate) const CLOCK: ClockId = ClockId::Boottime;

/// Disables core dumps. `RLIMIT_CORE` is not enough: the kernel ignores it when dumps are piped to a program such as
/// systemd-coredump (core(5)).
pub(crate) fn disable_core_dumps() -> io::Result<()> {
    Ok(process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?)
}

/// Makes this process the parent of descendants whose own parent exits.
pub(crate) fn adopt_orphans() -> io::Result<()> {
    Ok(process::set_child_subreaper(Some(process::getpid()))?)
}

/// Asks the kernel to kill this process when the thread that started it exits. The setting survives `exec`.
pub(crate) fn die_with_parent() -> io::Result<()> {
    Ok(process::set_parent_process_death_signal(Some(Signal::KILL))?)
}

/// The bytes that this process may use, if they are known.
pub(crate) fn memory() -> Option<u64> {
    let info = rustix::system::sysinfo();
    let ram = u64::try_from(u128::from(info.totalram) * u128::from(info.mem_unit)).ok()?;
    Some(haystack_input::memory::available(ram))
}

/// A path to the running executable, valid even if an upgrade has replaced its file.
pub(crate) fn own_program() -> io::Result<PathBuf> {
    Ok("/proc/self/exe".into())
}

/// Whether a signal with this `si_code` came from a key such as Ctrl-C, and so reached the whole process group.
pub(crate) const fn is_from_terminal(signal: Signal, code: i32) -> bool {
    const SI_KERNEL: i32 = 0x80;
    matches!(signal, Signal::INT | Signal::QUIT) && code == SI_KERNEL
}

/// All processes, including those that their parent has not reaped yet.
pub(crate) fn processes() -> io::Result<Vec<Process>> {
    let read = |entry: fs::DirEntry| {
        let id = entry.file_name().to_str()?.parse().ok()?;
        // Parse from the last `)`, because the parenthesized process name may contain any bytes. The next fields are
        // the state and the parent's ID.
        let stat = fs::read(entry.path().join("stat")).ok()?;
        let fields = str::from_utf8(stat.rsplit(|byte| *byte == b')').next()?).ok()?;
        Some(Process { id, parent: fields.split_whitespace().nth(1)?.parse().ok()? })
    };
    Ok(fs::read_dir("/proc")?.flatten().filter_map(read).collect())
}
