//! Facts about this host, and listings of its directories.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::UNIX_EPOCH;

use haystack_status::events::time;

use super::Found;
use crate::platform;

/// The files that describe the host, each with the beginnings of the lines to take. The first matching line is taken.
const FACTS: &[(&str, &[&str])] = &[
    ("/etc/os-release", &["PRETTY_NAME="]),
    ("/proc/cpuinfo", &["model name", "CPU part"]),
    ("/proc/meminfo", &["MemTotal:", "MemAvailable:", "SwapTotal:", "SwapFree:", "Dirty:"]),
    ("/proc/uptime", &[""]),
    ("/proc/loadavg", &[""]),
    ("/proc/pressure/cpu", &["some"]),
    ("/proc/pressure/io", &["some"]),
    ("/proc/pressure/memory", &["some"]),
    ("/proc/sys/net/core/rmem_max", &[""]),
    ("/proc/sys/net/core/wmem_max", &[""]),
    ("/sys/devices/system/clocksource/clocksource0/current_clocksource", &[""]),
    ("/sys/kernel/mm/transparent_hugepage/enabled", &[""]),
];
/// The most entries of a listing, in case a directory holds more than a daemon's files.
const ENTRIES_MAX: usize = 2000;

pub(super) fn facts() -> String {
    let system = rustix::system::uname();
    let names = [system.nodename(), system.sysname(), system.release(), system.machine()];
    let mut text = format!("{}\n", names.map(|name| name.to_string_lossy()).join(" "));
    text.extend(std::thread::available_parallelism().map(|cores| format!("usable cores: {cores}\n")));
    text.extend(platform::memory().map(|bytes| format!("usable memory: {bytes} bytes\n")));
    for (path, starts) in FACTS {
        let file = fs::read_to_string(path).unwrap_or_default();
        let lines = starts.iter().filter_map(|start| file.lines().find(|line| line.starts_with(start)));
        text.extend(lines.map(|line| format!("{path}: {line}\n")));
    }
    text
}

/// The file system of a directory, and the mode, owner, size, time and name of all that is in it. No file is opened, and
/// no link in it is followed.
pub(super) fn listing(dir: &Path) -> Found {
    let space = rustix::fs::statvfs(dir).map_err(|error| error.to_string())?;
    let mut text = format!(
        "file system: {}, {} of {} bytes free\n",
        file_system(dir).as_deref().unwrap_or("unknown"),
        space.f_bavail.saturating_mul(space.f_frsize),
        space.f_blocks.saturating_mul(space.f_frsize)
    );
    // The trailing `.` resolves `dir` itself, if that is a link.
    let mut paths = vec![dir.join(".")];
    for _ in 0..ENTRIES_MAX {
        let Some(path) = paths.pop() else { return Ok(text) };
        // The daemon may have deleted it since.
        let Ok(about) = path.symlink_metadata() else { continue };
        let modified = time(about.modified().unwrap_or(UNIX_EPOCH), 0);
        let name = Path::new(".").join(path.strip_prefix(dir).unwrap_or(&path));
        let owner = format!("{}:{}", about.uid(), about.gid());
        text +=
            &format!("{:06o} {owner:>11} {:>12} {modified} {}\n", about.mode(), about.len(), name.display());
        match about.is_dir().then(|| fs::read_dir(&path)) {
            Some(Ok(entries)) => {
                let mut inner = Vec::from_iter(entries.flatten().map(|entry| entry.path()));
                inner.sort();
                paths.extend(inner.into_iter().rev());
            }
            Some(Err(error)) => text += &format!("cannot list that directory: {error}\n"),
            None => {}
        }
    }
    Ok(text + "further entries are left out")
}

/// The type of the file system that holds `dir`. Its source and options may have a password.
fn file_system(dir: &Path) -> Option<String> {
    let dir = dir.canonicalize().ok()?;
    let mounts = fs::read_to_string("/proc/self/mounts").ok()?;
    let mounts = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(1);
        fields.next().zip(fields.next())
    });
    let (_, kind) =
        mounts.filter(|(point, _)| dir.starts_with(point)).max_by_key(|(point, _)| point.len())?;
    Some(kind.to_owned())
}
