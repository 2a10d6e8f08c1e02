//! `status --links` asks every node.

use std::sync::{Arc, Mutex};

use super::cluster::Cluster;
use super::{ctl, json, start, words};
use crate::fixtures::node;

#[test]
fn each_column_of_the_matrix_is_the_report_of_its_node() {
    let daemons = [1, 2, 3, 4].map(|number| start(node(number), Arc::new(Mutex::new(Cluster::new()))));
    for (number, daemon) in (1..).zip(&daemons) {
        daemon.script(|cluster| {
            for (row, peer) in cluster.status.nodes.iter_mut().zip(&daemons) {
                row.addr = peer.addr;
                row.loss_ppm = number * 10_000;
            }
        });
    }
    let (status, out, said) = ctl(&daemons[0], "status --links --timeout 10min");
    assert_eq!(status, 0, "{out}{said}");
    assert_eq!(words(out.lines().last().unwrap()), ["4", "n4", "1.0", "2.0", "3.0", "-"], "{out}");
    let (_, shape) = json(&daemons[0], "status --links --timeout 10min");
    assert_eq!(shape["links"].as_array().unwrap().len(), 12);
    let link = json!({ "from": "n1", "to": "n3", "state": "up", "rtt_us": 250, "loss_ppm": 30_000 });
    assert_eq!(shape["links"][1], link);
}
