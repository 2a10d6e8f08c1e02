//! Guesses what has started the daemon, since that decides how an operator can repair its files.

use std::env::var_os;

/// Whether systemd supervises the daemon.
pub(crate) fn is_systemd() -> bool {
    var_os("NOTIFY_SOCKET").is_some()
}

/// Whether the daemon probably runs in a container. The image and the chart name its state directory in a variable.
pub(crate) fn is_container() -> bool {
    ["HAYSTACK_PRESET_STATE_DIR", "HAYSTACK_STATE_DIR"].iter().any(|name| var_os(name).is_some())
        && !is_systemd()
}
