//! The memory that a process may use, and the `memory_limit` that suits it.

use std::path::Path;

use crate::cgroup::{self, ReadFile};

const MIB: u64 = 1 << 20;
/// Memory needed regardless of the data: the program, buffers, and the log tails of 64 partitions.
const BASE_BYTES: u64 = 32 * MIB;

/// The `memory_limit` that follows from a ceiling: about half of it. The other half is for allocator overhead,
/// logs, commands, and repairs that exceed the limit.
pub fn auto_limit(ceiling: u64) -> u64 {
    (ceiling.saturating_sub(BASE_BYTES) / 2 / MIB * MIB).max(MIB)
}

/// Reverses [`auto_limit`].
pub const fn ceiling_for(limit: u64) -> u64 {
    limit.saturating_mul(2).saturating_add(BASE_BYTES)
}

/// Bytes that this process may use: the host's `ram` or its cgroup's limit, whichever is less.
pub fn available(ram: u64) -> u64 {
    cgroup_limit(&cgroup::read_file).map_or(ram, |limit| limit.min(ram))
}

fn cgroup_limit(read: ReadFile<'_>) -> Option<u64> {
    cgroup::directories(read, "memory").iter().filter_map(|dir| limit_in_directory(read, dir)).min()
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
    fn the_automatic_limit_is_about_half_of_the_ceiling() {
        for (ceiling, limit) in [(64, 16), (512, 240), (2048, 1008), (65_536, 32_752)] {
            assert_eq!(auto_limit(ceiling * MIB), limit * MIB);
            assert_eq!(ceiling_for(limit * MIB), ceiling * MIB);
        }
        assert_eq!(auto_limit(0), MIB);
    }
}
