//! Throughput as an SVG bar chart: one panel per workload, each with its own scale.

use std::path::Path;

use crate::samples::{Samples, Unit};

/// Sizes in pixels.
const PANEL_WIDTH: usize = 440;
const LABEL_WIDTH: usize = 165;
const BAR_WIDTH_MAX: f64 = 195.0;
const LINE: usize = 20;

/// Draws a panel for each table, with a bar for each column of its `row`.
pub(crate) fn write(file: &Path, panels: &[Samples], row: &str) -> Result<(), String> {
    let height = LINE * (panels.iter().map(|panel| panel.medians(row).len()).max().unwrap_or(0) + 2);
    let width = panels.len() * PANEL_WIDTH;
    let mut svg = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {width} {height}' width='{width}' font-family='sans-serif' \
         font-size='13' fill='#222'>\n<title>Operations per second</title>\n<rect width='100%' height='100%' fill='#fff'/>\n"
    );
    for (at, panel) in panels.iter().enumerate() {
        let x = at * PANEL_WIDTH;
        svg +=
            &format!("<g transform='translate({x} 0)'>\n{}</g>\n", render(&panel.title, &panel.medians(row)));
    }
    std::fs::write(file, svg + "</svg>\n").map_err(|error| format!("{}: {error}", file.display()))
}

fn render(title: &str, bars: &[(String, f64)]) -> String {
    let most = bars.iter().map(|(_, rate)| *rate).fold(1.0, f64::max);
    let mut svg = format!("<text x='10' y='{LINE}' font-weight='bold'>{title}</text>\n");
    for (line, (name, rate)) in (2..).zip(bars) {
        let y = line * LINE;
        let width = (rate / most * BAR_WIDTH_MAX).ceil() as usize;
        svg += &format!(
            "<text x='10' y='{y}'>{name}</text><rect x='{LABEL_WIDTH}' y='{}' width='{width}' height='15' fill='#1f6fb5'/>\
             <text x='{}' y='{y}'>{}</text>\n",
            y - 12,
            LABEL_WIDTH + width + 6,
            Unit::Rate.format(*rate),
        );
    }
    svg
}
