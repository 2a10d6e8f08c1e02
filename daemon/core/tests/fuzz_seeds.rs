//! Runs the seeds of the fuzz targets, and what fuzzing ever found, through the targets' own code.

#[allow(unreachable_pub, reason = "a library for the fuzz targets")]
#[path = "../../../tests/fuzz/src/node.rs"]
mod node;
#[allow(unreachable_pub, reason = "a library for the fuzz targets")]
#[path = "../../../tests/fuzz/src/seeds.rs"]
mod seeds;
#[allow(unreachable_pub, reason = "a library for the fuzz targets")]
#[path = "../../../tests/fuzz/src/core.rs"]
mod targets;

use seeds::run;

#[test]
fn life_files_survive() {
    run("life", targets::life);
}

#[test]
fn snapshots_survive() {
    run("snapshot", targets::snapshot);
}

#[test]
fn logs_survive() {
    run("store", targets::store);
}

#[test]
fn operations_survive() {
    run("operations", targets::operations);
}

#[test]
fn nodes_survive() {
    run("node", node::node);
}
