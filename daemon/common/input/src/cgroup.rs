//! The control groups of this process, under cgroup v1 or v2 (cgroups(7)).

use std::path::{Path, PathBuf};

pub(crate) type ReadFile<'a> = &'a dyn Fn(&Path) -> Option<String>;

pub(crate) fn read_file(path: &Path) -> Option<String> {
    Some(String::from_utf8_lossy(&std::fs::read(path).ok()?).into_owned())
}

/// The thousandths of one core to which this process is limited, if it is.
pub fn processor_quota() -> Option<u32> {
    lowest_quota(&read_file)
}

fn lowest_quota(read: ReadFile<'_>) -> Option<u32> {
    let quota = |dir: &PathBuf| {
        let file = |name| read(&dir.join(name));
        let text =
            file("cpu.max").or_else(|| Some(file("cpu.cfs_quota_us")? + &file("cpu.cfs_period_us")?))?;
        // "max" and -1 mean unlimited, and do not parse.
        let mut micros = text.split_whitespace().map(|word| word.parse::<u64>().ok());
        micros.next()??.checked_mul(1000)?.checked_div(micros.next()??)?.try_into().ok()
    };
    directories(read, "cpu").iter().filter_map(quota).min()
}

/// The directories of this process's cgroup and of its visible ancestors, where a controller may have its files.
pub(crate) fn directories(read: ReadFile<'_>, controller: &str) -> Vec<PathBuf> {
    let [cgroups, mounts] =
        ["/proc/self/cgroup", "/proc/self/mountinfo"].map(|path| read(Path::new(path)).unwrap_or_default());
    mounts.lines().filter_map(|mount| directories_in(mount, &cgroups, controller)).flatten().collect()
}

/// The directories that are visible through one line of mountinfo (proc(5)).
fn directories_in(mount: &str, cgroups: &str, controller: &str) -> Option<Vec<PathBuf>> {
    let lists = |list: &str, item| list.split(',').any(|listed| listed == item);
    let (paths, filesystem) = mount.split_once(" - ")?;
    let controller = match filesystem.split(' ').collect::<Vec<_>>()[..] {
        ["cgroup2", ..] => "",
        ["cgroup", _, options] if lists(options, controller) => controller,
        _ => return None,
    };
    let mut memberships = cgroups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let (_, cgroup) = memberships.find(|(controllers, _)| lists(controllers, controller))?;
    let mut paths = paths.split(' ').skip(3).map(unescape);
    let root = paths.next()?;
    let mount_point = paths.next()?;
    let relative = Path::new(cgroup).strip_prefix(root).ok()?;
    Some(relative.ancestors().map(|dir| mount_point.join(dir)).collect())
}

fn unescape(path: &str) -> PathBuf {
    path.replace(r"\040", " ").replace(r"\011", "\t").replace(r"\134", r"\").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quota(files: &[(&str, &str)]) -> Option<u32> {
        let mounts =
            "30 20 0:26 / /cg rw - cgroup2 cgroup2 rw\n40 36 0:36 / /v1 ro - cgroup cgroup rw,cpu,cpuacct";
        let files =
            [files, &[("/proc/self/cgroup", "4:cpu,cpuacct:/a\n0::/a/b"), ("/proc/self/mountinfo", mounts)]]
                .concat();
        lowest_quota(&|path| {
            files.iter().find(|(name, _)| Path::new(name) == path).map(|(_, text)| format!("{text}\n"))
        })
    }

    #[test]
    fn the_lowest_processor_quota_counts() {
        assert_eq!(
            quota(&[("/cg/a/b/cpu.max", "200000 100000"), ("/cg/a/cpu.max", "5000 50000")]),
            Some(100)
        );
        assert_eq!(quota(&[("/cg/a/b/cpu.max", "max 100000")]), None);
        let period = ("/v1/a/cpu.cfs_period_us", "100000");
        assert_eq!(quota(&[("/v1/a/cpu.cfs_quota_us", "150000"), period]), Some(1500));
        assert_eq!(quota(&[("/v1/a/cpu.cfs_quota_us", "-1"), period]), None);
    }
}
