//! Throughput as an SVG bar chart: one panel per workload, each with its own scale.

use std::path::Path;

use crate::samples::Unit;

const COLUMNS: usize = 2;
/// Sizes in pixels.
const PANEL_WIDTH: usize = 440;
const LABEL_WIDTH: usize = 165;
const BAR_WIDTH_MAX: f64 = 195.0;
const LINE: usize = 20;

pub(crate) struct Panel {
    pub(crate) title: &'static str,
    /// The name and the operations per second of each bar.
    pub(crate) bars: Vec<(String, f64)>,
}

pub(crate) fn write(file: &Path, panels: &[Panel]) -> Result<(), String> {
    let panel_height = LINE * (panels.iter().map(|panel| panel.bars.len()).max().unwrap_or(0) + 2);
    let width = COLUMNS.min(panels.len()) * PANEL_WIDTH;
    let height = panels.len().div_ceil(COLUMNS) * panel_height;
    let mut svg = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {width} {height}' width='{width}' font-family='sans-serif' \
         font-size='13' fill='#222'>\n<title>Operations per second</title>\n<rect width='100%' height='100%' fill='#fff'/>\n"
    );
    for (at, panel) in panels.iter().enumerate() {
        let x = at % COLUMNS * PANEL_WIDTH;
        let y = at / COLUMNS * panel_height;
        svg += &format!("<g transform='translate({x} {y})'>\n{}</g>\n", render(panel));
    }
    std::fs::write(file, svg + "</svg>\n").map_err(|error| format!("{}: {error}", file.display()))
}

fn render(Panel { title, bars }: &Panel) -> String {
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
