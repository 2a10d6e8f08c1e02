//! Signs that tab-separated lines come from a spreadsheet, and would not be loaded as meant.
//!
//! TSV has no header and no quoting, so nearly any text is valid. Unless the operator names the format, `load` therefore
//! refuses lines with these signs. A dump avoids them, by writing such records as JSON.

use super::{is_blank, looks_like_json, redis};

/// Words that make a row look like a header.
pub(crate) const COLUMN_NAMES: [&str; 8] =
    ["key", "keys", "id", "name", "value", "values", "val", "description"];
/// The problem of a row whose key column is empty.
pub(crate) const EMPTY_KEY: &str =
    "has an empty key; such rows overwrite each other, so check the key column";
/// How many rows after the first are searched for a header, to detect files that start with a title.
pub(crate) const TITLE_ROWS_MAX: usize = 8;

/// The problem of a table that does not begin with its header or its first row.
pub(crate) const TITLE: &str = "it seems to have a title above its header or rows; remove those lines, or use --no-header if all lines are records";

const AS_TABLE: &str =
    "Use --delimiter tab to read it as a spreadsheet's table, or --format tsv to load the lines as they are";

fn cells(line: &[u8]) -> impl Iterator<Item = &[u8]> + Clone {
    line.split(|byte| *byte == b'\t').map(<[u8]>::trim_ascii)
}

fn has_value(line: &[u8]) -> bool {
    cells(line).skip(1).any(|cell| !cell.is_empty())
}

/// Whether the line begins with two of the usual names of columns.
fn is_header(line: &[u8]) -> bool {
    let is_name = |cell: &&[u8]| COLUMN_NAMES.iter().any(|name| cell.eq_ignore_ascii_case(name.as_bytes()));
    cells(line).take(2).filter(is_name).count() == 2
}

/// Whether the line has no value, and is a phrase, a fence of Markdown, or a word with the empty cell that a spreadsheet appends.
fn is_title(line: &[u8]) -> bool {
    let text = line.trim_ascii();
    let is_phrase = text.contains(&b' ')
        && text.first().is_some_and(|first| *first == b'#' || !first.is_ascii_punctuation());
    let is_padded = line.ends_with(b"\t") && text.iter().all(u8::is_ascii_alphanumeric);
    !has_value(line) && (is_phrase || is_padded || text.starts_with(b"```")) && !redis::is_command(text)
}

/// Whether further lines could show that this first one is no record.
pub(crate) fn may_head_table(line: &[u8]) -> bool {
    is_header(line) || is_title(line)
}

/// Checks the first lines for a title and a header. `header` is the operator's flag.
///
/// # Errors
/// The cause and the remedy.
pub(crate) fn check_start(text: &[u8], header: Option<bool>) -> Result<(), String> {
    let mut lines = text.split(|byte| *byte == b'\n').skip_while(|line| is_blank(line)).peekable();
    let Some(first) = lines.next().filter(|first| !looks_like_json(first)) else { return Ok(()) };
    // No dump has a carriage return or a blank line.
    let is_edited = first.ends_with(b"\r") || lines.peek().is_some_and(|line| is_blank(line));
    let rest = Vec::from_iter(lines.filter(|line| !is_blank(line)));
    let has_rows = 2 * rest.iter().filter(|line| has_value(line)).count() > rest.len();
    let mut after_notes = rest.iter().take(TITLE_ROWS_MAX).filter(|line| has_value(line));
    let is_above_header = !has_value(first) && after_notes.next().is_some_and(|line| is_header(line));
    let is_above_rows = has_rows && (is_title(first) || is_edited && !has_value(first));
    let is_value_first = cells(first).take(2).map(<[u8]>::to_ascii_lowercase).eq([&b"value"[..], b"key"]);
    Err(match header {
        // `--header` would skip the title, and leave a header below it to be loaded.
        None | Some(true) if is_above_header || is_above_rows => TITLE.to_owned(),
        None | Some(true) if is_value_first => {
            format!("its header names the value before the key. {AS_TABLE}")
        }
        None if is_header(first) && !rest.is_empty() => {
            "its first line may be a header: use --header to skip it, or --no-header to load it as a record"
                .to_owned()
        }
        _ => return Ok(()),
    })
}

/// Where a quoted cell ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Closing {
    /// Not in this line.
    Later,
    /// At this offset, before a tab or the end of the line.
    At(usize),
    /// A single quote is followed by text, which no spreadsheet writes.
    Never,
}

/// Finds the closing quote in the text that follows an opening one.
fn closing(text: &[u8]) -> Closing {
    let mut at = 0;
    loop {
        match text[at..] {
            [] => return Closing::Later,
            [b'"', b'"', ..] => at += 2,
            [b'"'] | [b'"', b'\t', ..] => return Closing::At(at),
            [b'"', ..] => return Closing::Never,
            _ => at += 1,
        }
    }
}

/// Looks for the quoting of spreadsheets, for further columns and for empty keys.
#[derive(Debug, Default)]
pub(crate) struct RowChecker {
    /// The line in which a cell began with a quote that is still open.
    opened_in: Option<u64>,
}

impl RowChecker {
    /// Checks the next line, which has no line ending.
    ///
    /// # Errors
    /// The line, the cause and the remedy.
    pub(crate) fn check(&mut self, number: u64, line: &[u8], is_crlf: bool) -> Result<(), String> {
        // A row ends with CR LF, but a line break in a cell does not, so the first line may not have shown that.
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        if let Some(opened_in) = self.opened_in {
            match closing(line) {
                Closing::Later => {}
                Closing::At(_) => {
                    return Err(format!("line {opened_in} has a quoted cell with a line break. {AS_TABLE}"));
                }
                Closing::Never => self.opened_in = None,
            }
        }
        if line.starts_with(b"\t") && !is_blank(line) && !looks_like_json(line.trim_ascii_start()) {
            return Err(format!("line {number} {EMPTY_KEY}, or use --format tsv"));
        }
        let value = line.splitn(2, |byte| *byte == b'\t').nth(1).unwrap_or_default();
        for (cell, is_key) in [(line, true), (value, false)] {
            let Some(text) = cell.strip_prefix(b"\"") else { continue };
            // A value in plain quotes is more likely a JSON string, unless Windows or a quoted key suggests otherwise.
            let is_needed = |end: usize| text[..end].iter().any(|byte| b"\"\t".contains(byte));
            match closing(text) {
                Closing::Later => self.opened_in = self.opened_in.or(Some(number)),
                Closing::At(end) if is_needed(end) || is_crlf || is_key && number == 1 => {
                    return Err(format!("line {number} has a quoted cell. {AS_TABLE}"));
                }
                Closing::At(_) | Closing::Never => {}
            }
        }
        if value.contains(&b'\t') && !is_blank(line) && !looks_like_json(line.trim_ascii_start()) {
            return Err(format!("line {number} has more than two columns. {AS_TABLE}"));
        }
        Ok(())
    }
}

/// Whether a dump that has this plain line could be refused.
pub(super) fn is_doubtful(line: &[u8], is_first: bool) -> bool {
    let mut checker = RowChecker::default();
    checker.check(if is_first { 1 } else { 2 }, line, false).is_err()
        || checker.opened_in.is_some()
        || is_header(line)
        // A bare path could begin the output of `etcdctl get`.
        || is_first && (is_title(line) || line.contains(&b'/') && !has_value(line))
}
