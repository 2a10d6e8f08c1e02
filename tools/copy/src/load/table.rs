//! CSV input (RFC 4180): delimiter and header detection, and streaming.

use std::io::{self, Read};

use bytes::{Bytes, BytesMut};
use csv::{ByteRecord, Reader, ReaderBuilder};

use super::batch::{Content, Sink};
use super::binary::require_utf8;
use crate::lines::doubts::{COLUMN_NAMES, EMPTY_KEY, TITLE, TITLE_ROWS_MAX};
use crate::lines::{BadLine, LINE_LIMIT, Record};

/// Delimiters that are detected in CSV.
pub(super) const DELIMITERS: [u8; 3] = *b",;|";

/// Where the keys and values of a CSV file are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Layout {
    pub(super) delimiter: u8,
    pub(super) has_header: bool,
    key: usize,
    value: usize,
    ttl_ms: Option<usize>,
    columns: usize,
}

fn reader<R: Read>(input: R, delimiter: u8) -> Reader<R> {
    ReaderBuilder::new().has_headers(false).flexible(true).delimiter(delimiter).from_reader(input)
}

fn rows(sample: &[u8], delimiter: u8) -> Vec<ByteRecord> {
    reader(sample, delimiter).into_byte_records().map_while(Result::ok).filter(|row| width(row) > 0).collect()
}

/// The number of fields, without the empty ones that spreadsheets append.
fn width(row: &ByteRecord) -> usize {
    row.len() - row.iter().rev().take_while(|field| field.trim_ascii().is_empty()).count()
}

fn column(row: &ByteRecord, name: &str) -> Option<usize> {
    row.iter().position(|field| field.trim_ascii().eq_ignore_ascii_case(name.as_bytes()))
}

fn named_columns(row: &ByteRecord) -> Option<(usize, usize)> {
    column(row, "key").zip(column(row, "value"))
}

/// Whether the sample looks like CSV, meaning that at least three quarters of the rows have several fields.
pub(super) fn resembles(sample: &[u8]) -> bool {
    DELIMITERS.iter().any(|delimiter| {
        let rows = rows(sample, *delimiter);
        let split = rows.iter().filter(|row| row.len() > 1).count();
        split > 0 && 4 * split >= 3 * rows.len()
    })
}

/// Determines the CSV layout, detecting from the sample whatever the flags leave open.
///
/// # Errors
/// If the delimiter, the header or the columns are ambiguous.
pub(super) fn layout(sample: &[u8], delimiter: Option<u8>, header: Option<bool>) -> Result<Layout, String> {
    let is_detected = delimiter.is_none();
    let delimiter = delimiter.map_or_else(|| detect_delimiter(sample), Ok)?;
    let layout =
        Layout { delimiter, has_header: header == Some(true), key: 0, value: 1, ttl_ms: None, columns: 2 };
    let rows = rows(sample, delimiter);
    let Some((first, rest)) = rows.split_first() else { return Ok(layout) };
    if is_detected && first.get(1).is_some_and(|field| field.starts_with(b" ")) {
        return Err(format!(
            "the first CSV row has a space after the delimiter; remove the spaces, or use --delimiter '{}' to keep them",
            char::from(delimiter)
        ));
    }
    let ttl_ms = column(first, "ttl_ms");
    let has_only_known_columns = width(first) == 2 + usize::from(ttl_ms.is_some());
    let named = named_columns(first).filter(|_| header.unwrap_or(has_only_known_columns));
    if let Some((key, value)) = named {
        return Ok(Layout { has_header: true, key, value, ttl_ms, columns: width(first), ..layout });
    }
    let has_title = rest.iter().take(TITLE_ROWS_MAX).any(|row| named_columns(row).is_some())
        || width(first) == 1 && 2 * rest.iter().filter(|row| width(row) > 1).count() > rest.len();
    if first.as_slice().starts_with(b"sep=") || (header != Some(false) && has_title) {
        return Err(TITLE.to_owned());
    }
    if first.len() < 2 || width(first) > 2 {
        return Err(format!(
            "expected 2 CSV columns (key, value), but the first row has {}. Set --delimiter, use --header to select \
             the columns named `key` and `value`, or use --format tsv to load each line as a key",
            first.len()
        ));
    }
    let has_digit = |row: &ByteRecord| row.get(1).is_some_and(|value| value.iter().any(u8::is_ascii_digit));
    let heads_numbers =
        rest.len() > 1 && width(first) == 2 && !has_digit(first) && rest.iter().all(has_digit);
    if header.is_none() && (heads_numbers || COLUMN_NAMES.iter().any(|name| column(first, name).is_some())) {
        return Err("the first CSV row is ambiguous: use --header to skip it as column names, or --no-header to load it".to_owned());
    }
    Ok(layout)
}

/// The delimiter that splits the most rows without breaking their quoting.
fn detect_delimiter(sample: &[u8]) -> Result<u8, String> {
    let mut scores = DELIMITERS.map(|delimiter| {
        let mut score = 0;
        // Ignore a quoting error, and score the delimiter by the rows before the error.
        drop(each_row(sample, delimiter, |row, _, _| {
            score += usize::from(row.len() > 1);
            Ok(())
        }));
        (score, delimiter)
    });
    scores.sort_unstable();
    match scores {
        [.., (0, _)] => Ok(b','),
        [.., (second, a), (best, b)] if second == best => Err(format!(
            "the CSV delimiter is ambiguous: use --delimiter '{}' or --delimiter '{}'",
            char::from(a),
            char::from(b)
        )),
        [.., (_, delimiter)] => Ok(delimiter),
    }
}

/// Passes every row to `sink`.
pub(super) fn read(input: impl Read, layout: Layout, sink: &Sink) -> io::Result<()> {
    let mut expects_header = layout.has_header;
    each_row(input, layout.delimiter, |row, line, end| {
        require_utf8(row.as_slice(), line)?;
        if width(row) == 0 {
            sink.push(line, end, Content::Blank)
        } else if std::mem::take(&mut expects_header) {
            Ok(())
        } else {
            sink.push(line, end, record(row, layout).into())
        }
    })
}

fn record(row: &ByteRecord, layout: Layout) -> Result<Record, BadLine> {
    if row.len() <= layout.key.max(layout.value) || width(row) > layout.columns {
        return Err(BadLine::Other(format!(
            "expected {} CSV fields, found {}; quote fields that contain the delimiter",
            layout.columns,
            row.len()
        )));
    }
    if row[layout.key].is_empty() {
        return Err(BadLine::Other(format!("it {EMPTY_KEY}")));
    }
    let ttl_ms = layout.ttl_ms.and_then(|column| row.get(column)).map(<[u8]>::trim_ascii);
    Record::new(Bytes::copy_from_slice(&row[layout.key]), Bytes::copy_from_slice(&row[layout.value]))?
        .with_ttl(ttl_ms.filter(|text| !text.is_empty()).map(String::from_utf8_lossy).as_deref())
}

/// Passes every row to `take`, with the line on which it starts and the offset at which it ends.
fn each_row(
    input: impl Read,
    delimiter: u8,
    mut take: impl FnMut(&ByteRecord, u64, u64) -> io::Result<()>,
) -> io::Result<()> {
    let mut reader = reader(Recording { input, text: BytesMut::new() }, delimiter);
    let mut row = ByteRecord::new();
    let mut start = reader.position().clone();
    while reader.read_byte_record(&mut row)? {
        let end = reader.position().clone();
        let text = reader.get_mut().text.split_to((end.byte() - start.byte()) as usize);
        // The text begins with the line endings that the parser has skipped.
        let (skipped, text) = text.split_at(text.iter().take_while(|byte| b"\r\n".contains(byte)).count());
        let line = start.line() + skipped.iter().filter(|byte| **byte == b'\n').count() as u64;
        if text.contains(&b'"') && !is_spelling_of(text, &row) {
            return Err(io::Error::other(format!(
                "invalid CSV row at line {line}: a closing quote is missing, or text follows it; write a quote inside a \
                 field as \"\""
            )));
        }
        take(&row, line, end.byte())?;
        start = end;
    }
    Ok(())
}

/// Whether `text` has the row's fields, each either as it is or properly quoted. The csv crate accepts any quoting, so a
/// stray quote would vanish, or merge the following rows into one value.
fn is_spelling_of(text: &[u8], row: &ByteRecord) -> bool {
    let rest = row.iter().try_fold(text, |text, field| {
        let rest = if text.starts_with(b"\"") {
            let escaped = Vec::from_iter(field.split(|byte| *byte == b'"')).join(&b"\"\""[..]);
            text[1..].strip_prefix(&escaped[..])?.strip_prefix(b"\"")?
        } else {
            text.strip_prefix(field)?
        };
        Some(rest.get(1..).unwrap_or_default())
    });
    rest.is_some()
}

/// Keeps the input that no finished row accounts for.
struct Recording<R> {
    input: R,
    text: BytesMut,
}

impl<R: Read> Read for Recording<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.text.len() > LINE_LIMIT {
            return Err(io::Error::other(format!(
                "a CSV row exceeds {LINE_LIMIT} bytes; check for an unclosed quote"
            )));
        }
        let count = self.input.read(buffer)?;
        self.text.extend_from_slice(&buffer[..count]);
        Ok(count)
    }
}
