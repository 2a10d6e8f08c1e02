//! Runs the seeds of the fuzz targets, and what fuzzing ever found, through the targets' own code.

#[allow(unreachable_pub, reason = "a library for the fuzz targets")]
#[path = "../../tests/fuzz/src/link.rs"]
mod link;
#[allow(unreachable_pub, reason = "a library for the fuzz targets")]
#[path = "../../tests/fuzz/src/seeds.rs"]
mod seeds;
#[allow(unreachable_pub, reason = "a library for the fuzz targets")]
#[path = "../../tests/fuzz/src/wire.rs"]
mod wire;

use seeds::run;

#[test]
fn peer_messages_survive() {
    run("peer", wire::peer);
}

#[test]
fn client_messages_survive() {
    run("client", wire::client);
}

#[test]
fn server_messages_survive() {
    run("server", wire::server);
}

#[test]
fn commands_survive() {
    run("command", wire::command);
}

#[test]
fn stored_values_survive() {
    run("stored", wire::stored);
}

#[test]
fn frames_survive() {
    run("frames", wire::frames);
}

#[test]
fn datagrams_survive() {
    run("datagram", wire::datagram);
}

#[test]
fn key_files_survive() {
    run("keys", wire::keys);
}

#[test]
fn links_survive() {
    run("link", link::link);
}
