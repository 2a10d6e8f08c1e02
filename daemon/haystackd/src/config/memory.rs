//! The memory that this process may use, and the `memory_limit` that fits into it.

use std::path::{Path, PathBuf};

const MIB: u64 = 1 << 20;
/// The largest default limit. A large host often runs other services or several daemons, so a higher limit must be set
/// explicitly.
const DEFAULT_MAX: u64 = 4 << 30;
/// Memory needed regardless of the data: the program, buffers, and the log tails of 64 partitions.
const BASE_BYTES: u64 = 32 * MIB;
/// A small `memory_limit` reduces a daemon's [ceiling](default_ceiling) to no less than this.
const SHARE_MIN: u64 = 1 << 30;

/// The default `memory_limit`: about half of the `available` bytes. The other half is for allocator overhead, logs,
/// snapshots, and repairs that exceed the limit.
pub(crate) fn default_limit(available: u64) -> u64 {
    (available.saturating_sub(BASE_BYTES) / 2 / MIB * MIB).clamp(MIB, DEFAULT_MAX)
}

/// The largest limit that fits into `available` bytes: the process takes up to 1.5 times what it stores.
pub(crate) const fn largest_limit(available: u64) -> u64 {
    available.saturating_sub(BASE_BYTES) / 3 * 2 / MIB * MIB
}

/// Bytes that this process may use: the host's RAM or its cgroup's limit, whichever is less.
pub(crate) fn available() -> u64 {
    // Use `sysinfo`, because `ProcSubset=pid` in the systemd unit hides `/proc/meminfo`.
    let info = rustix::system::sysinfo();
    let ram = u64::try_from(u128::from(info.totalram) * u128::from(info.mem_unit)).unwrap_or(u64::MAX);
    let read = |path: &Path| Some(String::from_utf8_lossy(&std::fs::read(path).ok()?).into_owned());
    cgroup_limit(&read).map_or(ram, |limit| limit.min(ram))
}

/// The memory that a daemon with this `memory_limit` treats as its own. A limit below the default suggests that the
/// host is shared.
pub(crate) fn default_ceiling(available: u64, limit: u64) -> u64 {
    available.min(limit.saturating_mul(2).saturating_add(BASE_BYTES).max(SHARE_MIN))
}

type ReadFile<'a> = &'a dyn Fn(&Path) -> Option<String>;

/// The lowest limit of this process's cgroup and its ancestors, under cgroup v1 or v2 (cgroups(7)).
fn cgroup_limit(read: ReadFile<'_>) -> Option<u64> {
    let cgroups = read(Path::new("/proc/self/cgroup"))?;
    let mounts = read(Path::new("/proc/self/mountinfo"))?;
    mounts.lines().filter_map(|mount| limit_in_mount(read, mount, &cgroups)).min()
}

/// The lowest limit that is visible through one line of mountinfo (proc(5)).
fn limit_in_mount(read: ReadFile<'_>, mount: &str, cgroups: &str) -> Option<u64> {
    let lists = |list: &str, item| list.split(',').any(|listed| listed == item);
    let (paths, filesystem) = mount.split_once(" - ")?;
    let controller = match filesystem.split(' ').collect::<Vec<_>>()[..] {
        ["cgroup2", ..] => "",
        ["cgroup", _, options] if lists(options, "memory") => "memory",
        _ => return None,
    };
    let mut memberships = cgroups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let (_, cgroup) = memberships.find(|(controllers, _)| lists(controllers, controller))?;
    let mut paths = paths.split(' ').skip(3).map(unescape);
    let root = paths.next()?;
    let mount_point = paths.next()?;
    let relative = Path::new(cgroup).strip_prefix(root).ok()?;
    relative.ancestors().filter_map(|dir| limit_in_directory(read, &mount_point.join(dir))).min()
}

fn limit_in_directory(read: ReadFile<'_>, dir: &Path) -> Option<u64> {
    // Treat `memory.high` as a limit too: above it the kernel throttles the process, which looks like a failure to its
    // peers.
    let files = ["memory.max", "memory.high", "memory.limit_in_bytes"].map(|file| read(&dir.join(file)));
    // Under cgroup v1, memory.stat includes the limits of ancestors that a container cannot see.
    let stat = read(&dir.join("memory.stat")).unwrap_or_default();
    let inherited = stat.lines().find_map(|line| line.strip_prefix("hierarchical_memory_limit "));
    // "max" means unlimited, and is skipped because it does not parse.
    files.iter().flatten().map(|text| text.trim()).chain(inherited).filter_map(|text| text.parse().ok()).min()
}

fn unescape(path: &str) -> PathBuf {
    path.replace(r"\040", " ").replace(r"\011", "\t").replace(r"\134", r"\").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const V2: &str = "30 20 0:26 / /cg rw shared:4 - cgroup2 cgroup2 rw";

    fn limit(cgroups: &str, mounts: &str, files: &[(&str, &str)]) -> Option<u64> {
        let files = [files, &[("/proc/self/cgroup", cgroups), ("/proc/self/mountinfo", mounts)]].concat();
        cgroup_limit(&|path| {
            files.iter().find(|(name, _)| Path::new(name) == path).map(|(_, text)| format!("{text}\n"))
        })
    }

    #[test]
    fn cgroup_v2_limit_is_the_lowest_of_the_cgroup_and_its_ancestors() {
        let files = [("/cg/a/b/memory.max", "900"), ("/cg/a/memory.max", "500"), ("/cg/c/memory.max", "1")];
        assert_eq!(limit("0::/a/b", V2, &files), Some(500));
        assert_eq!(limit("0::/", V2, &[("/cg/memory.max", "700")]), Some(700));
        assert_eq!(limit("0::/a", V2, &[("/cg/a/memory.max", "max"), ("/cg/a/memory.high", "3")]), Some(3));
        assert_eq!(limit("0::/a", V2, &[("/cg/a/memory.max", "max")]), None);
        assert_eq!(cgroup_limit(&|_| None), None);
    }

    #[test]
    fn cgroup_v1_limit_is_the_lower_of_the_containers_own_and_inherited_limits() {
        let mounts = format!("{V2}\n40 36 0:36 /pod\\134x2d1 /v\\0401 ro - cgroup cgroup rw,cpu,memory");
        let cgroups = "5:pids:/\n4:cpu,memory:/pod\\x2d1\n0::/";
        let own = ("/v 1/memory.limit_in_bytes", "800");
        assert_eq!(limit(cgroups, &mounts, &[own]), Some(800));
        let stat = ("/v 1/memory.stat", "rss 1\nhierarchical_memory_limit 600");
        assert_eq!(limit(cgroups, &mounts, &[own, stat]), Some(600));
    }

    #[test]
    fn default_memory_limit_scales_with_and_fits_available_memory() {
        for (available, expected) in [(64, 16), (512, 240), (2048, 1008), (65_536, 4096)] {
            assert_eq!(default_limit(available * MIB), expected * MIB);
            assert!(expected * MIB <= largest_limit(available * MIB));
        }
        assert_eq!(default_limit(0), MIB);
    }
}
