//! Timing for tests on hosts that may be overloaded (docs/internals/testing.md#real-processes).
//!
//! Only builds with debug assertions have this module, so no variable can weaken the daemon that ships.

use std::time::Duration;

use super::Resolved;
use crate::error::Failure;

/// A list of adjustments, separated by commas.
const VARIABLE: &str = "HAYSTACK_TEST_TIMING";
/// Not zero, which would also ignore a cluster that has answered, and mark the new one as deliberate.
const BOOTSTRAP_DELAY: Duration = Duration::from_millis(1);
/// Beyond the range of `resp_timeout`, which systemd's time for a stop limits.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// Applies the adjustments that [`VARIABLE`] lists.
pub(super) fn adjust(mut resolved: Resolved) -> Result<Resolved, Failure> {
    let list = std::env::var(VARIABLE).unwrap_or_default();
    for adjustment in list.split_terminator(',') {
        match adjustment {
            "short-bootstrap" => resolved.node.bootstrap_delay = BOOTSTRAP_DELAY,
            "long-commands" => resolved.resp.iter_mut().for_each(|resp| resp.timeout = COMMAND_TIMEOUT),
            "never-impaired" => resolved.node.may_be_impaired = false,
            other => {
                return Err(Failure::Usage(format!(
                    "{VARIABLE}: unknown adjustment `{other}`: use short-bootstrap, long-commands or never-impaired"
                )));
            }
        }
    }
    Ok(resolved)
}
