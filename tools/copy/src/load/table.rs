//! CSV input (RFC 4180): delimiter and header detection, and streaming.

use std::io::{self, Read};

use bytes::Bytes;
use csv::{ByteRecord, Reader, ReaderBuilder};

use super::batch::{Content, EMPTY_KEY, Sink};
use crate::context::say;
use crate::lines::{BadLine, LINE_LIMIT, Record};

/// Delimiters that are detected in CSV.
pub(super) const DELIMITERS: [u8; 3] = *b",;|";
/// How many rows after the first are searched for a header, to detect files that start with a title.
const TITLE_ROWS_MAX: usize = 8;
/// Words that make a first row look like a header.
const COLUMN_NAMES: [&str; 8] = ["key", "keys", "id", "name", "value", "values", "val", "description"];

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
    b",;".iter().any(|delimiter| {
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
    let has_title = rest.iter().take(TITLE_ROWS_MAX).any(|row| named_columns(row).is_some());
    if first.as_slice().starts_with(b"sep=") || (header != Some(false) && has_title) {
        return Err("the CSV file has text above its header; remove those lines, or use --no-header if all rows are data".to_owned());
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
        let mut valid = Vec::new();
        // Ignore a quoting error, and score the delimiter by the rows before the error.
        drop(Strict::new(sample, delimiter).read_to_end(&mut valid));
        (rows(&valid, delimiter).iter().filter(|row| row.len() > 1).count(), delimiter)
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
    let mut reader = reader(Strict::new(input, layout.delimiter), layout.delimiter);
    let mut row = ByteRecord::new();
    let mut expects_header = layout.has_header;
    let mut has_warned = false;
    while reader.read_byte_record(&mut row)? {
        let content = if width(&row) == 0 {
            Content::Blank
        } else if std::mem::take(&mut expects_header) {
            continue;
        } else {
            record(&row, layout).into()
        };
        if !has_warned && matches!(&content, Content::Record(record) if record.key.is_empty()) {
            say(&format!("warning: line {} {EMPTY_KEY}", reader.get_ref().row_line));
            has_warned = true;
        }
        sink.push(reader.get_ref().row_line, reader.position().byte(), content)?;
    }
    Ok(())
}

fn record(row: &ByteRecord, layout: Layout) -> Result<Record, BadLine> {
    if row.len() <= layout.key.max(layout.value) || width(row) > layout.columns {
        return Err(BadLine::Other(format!(
            "expected {} CSV fields, found {}; quote fields that contain the delimiter",
            layout.columns,
            row.len()
        )));
    }
    if str::from_utf8(row.as_slice()).is_err() {
        return Err(BadLine::Other(
            "invalid UTF-8; save the CSV file as UTF-8, or convert it with `iconv`".to_owned(),
        ));
    }
    let ttl_ms = layout.ttl_ms.and_then(|column| row.get(column)).map(<[u8]>::trim_ascii);
    Record::new(Bytes::copy_from_slice(&row[layout.key]), Bytes::copy_from_slice(&row[layout.value]))?
        .with_ttl(ttl_ms.filter(|text| !text.is_empty()).map(String::from_utf8_lossy))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    FieldStart,
    Unquoted,
    Quoted,
    AfterQuote,
}

/// Rejects unbalanced quotes and oversized rows. The csv crate accepts both, so a stray quote would merge the following
/// rows into one value. Each read ends at the end of a row, which keeps `row_line` in step with the parser.
struct Strict<R> {
    bytes: io::Bytes<io::BufReader<R>>,
    delimiter: u8,
    state: State,
    line: u64,
    /// The line on which the latest row starts.
    row_line: u64,
    row_bytes: usize,
}

impl<R: Read> Strict<R> {
    fn new(input: R, delimiter: u8) -> Self {
        let bytes = io::BufReader::new(input).bytes();
        Self { bytes, delimiter, state: State::FieldStart, line: 1, row_line: 1, row_bytes: 0 }
    }

    fn error(&self, problem: &str) -> io::Error {
        io::Error::other(format!("invalid CSV row at line {}: {problem}", self.row_line))
    }
}

impl<R: Read> Read for Strict<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        for (count, slot) in buffer.iter_mut().enumerate() {
            let byte = match self.bytes.next().transpose()? {
                None if self.state == State::Quoted => return Err(self.error("the input ends inside quotes")),
                None => return Ok(count),
                Some(byte) => byte,
            };
            *slot = byte;
            if self.row_bytes == 0 {
                self.row_line = self.line;
            }
            self.line += u64::from(byte == b'\n');
            self.row_bytes += 1;
            if self.row_bytes > LINE_LIMIT {
                return Err(
                    self.error(&format!("it exceeds {LINE_LIMIT} bytes; check for an unclosed quote"))
                );
            }
            self.state = match (self.state, byte) {
                (State::Quoted, b'"') => State::AfterQuote,
                (State::Quoted, _) | (State::FieldStart | State::AfterQuote, b'"') => State::Quoted,
                (_, b'\r' | b'\n') => {
                    self.state = State::FieldStart;
                    self.row_bytes = 0;
                    return Ok(count + 1);
                }
                _ if byte == self.delimiter => State::FieldStart,
                (State::AfterQuote, _) => {
                    return Err(
                        self.error("text follows a closing quote; write a quote inside a field as \"\"")
                    );
                }
                _ => State::Unquoted,
            };
        }
        Ok(buffer.len())
    }
}
