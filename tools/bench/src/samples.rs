//! A Markdown table whose cells summarize repeated measurements.

use std::collections::BTreeMap;
use std::fmt::{self, Display};

/// How a cell is summarized and printed. A cell shows the median of its samples unless stated otherwise.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Unit {
    /// Operations per second.
    Rate,
    /// The range of the samples follows their median.
    Ratio,
    Micros,
    Seconds,
    Megabytes,
    /// A fraction, which is printed as a percentage.
    Share,
    Number,
    /// A number without decimals.
    Whole,
    /// The samples are summed, because a median would hide a failure in a single run.
    Total,
}

impl Unit {
    pub(crate) fn format(self, value: f64) -> String {
        match self {
            Self::Rate => format!("{:.1}k/s", value / 1e3),
            Self::Ratio => format!("{value:.2}"),
            Self::Micros if value >= 1e4 => format!("{:.0} ms", value / 1e3),
            Self::Micros => format!("{value:.0} us"),
            Self::Seconds if value >= 10.0 => format!("{value:.0} s"),
            Self::Seconds => format!("{value:.2} s"),
            Self::Megabytes => format!("{value:.0} MB"),
            Self::Share => format!("{:.0} %", value * 100.0),
            Self::Whole => format!("{value:.0}"),
            Self::Number | Self::Total => ((value * 10.0).round() / 10.0).to_string(),
        }
    }

    fn summarize(self, sorted: &[f64]) -> String {
        match (self, sorted) {
            (Self::Total, _) => self.format(sorted.iter().sum()),
            (Self::Ratio, [low, .., high]) => format!("{:.2} ({low:.2} to {high:.2})", median(sorted)),
            _ => self.format(median(sorted)),
        }
    }
}

fn median(sorted: &[f64]) -> f64 {
    sorted[(sorted.len() - 1) / 2].midpoint(sorted[sorted.len() / 2])
}

/// Where [`Samples::compare`] shows a system's ratio to the baseline.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Ratios {
    /// Instead of the system's value.
    #[default]
    Instead,
    /// In a further column for each system but the baseline.
    Beside,
    /// In a further row.
    Below,
}

/// Rows and columns appear in the order of their first samples. A table without samples prints nothing.
#[derive(Debug, Default)]
pub(crate) struct Samples {
    pub(crate) title: String,
    rows: Vec<String>,
    columns: Vec<String>,
    /// The unit and the sorted samples of each cell, by row and column.
    cells: BTreeMap<(String, String), (Unit, Vec<f64>)>,
    ratios: Ratios,
    /// For each row, the first system that was compared, and its latest value.
    baselines: BTreeMap<String, (String, f64)>,
}

impl Samples {
    pub(crate) fn new(title: impl Display) -> Self {
        Self::comparing(title, Ratios::Instead)
    }

    pub(crate) fn comparing(title: impl Display, ratios: Ratios) -> Self {
        Self { title: title.to_string(), ratios, ..Self::default() }
    }

    /// Adds a system's value and its ratio to the baseline's in the same run. The baseline is first in every run.
    pub(crate) fn compare(&mut self, row: impl Display, system: impl Display, unit: Unit, value: f64) {
        let system = system.to_string();
        let (first, baseline) = self.baselines.entry(row.to_string()).or_insert((system.clone(), value));
        let is_baseline = *first == system;
        if is_baseline {
            *baseline = value;
        }
        let ratio = value / *baseline;
        if is_baseline || self.ratios != Ratios::Instead {
            self.add(&row, &system, unit, value);
        }
        match self.ratios {
            Ratios::Below => self.add(format!("{row}, ratio"), system, Unit::Ratio, ratio),
            _ if is_baseline => {}
            Ratios::Beside => self.add(row, format!("{system}: ratio"), Unit::Ratio, ratio),
            Ratios::Instead => self.add(row, system, Unit::Ratio, ratio),
        }
    }

    pub(crate) fn add(&mut self, row: impl Display, column: impl Display, unit: Unit, value: f64) {
        let row = row.to_string();
        let column = column.to_string();
        for (names, name) in [(&mut self.rows, &row), (&mut self.columns, &column)] {
            if !names.contains(name) {
                names.push(name.clone());
            }
        }
        let (_, samples) = self.cells.entry((row, column)).or_insert((unit, Vec::new()));
        samples.push(value);
        samples.sort_by(f64::total_cmp);
    }

    /// Adds a sample and prints it to standard error, so that it survives a run that does not reach its end.
    pub(crate) fn add_and_print(&mut self, row: impl Display, column: impl Display, unit: Unit, value: f64) {
        eprintln!("{column}: {row}: {}", unit.format(value));
        self.add(row, column, unit, value);
    }

    /// The name and the median of every column that has samples in `row`.
    pub(crate) fn medians(&self, row: &str) -> Vec<(String, f64)> {
        self.columns
            .iter()
            .filter_map(|column| Some((column.clone(), median(&self.cell(row, column)?.1))))
            .collect()
    }

    /// Keeps the `count` rows with the highest medians, highest first.
    pub(crate) fn keep_highest(&mut self, count: usize) {
        let highest = |row: &str| self.medians(row).into_iter().map(|(_, it)| it).fold(f64::MIN, f64::max);
        let mut rows = self.rows.clone();
        rows.sort_by(|a, b| highest(b).total_cmp(&highest(a)));
        rows.truncate(count);
        self.rows = rows;
    }

    fn cell(&self, row: &str, column: &str) -> Option<&(Unit, Vec<f64>)> {
        self.cells.get(&(row.to_owned(), column.to_owned()))
    }
}

impl Display for Samples {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.rows.is_empty() {
            return Ok(());
        }
        writeln!(f, "\n| {} | {} |", self.title, self.columns.join(" | "))?;
        writeln!(f, "|---|{}", "---|".repeat(self.columns.len()))?;
        for row in &self.rows {
            write!(f, "| {row} |")?;
            for column in &self.columns {
                let text = self.cell(row, column).map(|(unit, samples)| unit.summarize(samples));
                write!(f, " {} |", text.unwrap_or_default())?;
            }
            writeln!(f)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_show_their_median_and_range_and_failures_are_summed() {
        let mut table = Samples::new("Result");
        for (ratio, failed) in [(3.0, 0.0), (1.0, 2.0), (1.5, 0.0)] {
            table.add("PUT", "b", Unit::Ratio, ratio);
            table.add("Failed", "a", Unit::Total, failed);
        }
        let expected =
            "\n| Result | b | a |\n|---|---|---|\n| PUT | 1.50 (1.00 to 3.00) |  |\n| Failed |  | 2 |\n";
        assert_eq!(table.to_string(), expected);
    }

    #[test]
    fn rows_are_ranked_by_their_highest_cell() {
        let mut table = Samples::new("Result");
        for (row, column, value) in [("A", "a", 2.0), ("B", "a", 3.0), ("C", "a", 1.0), ("C", "b", 4.0)] {
            table.add(row, column, Unit::Whole, value);
        }
        table.keep_highest(2);
        assert!(table.to_string().ends_with("---|\n| C | 1 | 4 |\n| B | 3 |  |\n"));
    }

    #[test]
    fn each_ratio_refers_to_the_baseline_of_its_own_run() {
        let mut table = Samples::comparing("Rate", Ratios::Beside);
        for (baseline, value) in [(10.0, 20.0), (100.0, 50.0), (40.0, 30.0)] {
            table.compare("SET", "a", Unit::Whole, baseline);
            table.compare("SET", "b", Unit::Whole, value);
        }
        assert!(
            table
                .to_string()
                .ends_with("b: ratio |\n|---|---|---|---|\n| SET | 40 | 30 | 0.75 (0.50 to 2.00) |\n")
        );
    }
}
