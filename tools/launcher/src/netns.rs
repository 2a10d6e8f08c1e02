//! Hosts that are network namespaces, named as by `ip netns add`. These need util-linux, and root or a user namespace.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::process::Command;

use rustix::thread::move_into_link_name_space;

use crate::process;

/// The directory below which `ip netns` stores the names.
pub const RUN: &str = "/run";

/// Mounts an empty file system at [`RUN`], which makes the names private. The caller must have its own mount namespace.
///
/// # Errors
/// If `mount` is missing or fails.
pub fn make_names_private() -> io::Result<()> {
    let status = Command::new("mount").args(["-t", "tmpfs", "hosts", RUN]).status()?;
    if status.success() { Ok(()) } else { Err(io::Error::other(status.to_string())) }
}

/// The words that run a command on `host`, for [`crate::Place::within`].
pub fn within(host: &str) -> Vec<String> {
    vec!["nsenter".to_owned(), format!("--net={}", path(host))]
}

/// Like [`process::command`], on `host`.
pub fn command(host: &str, program: impl AsRef<OsStr>) -> Command {
    let words = within(host);
    let mut command = process::command(&words[0]);
    command.args(&words[1..]).arg(program);
    command
}

/// Moves the calling thread to `host`. Its existing sockets stay where they are.
///
/// # Errors
/// If there is no such host, or the kernel refuses.
pub fn enter(host: &str) -> io::Result<()> {
    Ok(move_into_link_name_space(File::open(path(host))?.as_fd(), None)?)
}

fn path(host: &str) -> String {
    format!("{RUN}/netns/{host}")
}
