//! Warns during a host's setup if its disk is too small for the memory limit.

use std::path::Path;

use haystack_wire::message::memory::DiskShortfall;

use crate::context::say;
use crate::{instances, platform, state_dir};

/// Checks the durable daemons whose configs are in `dir`. Instances are taken to share one file system equally.
pub(super) fn warn_if_small(dir: &Path) {
    let configs = instances::configs(dir);
    let daemons = configs.len() as u64;
    let warning = configs.iter().zip(instances::state_dirs(dir)).find_map(|(config, state)| {
        // The free space says too little once a daemon has files there. `status` counts those too.
        if !config.is_durable(dir) || state_dir::is_used(&state) {
            return None;
        }
        let limit = config.memory_limit(platform::memory()? / daemons)?;
        // The service creates the directory at its first start.
        let stats = state.ancestors().find_map(|path| rustix::fs::statvfs(path).ok())?;
        let shortfall = DiskShortfall::of(stats.f_bavail.saturating_mul(stats.f_frsize) / daemons, limit)?;
        let daemon = if daemons > 1 { "each daemon" } else { "the daemon" };
        Some(format!(
            "warning: in {}, {daemon} {}",
            state.display(),
            haystack_status::small_disk(shortfall, limit)
        ))
    });
    if let Some(warning) = warning {
        say(&warning);
    }
}
