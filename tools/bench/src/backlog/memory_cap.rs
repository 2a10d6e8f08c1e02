//! Limits the memory of a daemon and its interpreters, through a cgroup of version 1 or 2.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::process::until;

const V1_LIMIT: &str = "memory.limit_in_bytes";
const V2_LIMIT: &str = "memory.max";
/// A daemon's interpreters exit shortly after it.
const EXIT_TIME: Duration = Duration::from_secs(10);

/// Under version 1, the benchmark's own cgroup, so that its limit still applies. Version 2 allows no controller for the
/// children of a cgroup with processes, so there it is the root.
fn default_parent() -> PathBuf {
    let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let own = cgroups.lines().find_map(|line| line.split_once(":memory:"));
    own.map_or("/sys/fs/cgroup".into(), |(_, path)| format!("/sys/fs/cgroup/memory{path}").into())
}

/// A cgroup that is removed on drop.
pub(super) struct MemoryCap(PathBuf);

impl MemoryCap {
    pub(super) fn create(parent: Option<&Path>, number: u16, bytes: u64) -> Result<Self, String> {
        let parent = parent.map_or_else(default_parent, Path::to_owned);
        let path = parent.join(format!("haystack-bench-{}-{number}", std::process::id()));
        let explain = |error| {
            let remedy = "run as root, or pass a delegated cgroup with the memory controller as --cgroup";
            format!("cannot limit memory in {}: {error}; {remedy}", parent.display())
        };
        fs::create_dir(&path).map_err(explain)?;
        let cap = Self(path);
        let limit = [V1_LIMIT, V2_LIMIT].map(|file| cap.0.join(file)).into_iter().find(|file| file.exists());
        let limit = limit.ok_or_else(|| explain(std::io::ErrorKind::Unsupported.into()))?;
        fs::write(limit, bytes.to_string()).map_err(explain).map(|()| cap)
    }

    /// The words that run a command in the cgroup. A daemon reads its limit when it starts, so it cannot be moved later.
    pub(super) fn wrapper(&self) -> Vec<String> {
        let processes = self.0.join("cgroup.procs").display().to_string();
        vec!["sh".into(), "-c".into(), r#"echo $$ > "$0" && exec "$@""#.into(), processes]
    }
}

impl Drop for MemoryCap {
    fn drop(&mut self) {
        if !until(EXIT_TIME, || fs::remove_dir(&self.0).is_ok()) {
            eprintln!("cannot remove {}", self.0.display());
        }
    }
}
