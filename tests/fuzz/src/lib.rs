//! What the fuzz targets do with their input. No libFuzzer here: the workspace's tests include these modules and
//! run the seeds through them.

pub mod backup_file;
pub mod config_file;
pub mod core;
pub mod disk;
pub mod link;
pub mod load_file;
pub mod node;
pub mod redis;
pub mod state_dir;
pub mod wire;

// What programs read is in no library. Their modules find each other at the root.
#[allow(dead_code, unused_imports, reason = "the targets need a part of it")]
#[path = "../../../daemon/haystackd/src"]
mod haystackd {
    pub(crate) mod advice;
    pub(crate) mod background;
    pub(crate) mod config;
    pub(crate) mod error;
    pub(crate) mod life;
    pub(crate) mod logging;
    pub(crate) mod random;
}
#[allow(dead_code, reason = "the targets need a part of it")]
#[path = "../../../tools/ctl/src"]
mod haystackctl {
    pub(crate) mod archive;
    pub(crate) mod lines;
}

use haystackctl::{archive, lines};
use haystackd::{advice, background, config, error, life, logging, random};
