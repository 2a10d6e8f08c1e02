//! CPU quotas for single processes, through cgroups of version 1 or 2.

use std::fs;
use std::path::{Path, PathBuf};

/// The CPU time per period in microseconds, which is the least that the kernel accepts. A larger quota would need a
/// longer period, and peers would suspect a daemon that is throttled for so long.
const QUOTA_MICROS: f64 = 1000.0;
const V1_QUOTA: &str = "cpu.cfs_quota_us";
const V2_QUOTA: &str = "cpu.max";

/// The root of the hierarchy that has the CPU controller.
pub(super) fn root() -> &'static Path {
    let v1 = Path::new("/sys/fs/cgroup/cpu");
    if v1.join(V1_QUOTA).exists() { v1 } else { Path::new("/sys/fs/cgroup") }
}

/// A cgroup that is removed on drop. Its process must have exited by then.
pub(super) struct Cgroup(PathBuf);

impl Cgroup {
    pub(super) fn create(parent: &Path, number: u16) -> Result<Self, String> {
        let path = parent.join(format!("haystack-bench-{}-{number}", std::process::id()));
        fs::create_dir(&path).map_err(|error| {
            format!(
                "cannot create {}: {error}; run as root, or pass a delegated cgroup as --cgroup",
                path.display()
            )
        })?;
        let cgroup = Self(path);
        if [V1_QUOTA, V2_QUOTA].iter().any(|file| cgroup.0.join(file).exists()) {
            return Ok(cgroup);
        }
        Err(format!(
            "{} offers no CPU quotas; pass a cgroup with `cpu` in its cgroup.subtree_control as --cgroup",
            parent.display()
        ))
    }

    /// Moves all threads of a process into the cgroup.
    pub(super) fn add(&self, process: u32) -> Result<(), String> {
        self.write("cgroup.procs", &process.to_string())
    }

    /// Limits the cgroup to a share of one core, or lifts the limit.
    pub(super) fn limit(&self, share: Option<f64>) -> Result<(), String> {
        let period = share.map(|share| (QUOTA_MICROS / share).round());
        match (self.0.join(V2_QUOTA).exists(), period) {
            (true, Some(period)) => self.write(V2_QUOTA, &format!("{QUOTA_MICROS} {period}")),
            (true, None) => self.write(V2_QUOTA, "max"),
            (false, Some(period)) => {
                self.write("cpu.cfs_period_us", &period.to_string())?;
                self.write(V1_QUOTA, &QUOTA_MICROS.to_string())
            }
            (false, None) => self.write(V1_QUOTA, "-1"),
        }
    }

    fn write(&self, file: &str, text: &str) -> Result<(), String> {
        let path = self.0.join(file);
        fs::write(&path, text)
            .map_err(|error| format!("cannot write `{text}` to {}: {error}", path.display()))
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.0) {
            eprintln!("cannot remove {}: {error}", self.0.display());
        }
    }
}
