//! Opens the input: removes gzip and UTF-16 encoding, then samples the start to choose a parser.

use std::io::{self, Cursor, Read};

use flate2::read::MultiGzDecoder;
use haystack_input::text::{ByteOrder, Utf16Reader};

use super::detect::{self, Parser, Sample, Syntax};
use super::json::Schema;
use super::{Format, Load, consul};
use crate::context::say;
use crate::lines::BYTE_ORDER_MARK;

/// Largest sample, in bytes: enough to see the tab after the longest key.
const SAMPLE_BYTES_MAX: usize = 256 * 1024;
/// On a pipe, format detection is tried after each read, up to this many reads. After that, it waits for a full sample.
const EARLY_DETECTIONS_MAX: usize = 256;
const GZIP_MAGIC: &[u8] = b"\x1f\x8b";
/// The number of leading bytes needed to recognize gzip or a byte order mark.
const MAGIC_BYTES: u64 = 4;

type Reader = Box<dyn Read + Send>;

/// An input whose format is known.
pub(super) struct Source {
    /// The decoded input, from its start.
    pub(super) reader: Reader,
    pub(super) parser: Parser,
    /// Whether the bytes of `reader` differ from those of the file.
    pub(super) is_decoded: bool,
}

/// Determines the format of `reader`. A pipe is sampled only until its lines are unambiguous, so that records from a
/// slow producer are written as they arrive.
///
/// # Errors
/// If the input is unreadable, unsupported or ambiguous.
pub(super) fn open(mut reader: Reader, is_pipe: bool, args: &Load) -> Result<Source, String> {
    let mut is_decoded = false;
    let mut start = magic(&mut reader).map_err(|error| error.to_string())?;
    if start.starts_with(GZIP_MAGIC) {
        reader = Box::new(Gzip(MultiGzDecoder::new(Cursor::new(start).chain(reader))));
        start = magic(&mut reader).map_err(|error| error.to_string())?;
        is_decoded = true;
    }
    let order = ByteOrder::of_utf16(&start);
    if let Some(order) = order {
        reader = Box::new(Utf16Reader::new(Cursor::new(std::mem::take(&mut start)).chain(reader), order));
        is_decoded = true;
    }
    let mut chunk = vec![0; SAMPLE_BYTES_MAX];
    let mut reads = 0;
    let mut is_complete = start.is_empty() && order.is_none();
    let parser = loop {
        let is_final = is_complete || start.len() == SAMPLE_BYTES_MAX;
        let is_early = is_pipe && !is_decoded && (1..EARLY_DETECTIONS_MAX).contains(&reads);
        if is_final || (is_early && start.contains(&b'\n') && !start.trim_ascii().is_empty()) {
            let sample = Sample::new(start.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&start), is_complete);
            let parser = detect::parser(&sample, args);
            let is_clear = |parser: &Parser| {
                args.format != Format::Auto
                    || (matches!(parser, Parser::Lines { .. }) && !sample.may_begin_commands())
            };
            if is_final || parser.as_ref().is_ok_and(is_clear) {
                break parser?;
            }
        }
        let count = match reader.read(&mut chunk[..SAMPLE_BYTES_MAX - start.len()]) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            result => result.map_err(|error| error.to_string())?,
        };
        start.extend_from_slice(&chunk[..count]);
        is_complete = count == 0;
        reads += 1;
    };
    let text = start.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&start);
    match parser {
        Parser::Json(Schema::Records | Schema::Consul) => consul::check_sample(&start)?,
        Parser::Lines { .. }
            if args.format == Format::Auto && Sample::new(&start, is_complete).resembles_etcd_listing() =>
        {
            say(
                "warning: the input looks like the default output of `etcdctl get`, but its values are loaded as keys \
                 too; export it with `-w json`",
            );
        }
        Parser::Lines { syntax: Syntax::Tsv, .. }
            if args.format == Format::Auto && Sample::new(text, is_complete).has_stray_text(&args.file) =>
        {
            say(
                "warning: lines that are not JSON are loaded as keys, as in a dump; --format jsonl rejects them",
            );
        }
        _ => {}
    }
    // The line reader strips the byte order mark itself.
    if start.starts_with(BYTE_ORDER_MARK) && !matches!(parser, Parser::Lines { .. }) {
        start.drain(..BYTE_ORDER_MARK.len());
    }
    // Do not read again after the end of input: a terminal reports it only once, and would block on the next read.
    let rest = if is_complete { Box::new(io::empty()) } else { reader };
    Ok(Source { reader: Box::new(Cursor::new(start).chain(rest)), parser, is_decoded })
}

/// Reads the first byte, and reads further only if that byte could start a gzip header or a UTF-16 byte order mark.
/// Always reading more would block on a pipe whose first line is short.
fn magic(reader: &mut Reader) -> io::Result<Vec<u8>> {
    let mut start = Vec::new();
    reader.take(1).read_to_end(&mut start)?;
    if matches!(start[..], [0x1f | 0xfe | 0xff]) {
        reader.take(MAGIC_BYTES - 1).read_to_end(&mut start)?;
    }
    Ok(start)
}

/// A gzip decoder whose error messages mention gzip.
struct Gzip<R>(MultiGzDecoder<R>);

impl<R: Read> Read for Gzip<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0
            .read(buffer)
            .map_err(|error| io::Error::new(error.kind(), format!("truncated or corrupt gzip data: {error}")))
    }
}
