//! Real daemons on hosts with dead neighbors, several addresses, a firewall, small buffers or no IPv6. These need
//! network namespaces but no netem, so they run natively, under `cargo test -- --ignored`. Only `expressions` needs
//! netem, which the program finds as it does for a user.

mod addresses;
mod advertised;
mod buffers;
mod dead_hosts;
mod expressions;

use std::process::Command;

use haystack_launcher::{Cluster, Place, binary, netns, root, text};

use crate::kernel::namespaces;
use crate::network::run;

/// Set in the process that is inside the namespaces.
const INSIDE: &str = "HAYSTACK_TEST_INSIDE";
/// Seconds after which a test has failed.
const TIMEOUT: &str = "180";

/// Re-executes the calling test in new namespaces, and runs `test` there with Debian's default limits on socket
/// buffers.
fn isolated(test: impl FnOnce()) {
    if std::env::var_os(INSIDE).is_some() {
        netns::make_names_private().unwrap();
        return test();
    }
    let dir = tempfile::tempdir().unwrap();
    let source = root().join("tests/netem/src/tests/kernel.c");
    let preload = dir.path().join("kernel.so");
    run("gcc", &["-shared", "-fPIC", "-o", preload.to_str().unwrap(), source.to_str().unwrap()], "");
    // Build the programs here, since Cargo should not run in the namespaces.
    binary("haystackd");
    let mut command = namespaces();
    command.env_remove("CARGO");
    command.args(["timeout", "--signal", "KILL", TIMEOUT]).arg(std::env::current_exe().unwrap());
    command.args(["--exact", "--ignored", "--nocapture", std::thread::current().name().unwrap()]);
    let output = command.env(INSIDE, "1").env("LD_PRELOAD", preload).output().unwrap();
    let printed = text(&output.stdout) + &text(&output.stderr);
    assert!(printed.contains("ok. 1 passed"), "{}: {printed}", output.status);
}

/// Bootstraps a memory cluster on hosts `n1`, `n2`, ..., which listen on `[::]` and advertise `ips`.
fn bootstrap(ips: &[&str], env: &[&str]) -> Cluster {
    let place = |(ip, number)| {
        let mut within = netns::within(&format!("n{number}"));
        within.extend(["env"].iter().chain(env).map(|word| (*word).to_owned()));
        Place { addr: format!("{ip}:7400"), listen: "[::]".to_owned(), within }
    };
    let flags =
        ["--partitions=4", "--durable=false", "--metrics=[::]:9742", &format!("--replicas={}", ips.len())];
    Cluster::found_at(ips.iter().zip(1..).map(place).collect(), &flags)
}

/// The standard output of a command that must succeed.
fn stdout_of(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}: {}", output.status, text(&output.stderr));
    text(&output.stdout)
}
