//! What the fuzz targets do with their input. No libFuzzer here: the workspace's tests include these modules and
//! run the seeds through them.

pub mod backup_file;
pub mod config_file;
pub mod core;
pub mod disk;
pub mod link;
pub mod load_file;
pub mod node;
pub mod state_dir;
pub mod wire;

// What programs read is in no library. Their modules find each other at the root.
#[allow(dead_code, unused_imports, reason = "the targets need a part of it")]
#[path = "../../../daemon/haystackd/src"]
mod haystackd {
    pub(crate) mod background;
    pub(crate) mod config;
    pub(crate) mod error;
    pub(crate) mod life;
    pub(crate) mod logging;
    pub(crate) mod random;
    /// Only what `error` and `life` name. The rest would bring in the whole daemon.
    pub(crate) mod storage {
        mod advice;
        pub(crate) use advice::{exit_code, explain};

        pub(crate) fn refuse_durable_data(_: &std::path::Path) -> Result<(), crate::error::Failure> {
            unreachable!("no target starts a daemon")
        }
    }
}
#[allow(dead_code, reason = "the targets need a part of it")]
#[path = "../../../tools/ctl/src"]
mod haystackctl {
    pub(crate) mod archive;
    pub(crate) mod lines;
}

use haystackctl::{archive, lines};
use haystackd::{background, config, error, life, logging, random, storage};
