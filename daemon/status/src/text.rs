//! Counts and tables for a terminal.

use comfy_table::presets::NOTHING;
use comfy_table::{CellAlignment, Table};

/// Formats a number with a noun in the singular or plural.
pub fn count(number: u64, what: &str) -> String {
    match what.strip_suffix('y') {
        _ if number == 1 => format!("1 {what}"),
        Some(stem) if !stem.ends_with(['a', 'e', 'o', 'u']) => format!("{number} {stem}ies"),
        _ => format!("{number} {what}s"),
    }
}

/// Escapes the characters that could break or reorder a line.
pub(crate) fn printable(text: &str) -> String {
    let escape =
        |c: char| if matches!(c, '"' | '\'' | '\\') { c.to_string() } else { c.escape_debug().to_string() };
    text.chars().map(escape).collect()
}

/// A column of a table.
#[derive(Clone, Copy, Debug)]
pub struct Column {
    name: &'static str,
    alignment: CellAlignment,
}

impl Column {
    /// A left-aligned column, for text.
    pub const fn left(name: &'static str) -> Self {
        Self { name, alignment: CellAlignment::Left }
    }

    /// A right-aligned column, for numbers.
    pub const fn right(name: &'static str) -> Self {
        Self { name, alignment: CellAlignment::Right }
    }
}

/// Renders a table, without a trailing newline.
pub fn table(columns: &[Column], rows: impl Iterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(NOTHING).set_header(columns.iter().map(|column| column.name));
    for (cells, column) in table.column_iter_mut().zip(columns) {
        cells.set_cell_alignment(column.alignment);
    }
    for row in rows {
        table.add_row(row);
    }
    table.trim_fmt()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_use_the_singular_or_plural_noun() {
        assert_eq!((count(1, "key"), count(0, "key")), ("1 key".to_owned(), "0 keys".to_owned()));
        assert_eq!((count(1, "entry"), count(2, "entry")), ("1 entry".to_owned(), "2 entries".to_owned()));
    }
}
