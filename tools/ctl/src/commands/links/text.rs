//! Prints the link matrix as two tables of narrow cells. Columns are headed by the rows' numbers, since names are too wide.

use super::{Link, Matrix, State};
use crate::output::count;

/// The most columns of one block. With short names, a block then fits into 100 characters.
const COLUMNS_MAX: usize = 16;
const CELL_WIDTH: usize = 4;

/// The cell of a node with itself.
const OWN: &str = "-";
/// The cell of two nodes without a link.
const UNLINKED: (&str, &str) = (".", "the nodes need no link");

/// The tables, the legend of the marks that they use, and the problems.
pub(super) fn text(matrix: &Matrix) -> String {
    let rtt = table(matrix, |link| Some(figure(link.rtt_us? as f64 / 1000.0, 2)));
    let loss = table(matrix, |link| Some(figure(f64::from(link.loss_ppm?) / 10_000.0, 1)));
    let mut parts = vec![
        format!("Round-trip time in ms\n{rtt}"),
        format!("Packet loss in %, from row to column\n{loss}"),
        legend(matrix),
    ];
    if matrix.omitted > 0 {
        parts.push(format!("not shown: {}", count(matrix.omitted as u64, "node")));
    }
    parts.push(matrix.problems.join("\n"));
    parts.retain(|part| !part.is_empty());
    parts.join("\n\n")
}

/// A number with up to this many decimals, as far as they fit into a cell.
fn figure(number: f64, decimals: usize) -> String {
    if number == 0.0 {
        return "0".to_owned();
    }
    let mut texts = (0..=decimals).rev().map(|decimals| format!("{number:.decimals$}"));
    texts.find(|text| text.len() <= CELL_WIDTH).unwrap_or_else(|| format!("{:.0}k", number / 1000.0))
}

/// The mark that stands for a link without figures, and its meaning.
fn mark(link: Option<Link>) -> Option<(&'static str, &'static str)> {
    match link.map(|link| link.state) {
        None => Some(UNLINKED),
        Some(State::Up) => None,
        Some(State::Silent) => Some(("DOWN", "nothing arrives")),
        Some(State::OneWay) => Some(("CUT", "nothing arrives, but the opposite direction works")),
        Some(State::Arriving) => Some(("HALF", "packets arrive, but round trips fail")),
        Some(State::Unknown) => Some(("?", "the column's node does not answer")),
    }
}

fn table(matrix: &Matrix, figure: impl Fn(Link) -> Option<String>) -> String {
    let cell = |from: usize, to: usize| match matrix.links[from][to] {
        _ if from == to => OWN.to_owned(),
        link if let Some((mark, _)) = mark(link) => mark.to_owned(),
        link => link.and_then(&figure).unwrap_or_default(),
    };
    let labels = Vec::from_iter((1..).zip(&matrix.nodes).map(|(number, name)| format!("{number:>2} {name}")));
    let width = labels.iter().map(|label| label.chars().count()).max().unwrap_or(0);
    let line = |label: &str, cells: Vec<String>| {
        cells.iter().fold(format!("{label:<width$}"), |line, cell| format!("{line} {cell:>CELL_WIDTH$}"))
    };
    let block = |columns: &[usize]| {
        let header = line("", columns.iter().map(|to| (to + 1).to_string()).collect());
        let row =
            |(from, label): (usize, &String)| line(label, columns.iter().map(|to| cell(from, *to)).collect());
        Vec::from_iter([header].into_iter().chain(labels.iter().enumerate().map(row))).join("\n")
    };
    Vec::from_iter(Vec::from_iter(0..labels.len()).chunks(COLUMNS_MAX).map(block)).join("\n\n")
}

fn legend(matrix: &Matrix) -> String {
    let mut marks = Vec::new();
    for (from, row) in matrix.links.iter().enumerate() {
        marks
            .extend(row.iter().enumerate().filter(|(to, _)| *to != from).filter_map(|(_, link)| mark(*link)));
    }
    marks.sort_unstable();
    marks.dedup();
    Vec::from_iter(marks.iter().map(|(mark, meaning)| format!("{mark:<CELL_WIDTH$}  {meaning}"))).join("\n")
}
