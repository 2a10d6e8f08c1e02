//! The throughput of all systems as an SVG bar chart: one panel per workload, each with its own scale.

use super::table::rate;
use super::{Results, Subject, Workload};

const COLUMNS: usize = 2;
/// Sizes in pixels.
const PANEL_WIDTH: usize = 440;
const LABEL_WIDTH: usize = 165;
const BAR_WIDTH_MAX: f64 = 195.0;
const LINE: usize = 20;

pub(super) fn render(results: &Results) -> String {
    let panel_height = LINE * (results.systems.len() + 2);
    let (width, height) =
        (COLUMNS * PANEL_WIDTH, Workload::THROUGHPUT.len().div_ceil(COLUMNS) * panel_height);
    let mut svg = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {width} {height}' width='{width}' font-family='sans-serif' \
         font-size='13' fill='#222'>\n<title>Operations per second</title>\n<rect width='100%' height='100%' fill='#fff'/>\n"
    );
    for (at, workload) in Workload::THROUGHPUT.into_iter().enumerate() {
        let (x, y) = (at % COLUMNS * PANEL_WIDTH, at / COLUMNS * panel_height);
        svg += &format!("<g transform='translate({x} {y})'>\n{}</g>\n", panel(results, workload));
    }
    svg + "</svg>\n"
}

fn panel(results: &Results, workload: Workload) -> String {
    let rate_of = |subject| results.rate(workload, subject).unwrap_or_default();
    let most = results.systems.iter().map(|(subject, _)| rate_of(*subject)).fold(1.0, f64::max);
    let mut svg = format!("<text x='10' y='{LINE}' font-weight='bold'>{}</text>\n", workload.name);
    for (line, (subject, name)) in (2..).zip(&results.systems) {
        let (y, width) = (line * LINE, (rate_of(*subject) / most * BAR_WIDTH_MAX).ceil() as usize);
        let color = if *subject == Subject::Installed { "#1f6fb5" } else { "#aab2bb" };
        svg += &format!(
            "<text x='10' y='{y}'>{name}</text><rect x='{LABEL_WIDTH}' y='{}' width='{width}' height='15' fill='{color}'/>\
             <text x='{}' y='{y}'>{}</text>\n",
            y - 12,
            LABEL_WIDTH + width + 6,
            rate(rate_of(*subject)),
        );
    }
    svg
}
