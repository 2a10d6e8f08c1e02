//! Which deadlines the daemons of a test have (docs/internals/testing.md#real-processes).
//!
//! The launcher makes these adjustments through `HAYSTACK_TEST_TIMING`:
//!
//! | Adjustment | Effect |
//! |---|---|
//! | `short-bootstrap` | A new cluster shortens its search for an existing one |
//! | `long-commands` | Redis commands have 30 s, and a silent partition counts as lost after 12 s, unless the test passes `--resp-timeout` |
//! | `never-impaired` | A node on a busy host does not count as impaired |

use std::process::Command;

/// The variable that adjusts a daemon's timing. Only builds with debug assertions read it.
pub(crate) const VARIABLE: &str = "HAYSTACK_TEST_TIMING";

/// The deadlines of a cluster's daemons.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timing {
    /// Those that users get. A test with these needs optimized daemons, and a host that is otherwise idle.
    Default,
    /// A slow host causes no errors: Redis commands have 30 s unless the test sets `--resp-timeout`, and no node is
    /// judged impaired. Leaders may still change at any time.
    Tolerant,
}

impl Timing {
    /// Sets the timing of a daemon. `is_new` says that its cluster has never run, so that it need not listen for one.
    pub(crate) fn apply(self, daemon: &mut Command, is_new: bool) {
        if self == Self::Default {
            return;
        }
        let has_timeout = daemon.get_args().any(|arg| arg.to_string_lossy().starts_with("--resp-timeout"));
        let mut adjustments = vec!["never-impaired"];
        adjustments.extend(is_new.then_some("short-bootstrap"));
        adjustments.extend((!has_timeout).then_some("long-commands"));
        daemon.env(VARIABLE, adjustments.join(","));
    }
}
