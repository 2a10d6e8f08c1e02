//! The file that tells a host's daemons whether they may found a cluster (docs/internals/membership.md#mandates).
//!
//! Only the host on which `init` runs may, and only until it is a member. A bundle is kept for years, so a host that is
//! installed from one follows. The exception is a bundle from a machine that is no initial member: it must carry that
//! machine's mandate, which therefore expires.

use serde::Deserialize;

const PERMIT_SECONDS: u64 = 24 * 3600;
const HEADER: &str = "# Written by haystackctl. The key `bootstrap` in the daemon's config takes precedence.";

#[derive(Deserialize)]
struct Permit {
    /// Until when `install` passes the mandate on, in seconds since 1970.
    until: u64,
}

/// The file of a host whose cluster may exist already.
pub(super) fn follow() -> String {
    format!("{HEADER}\nbootstrap = \"follow\"\n")
}

/// The file of the machine on which `init` runs, if it needs one.
pub(super) fn of_init(is_restore: bool, is_founder: bool, unix_ms: u64) -> Option<String> {
    let text = format!("{HEADER}\nbootstrap = \"{}\"\n", if is_restore { "restore" } else { "auto" });
    if is_founder {
        return is_restore.then_some(text);
    }
    Some(format!("{text}until = {}\n", unix_ms / 1000 + PERMIT_SECONDS))
}

/// Whether a bundle may pass on this file.
pub(super) fn is_permit(text: &str, unix_ms: u64) -> bool {
    toml::from_str(text).is_ok_and(|Permit { until }| unix_ms / 1000 < until)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_mandate_of_a_machine_outside_the_cluster_travels_and_only_for_a_day() {
        let permit = of_init(false, false, 0).unwrap();
        assert!(is_permit(&permit, 86_399_000) && !is_permit(&permit, 86_400_000));
        assert!(!is_permit(&of_init(true, true, 0).unwrap(), 0) && !is_permit(&follow(), 0));
        assert_eq!(of_init(false, true, 0), None);
    }
}
