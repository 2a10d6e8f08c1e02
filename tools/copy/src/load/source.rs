//! Opens the input: removes gzip and UTF-16 encoding, then samples the start to choose a parser.

use std::io::{self, BufReader, Cursor, Read};

use encoding_rs::{Encoding, UTF_8};
use encoding_rs_rw::DecodingReader;
use flate2::read::MultiGzDecoder;

use super::detect::{self, Parser, Sample, Syntax};
use super::json::Schema;
use super::{Format, Load, binary, consul, input};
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
    /// What the operator should know about the choice of the format.
    pub(super) warning: Option<&'static str>,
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
        reader = Box::new(Decoding("gzip data", MultiGzDecoder::new(Cursor::new(start).chain(reader))));
        start = magic(&mut reader).map_err(|error| error.to_string())?;
        is_decoded = true;
    }
    let utf16 =
        Encoding::for_bom(&start).filter(|(encoding, _)| *encoding != UTF_8 && start != binary::UTF_32LE);
    if let Some((encoding, _)) = utf16 {
        let encoded = BufReader::new(Cursor::new(std::mem::take(&mut start)).chain(reader));
        reader = Box::new(Decoding("UTF-16", DecodingReader::new(encoded, encoding.new_decoder())));
        is_decoded = true;
    }
    let mut chunk = vec![0; SAMPLE_BYTES_MAX];
    let mut reads = 0;
    let mut is_complete = start.is_empty() && utf16.is_none();
    let parser = loop {
        let is_final = is_complete || start.len() == SAMPLE_BYTES_MAX;
        let is_early = is_pipe && !is_decoded && (1..EARLY_DETECTIONS_MAX).contains(&reads);
        if is_final || (is_early && start.contains(&b'\n') && !start.trim_ascii().is_empty()) {
            let sample = Sample::new(start.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&start), is_complete);
            let parser = detect::parser(&sample, args);
            let is_clear = |parser: &Parser| {
                args.format != Format::Auto
                    || (matches!(parser, Parser::Lines { .. }) && !sample.may_mislead())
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
    if matches!(parser, Parser::Json(Schema::Records | Schema::Consul)) {
        consul::check_sample(&start)?;
    }
    let has_stray_text = matches!(parser, Parser::Lines { syntax: Syntax::Guessed, .. })
        && Sample::new(text, is_complete).has_stray_text(&args.file);
    let warning = has_stray_text.then_some(
        "warning: lines that are not JSON are loaded as keys, as in a dump; --format jsonl rejects them",
    );
    // The line reader strips the byte order mark itself.
    if start.starts_with(BYTE_ORDER_MARK) && !matches!(parser, Parser::Lines { .. }) {
        start.drain(..BYTE_ORDER_MARK.len());
    }
    // A pipe cannot be checked whole before the first write, but its complete lines so far can.
    if is_pipe && (is_complete || matches!(parser, Parser::Lines { .. })) {
        let end = start.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let lines = start[..if is_complete { start.len() } else { end }].to_vec();
        input::start_check(Cursor::new(lines), parser).into_iter().try_for_each(|batch| batch.map(drop))?;
    }
    // Do not read again after the end of input: a terminal reports it only once, and would block on the next read.
    let rest = if is_complete { Box::new(io::empty()) } else { reader };
    Ok(Source { reader: Box::new(Cursor::new(start).chain(rest)), parser, is_decoded, warning })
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

/// A decoder whose error messages name its format.
struct Decoding<R>(&'static str, R);

impl<R: Read> Read for Decoding<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Self(format, decoder) = self;
        decoder
            .read(buffer)
            .map_err(|error| io::Error::new(error.kind(), format!("truncated or corrupt {format}: {error}")))
    }
}
