//! Chooses a kernel with netem: the host's, or that of a User Mode Linux guest.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use haystack_launcher::{prebuilt, root, text};

/// Set inside the guest, to prevent it from starting a nested guest.
const IN_GUEST: &str = "HAYSTACK_GUEST";

/// The kernel that runs the scenarios.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kernel {
    /// The current kernel.
    Native,
    /// The kernel of a User Mode Linux guest.
    Guest,
}

/// A command prefix that runs a program as root in new user, mount, network and PID namespaces.
pub(crate) fn namespaces() -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "unshare", "--map-root-user", "--mount", "--net", "--pid"]);
    command.args(["--fork", "--kill-child", "--mount-proc", "--propagation", "private"]);
    command
}

/// Applies a netem expression to the loopback interface of a new namespace, which ends at once.
///
/// # Errors
/// The message of `tc`, or of the program that could not start it.
pub(crate) fn try_netem(expression: &str) -> Result<(), String> {
    let mut command = namespaces();
    command.args("tc qdisc add dev lo root netem".split(' ')).args(expression.split_whitespace());
    let output = command.stdin(Stdio::null()).output().map_err(|error| error.to_string())?;
    if output.status.success() { Ok(()) } else { Err(text(&output.stderr)) }
}

/// Looks for a kernel that can shape a network.
///
/// # Errors
/// If no kernel has netem. The message includes the remedy.
pub(crate) fn find() -> Result<Kernel, String> {
    if try_netem("delay 1ms").is_ok() {
        let whose = if std::env::var_os(IN_GUEST).is_some() { "the guest's" } else { "this host's" };
        println!("running natively: {whose} kernel has netem");
        return Ok(Kernel::Native);
    }
    if std::env::var_os(IN_GUEST).is_none() && has_guest() {
        println!("running in User Mode Linux: this host's kernel lacks netem, or allows no namespaces");
        return Ok(Kernel::Guest);
    }
    Err("the kernel has no netem (sch_netem), or allows no namespaces; install Debian's user-mode-linux and kmod, \
         whose kernel can, or pass --allow-missing"
        .to_owned())
}

/// Installs User Mode Linux if necessary, and returns whether it is available.
fn has_guest() -> bool {
    let packages = ["user-mode-linux", "kmod"];
    Command::new(root().join(".ci/debian-packages"))
        .args(packages)
        .status()
        .is_ok_and(|status| status.success())
}

/// Replaces this process with a guest that runs the same command line.
///
/// # Returns
/// The error message, if `exec` fails.
pub(crate) fn run_in_guest() -> String {
    let output = output();
    let this = std::env::current_exe().unwrap();
    let error = Command::new(root().join("tests/netem/uml"))
        .arg(output)
        .args(["env".to_owned(), format!("{IN_GUEST}=1")])
        .args(prebuilt().map(|dir| format!("HAYSTACK_BINARIES={}", dir.display())))
        .arg(this)
        .args(std::env::args_os().skip(1))
        .exec();
    format!("tests/netem/uml: {error}")
}

/// Where the logs of failed scenarios are kept: a directory that the guest may write to.
pub(crate) fn output() -> PathBuf {
    let target = std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root().join("target"), PathBuf::from);
    let output = target.join("netem");
    std::fs::create_dir_all(&output).unwrap();
    output
}
