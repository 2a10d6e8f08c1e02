//! Any Unix system. The functions are documented in `linux.rs`.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};
use rustix::time::ClockId;

use super::Process;

pub(crate) const CLOCK: ClockId = ClockId::Monotonic;

pub(crate) fn disable_core_dumps() -> io::Result<()> {
    Ok(setrlimit(Resource::Core, Rlimit { current: Some(0), ..getrlimit(Resource::Core) })?)
}

/// Does nothing: POSIX cannot adopt orphans, so a descendant whose parent has exited is not found.
pub(crate) const fn adopt_orphans() -> io::Result<()> {
    Ok(())
}

/// Does nothing: POSIX has no parent-death signal, so a command survives if both `haystackctl` and its supervisor are
/// killed.
pub(crate) const fn die_with_parent() -> io::Result<()> {
    Ok(())
}

/// POSIX cannot tell, and the daemon does not run on this system anyway.
pub(crate) const fn memory() -> Option<u64> {
    None
}

pub(crate) fn own_program() -> io::Result<PathBuf> {
    std::env::current_exe()
}

/// `si_code` does not identify the sender here, so assume that the terminal sent the signal if there is a terminal.
pub(crate) fn is_from_terminal(signal: Signal, _code: i32) -> bool {
    matches!(signal, Signal::INT | Signal::QUIT) && File::open("/dev/tty").is_ok()
}

/// Lists all processes except zombies. Waiting for a zombie to disappear could last forever under an init process that
/// does not reap.
pub(crate) fn processes() -> io::Result<Vec<Process>> {
    let ps = Command::new("ps")
        .args(["-A", "-o", "pid=", "-o", "ppid=", "-o", "stat="])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()?;
    let own = ps.id();
    let output = ps.wait_with_output()?;
    if !output.status.success() {
        return Err(io::Error::other(format!("ps failed with {}", output.status)));
    }
    let parse = |line: &str| {
        let mut fields = line.split_whitespace();
        let process = Process { id: fields.next()?.parse().ok()?, parent: fields.next()?.parse().ok()? };
        (!fields.next()?.starts_with('Z') && process.id.cast_unsigned() != own).then_some(process)
    };
    Ok(String::from_utf8_lossy(&output.stdout).lines().filter_map(parse).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn children_inherit_the_ban_on_core_dumps() {
        disable_core_dumps().unwrap();
        assert_eq!(Command::new("sh").args(["-c", "ulimit -c"]).output().unwrap().stdout, b"0\n");
    }
}
