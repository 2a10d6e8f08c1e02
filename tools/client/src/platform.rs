//! The UDP socket and the clock, which differ between operating systems.
//!
//! The `portable` feature selects the portable implementation on Linux too. This crate's unit tests always use it; the
//! tests of the other crates cover the Linux one.

cfg_select! {
    all(target_os = "linux", not(any(feature = "portable", test))) => {
        mod linux;
        use linux as system;
    }
    _ => {
        mod portable;
        use portable as system;
    }
}

pub(crate) use system::{
    Socket, is_family_unsupported, is_mtu_probe_failure, monotonic_time, send_error_hint,
};
