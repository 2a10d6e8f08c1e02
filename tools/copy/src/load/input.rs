//! Reads and parses the input in a separate thread, so that a slow pipe never stalls the connection.

use std::io::{self, Read};
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread;

use super::batch::{Batch, Content, Flushing, Sink};
use super::binary::require_utf8;
use super::detect::{Parser, Syntax};
use super::{json, table};
use crate::lines::doubts::RowChecker;
use crate::lines::{BadLine, Found, Lines, is_blank, looks_like_json, parse, parse_json, redis};

/// The maximum size of a batch in bytes; a single line may exceed it.
const BATCH_BYTES: usize = 256 * 1024;
/// The maximum number of batches to read ahead. At the maximum line length of 10 MiB, they take 40 MiB.
const BATCHES: usize = 4;

/// Starts the reader thread, which ends with the input or when the receiver is dropped.
pub(super) fn start(input: impl Read + Send + 'static, parser: Parser) -> Receiver<Batch> {
    spawn(input, parser, true)
}

/// The same without warnings, for a pass that only checks the input.
pub(super) fn start_check(input: impl Read + Send + 'static, parser: Parser) -> Receiver<Batch> {
    spawn(input, parser, false)
}

fn spawn(input: impl Read + Send + 'static, parser: Parser, warns: bool) -> Receiver<Batch> {
    let (sender, receiver) = sync_channel(BATCHES);
    thread::spawn(move || {
        let sink = Sink::new(sender, warns);
        let input = Flushing { input, sink: &sink };
        let result = match parser {
            Parser::Lines { syntax, header } => read_lines(input, syntax, header, &sink),
            Parser::Csv(layout) => table::read(input, layout, &sink),
            Parser::Json(schema) => json::read(input, schema, &sink),
        };
        sink.finish(result);
    });
    receiver
}

fn read_lines(input: impl Read, syntax: Syntax, header: Option<bool>, sink: &Sink) -> io::Result<()> {
    let mut lines = Lines::new(input, BATCH_BYTES);
    let mut line = Vec::new();
    let mut expects_header = header == Some(true);
    let mut is_crlf = false;
    let mut warned = Vec::new();
    let mut checker = RowChecker::default();
    for number in 1.. {
        let found = lines.next(&mut line)?;
        is_crlf |= number == 1 && line.ends_with(b"\r");
        line.pop_if(|last| is_crlf && *last == b'\r');
        if syntax != Syntax::Dump {
            require_utf8(&line, number)?;
        }
        if syntax == Syntax::Guessed {
            checker.check(number, &line, is_crlf).map_err(io::Error::other)?;
        }
        if syntax == Syntax::Guessed
            && let Some(warning) = warning(&line, number == 1 && header.is_none())
            && !warned.contains(&warning)
        {
            sink.warn(&format!("line {number} {warning}"));
            warned.push(warning);
        }
        let content = match found {
            Found::End => break,
            Found::TooLong(bytes) => Content::Bad(BadLine::TooLong(bytes)),
            Found::Line if syntax != Syntax::Dump && is_blank(&line) => Content::Blank,
            Found::Line if std::mem::take(&mut expects_header) && !looks_like_json(&line) => continue,
            Found::Line if syntax == Syntax::Json => parse_json(&line).into(),
            Found::Line => parse(&line).transpose().map_or(Content::Blank, Content::from),
        };
        sink.push(number, lines.read, content)?;
    }
    Ok(())
}

/// Returns a warning if a line is unusual, although a dump can have it.
fn warning(line: &[u8], is_first: bool) -> Option<&'static str> {
    if !line.contains(&b'\t') && redis::is_command(line) {
        Some("looks like a Redis command but is loaded as one key; `redis-cli` runs commands")
    } else if is_first
        && !line.contains(&b'\t')
        && !looks_like_json(line)
        && line.iter().any(|byte| b",;".contains(byte))
    {
        Some("has no tab and is loaded as one key; --format csv splits such lines")
    } else if line.starts_with(b" ") && is_blank(line) {
        Some("has only spaces and is skipped; --format dump loads such lines as keys")
    } else if !looks_like_json(line) && looks_like_json(line.trim_ascii_start()) {
        Some("looks like indented JSON but is loaded as TSV; --format jsonl parses such lines")
    } else {
        None
    }
}
