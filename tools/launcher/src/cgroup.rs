//! CPU quotas and memory limits for single daemons, through cgroups of version 1 or 2.

use std::fs;
use std::path::{Path, PathBuf};

use crate::process::poll;

const ROOT: &str = "/sys/fs/cgroup";
/// The CPU time per period in microseconds, which is the least that the kernel accepts. A larger quota would need a
/// longer period, and peers would suspect a daemon that is throttled for so long.
const QUOTA_MICROS: f64 = 1000.0;
const V1_QUOTA: &str = "cpu.cfs_quota_us";
const V2_QUOTA: &str = "cpu.max";
const V1_MEMORY: &str = "memory.limit_in_bytes";
const V2_MEMORY: &str = "memory.max";
const PROCESSES: &str = "cgroup.procs";

/// A cgroup that is removed on drop. Its daemon must have exited by then.
#[derive(Debug)]
pub struct Cgroup(PathBuf);

impl Cgroup {
    /// A cgroup for [`Self::limit_cpu`]. The default parent is the root of the hierarchy that has the CPU controller.
    pub fn for_cpu(parent: Option<&Path>, number: u16) -> Result<Self, String> {
        let v1 = Path::new(ROOT).join("cpu");
        let default = if v1.join(V1_QUOTA).exists() { v1 } else { ROOT.into() };
        Self::create(parent.unwrap_or(&default), number, "cpu", [V1_QUOTA, V2_QUOTA])
    }

    /// A cgroup with a memory limit. Under version 2, the kernel kills all its processes together, as in Kubernetes.
    ///
    /// Under version 1, the default parent is this process's own cgroup, so that its limit still applies. Version 2
    /// allows no controller for the children of a cgroup with processes, so there it is the root.
    pub fn with_memory(parent: Option<&Path>, number: u16, bytes: u64) -> Result<Self, String> {
        let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let own = cgroups.lines().find_map(|line| line.split_once(":memory:"));
        let default: PathBuf = own.map_or(ROOT.into(), |(_, path)| format!("{ROOT}/memory{path}").into());
        let cgroup = Self::create(parent.unwrap_or(&default), number, "memory", [V1_MEMORY, V2_MEMORY])?;
        cgroup.limit_memory(bytes)?;
        if cgroup.has(V2_MEMORY) {
            cgroup.write("memory.oom.group", "1")?;
        }
        Ok(cgroup)
    }

    /// Creates a cgroup, and checks that it has one of the controller's `files`.
    fn create(parent: &Path, number: u16, controller: &str, files: [&str; 2]) -> Result<Self, String> {
        let path = parent.join(format!("haystack-{}-{number}", std::process::id()));
        fs::create_dir(&path).map_err(|error| {
            format!(
                "cannot create {}: {error}; run as root, or pass a delegated cgroup as --cgroup",
                path.display()
            )
        })?;
        let cgroup = Self(path);
        if files.iter().any(|file| cgroup.has(file)) {
            return Ok(cgroup);
        }
        Err(format!(
            "{} lacks a controller; pass a cgroup with `{controller}` in its cgroup.subtree_control as --cgroup",
            parent.display()
        ))
    }

    /// Moves all threads of a process into the cgroup.
    pub fn add(&self, process: u32) -> Result<(), String> {
        self.write(PROCESSES, &process.to_string())
    }

    /// The words that run a command in the cgroup. A daemon reads its memory limit when it starts, so it cannot be
    /// moved later.
    pub fn wrapper(&self) -> Vec<String> {
        let processes = self.0.join(PROCESSES).display().to_string();
        vec!["sh".into(), "-c".into(), r#"echo $$ > "$0" && exec "$@""#.into(), processes]
    }

    /// Sets the memory limit of a cgroup from [`Self::with_memory`].
    pub fn limit_memory(&self, bytes: u64) -> Result<(), String> {
        self.write(if self.has(V2_MEMORY) { V2_MEMORY } else { V1_MEMORY }, &bytes.to_string())
    }

    /// Limits the cgroup to a share of one core, or lifts the limit.
    pub fn limit_cpu(&self, share: Option<f64>) -> Result<(), String> {
        let period = share.map(|share| (QUOTA_MICROS / share).round());
        match (self.has(V2_QUOTA), period) {
            (true, Some(period)) => self.write(V2_QUOTA, &format!("{QUOTA_MICROS} {period}")),
            (true, None) => self.write(V2_QUOTA, "max"),
            (false, Some(period)) => {
                self.write("cpu.cfs_period_us", &period.to_string())?;
                self.write(V1_QUOTA, &QUOTA_MICROS.to_string())
            }
            (false, None) => self.write(V1_QUOTA, "-1"),
        }
    }

    /// The anonymous and the mapped memory of the cgroup's processes, in bytes.
    pub fn resident(&self) -> u64 {
        let names = if self.has(V2_MEMORY) { ["anon", "file_mapped"] } else { ["rss", "mapped_file"] };
        names.map(|name| self.figure("memory.stat", name)).iter().sum()
    }

    /// How many of its processes the kernel has killed for lack of memory.
    pub fn kills(&self) -> u64 {
        self.figure(if self.has(V2_MEMORY) { "memory.events" } else { "memory.oom_control" }, "oom_kill")
    }

    /// The number after `name` in a file with one name and number per line.
    fn figure(&self, file: &str, name: &str) -> u64 {
        let text = fs::read_to_string(self.0.join(file)).unwrap();
        text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok()).unwrap()
    }

    fn has(&self, file: &str) -> bool {
        self.0.join(file).exists()
    }

    fn write(&self, file: &str, text: &str) -> Result<(), String> {
        let path = self.0.join(file);
        fs::write(&path, text)
            .map_err(|error| format!("cannot write `{text}` to {}: {error}", path.display()))
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // A daemon's interpreters exit shortly after it.
        let what = format!("the processes in {} to exit", self.0.display());
        poll(&what, || fs::remove_dir(&self.0).ok());
    }
}
