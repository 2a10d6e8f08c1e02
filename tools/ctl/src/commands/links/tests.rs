use haystack_client::NodeStatus;

use super::*;
use crate::fixtures::{node, status_of, view_of, without, words};

/// The statuses of all nodes of a cluster with realistic names and wide figures.
fn statuses(count: u8) -> Vec<Status> {
    let mut status = status_of(1);
    let row = |number: u8| NodeStatus {
        node: Some(node(number)),
        name: format!("haystack-{number}"),
        addr: ([127, 0, 0, number], 7400).into(),
        rtt_us: [9_996, 99_960, 688_400, 12_000_000][usize::from(number % 4)],
        loss_ppm: [0, 1_000, 123_456, 1_000_000][usize::from(number % 4)],
        ..status.nodes[0].clone()
    };
    status.nodes = (1..=count).map(row).collect();
    (1..=count).map(|number| Status { node: node(number), ..status.clone() }).collect()
}

#[test]
fn sixteen_nodes_fit_into_aligned_lines_of_100_characters() {
    let text = text::text(&Matrix::of(&view_of(statuses(16))));
    let tables = Vec::from_iter(text.split("\n\n"));
    for table in &tables[..2] {
        let widths = Vec::from_iter(table.lines().skip(1).map(str::len));
        assert_eq!(widths, [94; 17], "{text}");
    }
    let first_column = |table| Vec::from_iter(words(table)[3..7].iter().map(|row| row[2]));
    assert_eq!(first_column(tables[0]), ["688", "12k", "10.0", "100"]);
    assert_eq!(first_column(tables[1]), ["12.3", "100", "0", "0.1"]);
}

#[test]
fn a_larger_cluster_is_printed_in_blocks_and_omitted_nodes_are_counted() {
    let text = text::text(&Matrix::of(&view_of(statuses(35))));
    let rows = Vec::from_iter(text.lines().filter(|line| line.starts_with("32 haystack-32")));
    assert_eq!(Vec::from_iter(rows.iter().map(|row| row.len())), [94; 4], "{text}");
    assert!(text.contains("not shown: 3 nodes"), "{text}");
}

#[test]
fn a_one_way_cut_is_marked_in_its_direction_and_explained() {
    let mut view = view_of([1, 2, 3].map(status_of));
    for (receiver, sender, millis) in [(2, 1, 5000), (1, 2, 200)] {
        let details = view.details.get_mut(&node(receiver)).unwrap();
        details.nodes.entry(node(sender)).or_default().silence_ms = Some(millis);
    }
    let links = Matrix::of(&view);
    assert_eq!(links.health, "degraded");
    let expected = "\
Round-trip time in ms
         1    2    3
 1 n1    -  CUT 0.25
 2 n2 HALF    - 0.25
 3 n3 0.25 0.25    -

Packet loss in %, from row to column
         1    2    3
 1 n1    -  CUT  0.1
 2 n2 HALF    -  0.1
 3 n3  0.1  0.1    -

CUT   nothing arrives, but the opposite direction works
HALF  packets arrive, but round trips fail

one-way cut: packets from n1 do not reach n2";
    assert_eq!(text::text(&links), expected);
}

#[test]
fn a_dead_node_sends_nothing_and_has_no_report() {
    let text = text::text(&Matrix::of(&view_of([1, 2].map(|number| without(status_of(number), 3)))));
    assert_eq!(words(&text)[2], ["1", "n1", "-", "0.25", "?"], "{text}");
    assert_eq!(words(&text)[4], ["3", "n3", "DOWN", "DOWN", "-"], "{text}");
}
