//! Process control and the clock, which differ between Linux and other Unix systems.
//!
//! The `portable` feature selects the portable implementation on Linux too. This crate's unit tests always use it; the
//! end-to-end tests cover the Linux one.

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
    CLOCK, adopt_orphans, die_with_parent, disable_core_dumps, is_from_terminal, memory, own_program,
    processes,
};

/// A running process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Process {
    pub(crate) id: i32,
    pub(crate) parent: i32,
}
