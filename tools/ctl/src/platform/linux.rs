//! Linux: prctl(2) and proc(5).

use std::path::PathBuf;
use std::{fs, io};

use rustix::process::{self, DumpableBehavior, Signal};
use rustix::time::ClockId;

use super::Process;

/// This clock counts the time that the host is suspended, during which a lock expires.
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

/// Has this process killed when the thread that started it exits, even after an `exec`.
pub(crate) fn die_with_parent() -> io::Result<()> {
    Ok(process::set_parent_process_death_signal(Some(Signal::KILL))?)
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
        // The name, which may hold any bytes, is in parentheses. The state and the parent follow it.
        let stat = fs::read(entry.path().join("stat")).ok()?;
        let fields = str::from_utf8(stat.rsplit(|byte| *byte == b')').next()?).ok()?;
        Some(Process { id, parent: fields.split_whitespace().nth(1)?.parse().ok()? })
    };
    Ok(fs::read_dir("/proc")?.flatten().filter_map(read).collect())
}
