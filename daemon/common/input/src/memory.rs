//! The memory that a process may use, and the `memory_limit` that suits it.

use std::path::{Path, PathBuf};

use crate::cgroup::{self, ReadFile};

const MIB: u64 = 1 << 20;
/// Memory needed regardless of the data: the program, buffers, and the log tails of 64 partitions.
const BASE_BYTES: u64 = 32 * MIB;
/// Cgroup v1 shows the lack of a limit as a number beyond this.
const UNLIMITED: u64 = 1 << 60;

/// The `memory_limit` that follows from a ceiling: about half of it. The other half is for allocator overhead,
/// logs, commands, and repairs that exceed the limit.
pub fn auto_limit(ceiling: u64) -> u64 {
    (ceiling.saturating_sub(BASE_BYTES) / 2 / MIB * MIB).max(MIB)
}

/// The `memory_limit` for `memory_share = "most"`: like [`auto_limit`], but seven tenths of the ceiling beyond 1 GiB. Logs,
/// connections and most commands need no more in a larger daemon.
pub fn most_limit(ceiling: u64) -> u64 {
    auto_limit(ceiling) + ceiling.saturating_sub(1024 * MIB) / 5 / MIB * MIB
}

/// Reverses [`auto_limit`].
pub const fn ceiling_for(limit: u64) -> u64 {
    limit.saturating_mul(2).saturating_add(BASE_BYTES)
}

/// Bytes that this process may use: the host's `ram`, its container's, or its cgroup's limit, whichever is least.
pub fn available(ram: u64) -> u64 {
    share(ram, 1)
}

/// Like [`available`], for one of several `daemons` on the host.
pub fn share(ram: u64, daemons: u64) -> u64 {
    share_in(&cgroup::read_file, ram, daemons)
}

fn share_in(read: ReadFile<'_>, ram: u64, daemons: u64) -> u64 {
    // An LXC container's limit lies above its visible cgroups, and shows only in this file.
    let container = read(Path::new("/proc/meminfo")).and_then(|text| meminfo_bytes(&text, "MemTotal:"));
    let part = |(dir, limit): &(PathBuf, u64)| {
        // The unit of an instance has only that daemon. Any other cgroup may have them all.
        let is_own =
            dir.file_name().and_then(|name| name.to_str()).is_some_and(|name| name.starts_with("haystackd@"));
        if is_own { *limit } else { limit / daemons }
    };
    CgroupLimits::in_files(read)
        .0
        .iter()
        .map(part)
        .fold(container.unwrap_or(ram).min(ram) / daemons, u64::min)
}

/// A field of a text in the format of `/proc/meminfo`, in bytes.
pub fn meminfo_bytes(text: &str, field: &str) -> Option<u64> {
    let kib = text.lines().find_map(|line| line.strip_prefix(field))?.trim().strip_suffix(" kB")?;
    kib.parse::<u64>().ok()?.checked_mul(1024)
}

/// The cgroups that limit this process's memory, each with its limit.
#[derive(Debug, Default)]
pub struct CgroupLimits(Vec<(PathBuf, u64)>);

impl CgroupLimits {
    /// The limits that apply now.
    pub fn read() -> Self {
        Self::in_files(&cgroup::read_file)
    }

    fn in_files(read: ReadFile<'_>) -> Self {
        let limited =
            |dir: PathBuf| limit_in_directory(read, &dir).filter(|it| *it < UNLIMITED).map(|it| (dir, it));
        Self(cgroup::directories(read, "memory").into_iter().filter_map(limited).collect())
    }

    /// By how many bytes the processes in these cgroups can grow before the kernel must kill one. `None` without a limit.
    pub fn headroom(&self) -> Option<u64> {
        self.headroom_in(&cgroup::read_file)
    }

    fn headroom_in(&self, read: ReadFile<'_>) -> Option<u64> {
        self.0.iter().filter_map(|(dir, limit)| Some(limit.saturating_sub(unreclaimable(read, dir)?))).min()
    }
}

/// The part of a cgroup's charge that the kernel cannot free by dropping caches.
fn unreclaimable(read: ReadFile<'_>, dir: &Path) -> Option<u64> {
    let charge = || read(&dir.join("memory.current"))?.trim().parse::<u64>().ok();
    let before = charge();
    let stat = read(&dir.join("memory.stat"))?;
    let sum = |names: &[&str]| -> u64 {
        let figures =
            stat.lines().filter_map(|line| line.split_once(' ')).filter(|(name, _)| names.contains(name));
        figures.filter_map(|(_, bytes)| bytes.parse::<u64>().ok()).sum()
    };
    // Under cgroup v2, some charges appear in no line of memory.stat, so subtract what is reclaimable. Caches may grow or
    // shrink between the reads, which must not look like other memory.
    Some(match before {
        Some(before) => {
            before.min(charge()?).saturating_sub(sum(&["active_file", "inactive_file", "slab_reclaimable"]))
        }
        None => sum(&["total_rss", "total_shmem"]),
    })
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

#[cfg(test)]
mod tests {
    use super::*;

    const V2: &str = "30 20 0:26 / /cg rw shared:4 - cgroup2 cgroup2 rw";

    fn with_files<T>(
        cgroups: &str,
        mounts: &str,
        files: &[(&str, &str)],
        ask: impl Fn(ReadFile<'_>) -> T,
    ) -> T {
        let files = [files, &[("/proc/self/cgroup", cgroups), ("/proc/self/mountinfo", mounts)]].concat();
        ask(&|path| {
            files.iter().find(|(name, _)| Path::new(name) == path).map(|(_, text)| format!("{text}\n"))
        })
    }

    fn limit(cgroups: &str, mounts: &str, files: &[(&str, &str)]) -> Option<u64> {
        Some(with_files(cgroups, mounts, files, |read| share_in(read, u64::MAX, 1)))
            .filter(|it| *it < u64::MAX)
    }

    #[test]
    fn an_lxc_container_is_sized_by_its_meminfo() {
        let files =
            [("/cg/memory.max", "max"), ("/proc/meminfo", "MemTotal:        1048576 kB\nMemFree: 1 kB")];
        assert_eq!(limit("0::/", V2, &files), Some(1 << 30));
    }

    #[test]
    fn instances_divide_all_limits_but_those_of_their_own_units() {
        let share = |unit, slice| {
            let files = [("/cg/s/haystackd@1.service/memory.max", unit), ("/cg/s/memory.max", slice)];
            with_files("0::/s/haystackd@1.service", V2, &files, |read| share_in(read, 9000, 3))
        };
        assert_eq!([share("600", "max"), share("600", "900"), share("4000", "max")], [600, 300, 3000]);
    }

    #[test]
    fn headroom_is_what_the_tightest_cgroup_cannot_reclaim() {
        let headroom = |cgroups, mounts, files: &[(&str, &str)]| {
            with_files(cgroups, mounts, files, |read| CgroupLimits::in_files(read).headroom_in(read))
        };
        let stat = "anon 100\nfile 650\nshmem 50\ninactive_file 400\nactive_file 200\nslab_reclaimable 10";
        let own = [
            ("/cg/a/b/memory.max", "1000"),
            ("/cg/a/b/memory.current", "900"),
            ("/cg/a/b/memory.stat", stat),
        ];
        assert_eq!(headroom("0::/a/b", V2, &own), Some(710));
        let slice =
            [("/cg/a/memory.max", "2000"), ("/cg/a/memory.current", "1950"), ("/cg/a/memory.stat", "")];
        assert_eq!(headroom("0::/a/b", V2, &[own, slice].concat()), Some(50));
        let v1 = "40 36 0:36 / /v1 ro - cgroup cgroup rw,memory";
        let stat = ("/v1/memory.stat", "total_cache 700\ntotal_rss 100\ntotal_shmem 20");
        assert_eq!(headroom("4:memory:/", v1, &[("/v1/memory.limit_in_bytes", "800"), stat]), Some(680));
        assert_eq!(
            headroom("4:memory:/", v1, &[("/v1/memory.limit_in_bytes", "9223372036854771712"), stat]),
            None
        );
    }

    #[test]
    fn cgroup_v2_limit_is_the_lowest_of_the_cgroup_and_its_ancestors() {
        let files = [("/cg/a/b/memory.max", "900"), ("/cg/a/memory.max", "500"), ("/cg/c/memory.max", "1")];
        assert_eq!(limit("0::/a/b", V2, &files), Some(500));
        assert_eq!(limit("0::/", V2, &[("/cg/memory.max", "700")]), Some(700));
        assert_eq!(limit("0::/a", V2, &[("/cg/a/memory.max", "max"), ("/cg/a/memory.high", "3")]), Some(3));
        assert_eq!(limit("0::/a", V2, &[("/cg/a/memory.max", "max")]), None);
        assert_eq!(share_in(&|_| None, 100, 1), 100);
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
    fn the_automatic_limit_is_about_half_of_the_ceiling() {
        for (ceiling, limit) in [(64, 16), (512, 240), (2048, 1008), (65_536, 32_752)] {
            assert_eq!(auto_limit(ceiling * MIB), limit * MIB);
            assert_eq!(ceiling_for(limit * MIB), ceiling * MIB);
        }
        assert_eq!(auto_limit(0), MIB);
    }

    #[test]
    fn most_of_the_memory_is_a_share_that_grows_with_the_ceiling() {
        for (ceiling, limit) in [(512, 240), (1024, 496), (2048, 1212), (4096, 2646), (65_536, 45_654)] {
            assert_eq!(most_limit(ceiling * MIB), limit * MIB);
        }
    }
}
