//! Format detection.
//!
//! A dump may have lines with a key and no value, so almost any text is a valid dump. If the content could only come
//! from a dump, the file extension is ignored. Input that plausibly matches two formats is rejected.

use std::path::Path;
use std::str::FromStr;

use serde::de::IgnoredAny;

use super::json::Schema;
use super::{Load, binary, table};
use crate::lines::redis::{self, Verdict};
use crate::lines::{self, doubts, looks_like_json};

/// A value of `--format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "docs/reference/load-dump.md describes the formats")]
pub enum Format {
    Auto,
    Tsv,
    Dump,
    Csv,
    JsonLines,
    Json,
    Consul,
    ConsulNamespaces,
    Etcd,
}

impl FromStr for Format {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        match &*text.to_ascii_lowercase() {
            "auto" => Ok(Self::Auto),
            "tsv" => Ok(Self::Tsv),
            "dump" => Ok(Self::Dump),
            "csv" => Ok(Self::Csv),
            "jsonl" | "ndjson" => Ok(Self::JsonLines),
            "json" => Ok(Self::Json),
            "consul" => Ok(Self::Consul),
            "consul-namespaces" => Ok(Self::ConsulNamespaces),
            "etcd" => Ok(Self::Etcd),
            _ => Err(format!(
                "unknown format `{text}`: use auto, tsv, dump, csv, jsonl, json, consul, consul-namespaces or etcd"
            )),
        }
    }
}

/// How the input is parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Parser {
    /// One record per line. `header` is `None` if the operator gave no header flag.
    Lines {
        syntax: Syntax,
        header: Option<bool>,
    },
    Csv(table::Layout),
    Json(Schema),
}

/// The syntax of a line-oriented format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Syntax {
    /// Like `Dump`, except that a line of only spaces is skipped instead of loaded as a key.
    Tsv,
    /// Like `Tsv`, but the operator has not named the format, so the input ends at a line that raises [`doubts`].
    Guessed,
    /// Exactly what [`lines::parse`] accepts.
    Dump,
    /// Every line is a JSON object, possibly indented.
    Json,
}

impl Syntax {
    /// The corresponding value of `--format`.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Tsv | Self::Guessed => "tsv",
            Self::Dump => "dump",
            Self::Json => "jsonl",
        }
    }
}

/// The start of the input.
pub(super) struct Sample<'a> {
    bytes: &'a [u8],
    /// `bytes` without a cut-off last line, unless that is the only line.
    text: &'a [u8],
    /// The lines of `text` that are not blank.
    lines: Vec<&'a [u8]>,
    /// Whether the sample is the entire input.
    is_complete: bool,
}

impl<'a> Sample<'a> {
    pub(super) fn new(bytes: &'a [u8], is_complete: bool) -> Self {
        let end = bytes.iter().rposition(|byte| *byte == b'\n').filter(|_| !is_complete);
        let text = end.map_or(bytes, |end| &bytes[..=end]);
        let lines = text.split(|byte| *byte == b'\n').filter(|line| !lines::is_blank(line)).collect();
        Self { bytes, text, lines, is_complete }
    }

    fn count(&self, matches: impl Fn(&[u8]) -> bool) -> usize {
        self.lines.iter().filter(|line| matches(line)).count()
    }

    fn all(&self, matches: impl Fn(&[u8]) -> bool) -> bool {
        self.count(matches) == self.lines.len()
    }

    /// Whether `dump` could have written every line.
    fn may_be_dump(&self) -> bool {
        self.all(|line| !line.starts_with(b"\t") && (!looks_like_json(line) || lines::parse(line).is_ok()))
    }

    /// Whether the sample ends in the middle of a JSON value. Returns `None` if the sample is not a sequence of JSON
    /// values.
    fn json_is_unfinished(&self) -> Option<bool> {
        let mut values = serde_json::Deserializer::from_slice(self.bytes).into_iter::<IgnoredAny>();
        values.find_map(Result::err).map_or(Some(false), |error| error.is_eof().then_some(true))
    }

    /// Whether the sample starts with `tokens`, ignoring whitespace.
    fn opens_with(&self, tokens: &str) -> bool {
        self.bytes.iter().filter(|byte| !byte.is_ascii_whitespace()).take(tokens.len()).eq(tokens.as_bytes())
    }

    /// Whether the sample looks like the default output of `etcdctl get`: lines with sorted, path-like keys that
    /// alternate with lines of values.
    pub(super) fn resembles_etcd_listing(&self) -> bool {
        let lines: Vec<_> = self.text.split_inclusive(|byte| *byte == b'\n').collect();
        let (pairs, _) = lines.as_chunks();
        pairs.len() > 1
            && !pairs.iter().all(|[_, value]| is_pair(value))
            && pairs.is_sorted_by_key(|[key, _]| key)
            && pairs.iter().all(|[key, _]| key.contains(&b'/') && !is_pair(key) && !looks_like_json(key))
            && pairs.iter().filter(|[_, value]| value.contains(&b'/')).count() * 2 <= pairs.len()
    }

    /// Whether a file that is named as JSON has records, and other lines that a dump would hold as keys without values.
    pub(super) fn has_stray_text(&self, file: &Path) -> bool {
        is_json_extension(&extension(file))
            && (1..self.lines.len()).contains(&self.count(looks_like_json))
            && self.count(is_pair) == 0
    }

    /// Whether further lines could well show that the input holds Redis commands, or a spreadsheet's table.
    pub(super) fn may_mislead(&self) -> bool {
        redis::verdict(&self.lines) == Verdict::Undecided
            || matches!(self.lines[..], [only] if doubts::may_head_table(only.strip_suffix(b"\r").unwrap_or(only)))
    }

    fn is_etcd(&self) -> bool {
        [r#"{"header":{"#, r#"{"kvs":["#, r#"{"count":"#].iter().any(|start| self.opens_with(start))
    }
}

/// Chooses the parser from the flags, the sample and the file name.
///
/// # Errors
/// If the format is unsupported or ambiguous. The message names the likely format, and the flag or conversion needed to
/// load it.
pub(super) fn parser(sample: &Sample<'_>, args: &Load) -> Result<Parser, String> {
    if sample.bytes.starts_with(crate::archive::MAGIC) {
        return Err("it is a backup; use `haystackctl restore`".to_owned());
    }
    if args.format != Format::Dump {
        binary::reject(sample.bytes)?;
    }
    let format = match args.format {
        Format::Auto if args.delimiter.is_some() => Format::Csv,
        Format::Auto => match detect(sample, &extension(&args.file)) {
            // Commands with commas or JSON in their values also resemble other formats, whose remedies would mislead.
            detected @ (Ok(Format::Tsv) | Err(_)) => reject_commands(sample).and(detected)?,
            Ok(format) => format,
        },
        format => format,
    };
    let header = args.header;
    Ok(match format {
        Format::Csv => Parser::Csv(table::layout(sample.text, args.delimiter, header)?),
        _ if args.delimiter.is_some() => return Err("--delimiter applies only to --format csv".to_owned()),
        Format::Tsv | Format::JsonLines
            if sample.lines.len() == 1 && sample.lines[0].trim_ascii().contains(&b'\r') =>
        {
            return Err("its lines end with CR only; convert it with `tr '\\r' '\\n'`".to_owned());
        }
        Format::Tsv if args.format == Format::Tsv || extension(&args.file) == "dump" => {
            Parser::Lines { syntax: Syntax::Tsv, header }
        }
        Format::Auto | Format::Tsv if sample.resembles_etcd_listing() => {
            return Err("it looks like the default output of `etcdctl get`; export it with `-w json`, or use --format tsv \
                        to load each line as a key".to_owned());
        }
        Format::Auto | Format::Tsv => {
            doubts::check_start(sample.text, header)?;
            Parser::Lines { syntax: Syntax::Guessed, header }
        }
        _ if header == Some(true) => return Err("--header applies only to --format csv and tsv".to_owned()),
        Format::Dump => Parser::Lines { syntax: Syntax::Dump, header },
        Format::JsonLines => Parser::Lines { syntax: Syntax::Json, header },
        Format::Json if !sample.is_etcd() => Parser::Json(Schema::Records),
        Format::Json | Format::Etcd => Parser::Json(Schema::Etcd),
        Format::Consul => Parser::Json(Schema::Consul),
        Format::ConsulNamespaces => Parser::Json(Schema::ConsulNamespaces),
    })
}

/// Rejects Redis commands, which would otherwise become keys without values.
fn reject_commands(sample: &Sample<'_>) -> Result<(), String> {
    const RUN: &str = "against the cluster's Redis port with `redis-cli -h HOST -p PORT < FILE`";
    let is_manifest_line = |line: &[u8]| {
        let words = Vec::from_iter(line.trim_ascii().split(|byte| *byte == b' '));
        matches!(words[..], [b"file", _, b"seq", _, b"type", b"b" | b"h" | b"i", ..])
    };
    let problem = match redis::verdict(&sample.lines) {
        Verdict::Commands => format!("it holds Redis commands. Run them {RUN}"),
        Verdict::Transcript => {
            format!(
                "it is a transcript or script of Redis commands. Keep only the commands, and run them {RUN}"
            )
        }
        _ if !sample.lines.is_empty() && sample.all(is_manifest_line) => {
            format!("it is the manifest of a Redis append-only directory; {}", binary::IMPORT)
        }
        Verdict::Data | Verdict::Undecided => return Ok(()),
    };
    Err(format!("{problem}. If the lines are keys, use --format tsv"))
}

/// The lower-case extension, ignoring a final `.gz`.
fn extension(file: &Path) -> String {
    let name = file.to_string_lossy().to_ascii_lowercase();
    Path::new(name.trim_end_matches(".gz")).extension().unwrap_or_default().to_string_lossy().into_owned()
}

fn is_json_extension(extension: &str) -> bool {
    matches!(extension, "json" | "jsonl" | "ndjson")
}

fn detect(sample: &Sample<'_>, extension: &str) -> Result<Format, String> {
    // A first line of only spaces may be a key instead of a blank line: earlier releases dumped such a key as is, and
    // it sorts first.
    let spaces = sample.text.iter().take_while(|byte| **byte == b' ').count();
    if spaces > 0
        && sample.text.get(spaces) == Some(&b'\n')
        && extension != "csv"
        && !sample.opens_with("[{")
        && sample.may_be_dump()
    {
        return Err("line 1 is ambiguous: it has only spaces. Use --format dump to load it as a key, or another format, \
             such as --format tsv, to skip it".to_owned());
    }
    let Some(first) = sample.lines.first() else { return Ok(Format::Tsv) };
    if first.starts_with(b"\"ClusterID\" : ") && !is_pair(first) {
        return Err("it is the output of `etcdctl get -w fields`; export it with `-w json`".to_owned());
    }
    // A dump has at most one tab in a line.
    let mut columns = first.split(|byte| *byte == b'\t').map(<[u8]>::trim_ascii);
    if columns.clone().count() > 2 && columns.any(|name| name.eq_ignore_ascii_case(b"ttl_ms")) {
        return Err("line 1 names a `ttl_ms` column, which TSV does not have. Use --delimiter tab to read it as the time \
                    to live, or --format tsv to load it as part of the values".to_owned());
    }
    // Also look for a tab in the truncated last line, since a single value may be longer than the sample.
    let is_cut_in_pair = is_pair(&sample.bytes[sample.text.len()..]);
    let pairs = sample.count(is_pair) + usize::from(is_cut_in_pair);
    let is_tsv = is_pair(first) || (pairs > 0 && sample.may_be_dump());
    if !is_tsv && let Some(format) = detect_json(sample, extension) {
        return format;
    }
    let has_records = sample.count(looks_like_json) > 0 && sample.may_be_dump();
    // Ignore tabs between quotes when looking for TSV, because a quoted CSV field may contain tabs.
    let is_quoted = |line: &[u8]| key(line).contains(&b'"') && line[key(line).len()..].contains(&b'"');
    let has_tsv = is_cut_in_pair || sample.count(|line| is_pair(line) && !is_quoted(line)) > 0;
    let is_delimited = |line: &[u8]| key(line).iter().any(|byte| table::DELIMITERS.contains(byte));
    match extension {
        _ if has_records => Ok(Format::Tsv),
        "csv" if has_tsv && sample.count(is_delimited) > 0 && table::resembles(sample.text) => {
            Err(ambiguous("CSV", "csv"))
        }
        "csv" if !has_tsv && sample.count(is_delimited) > 0 => Ok(Format::Csv),
        "csv" if sample.all(|line| line.starts_with(b"\"")) => Ok(Format::Csv),
        "csv" if first.trim_ascii().eq_ignore_ascii_case(b"key\tvalue") => {
            Err("the format is ambiguous: use --delimiter tab for tab-separated CSV, or --format tsv"
                .to_owned())
        }
        "dump" => Ok(Format::Tsv),
        _ if has_tsv || pairs == sample.lines.len() => Ok(Format::Tsv),
        "yaml" | "yml" | "xml" | "html" | "toml" | "ini" | "env" | "properties" | "sql" => Err(format!(
            ".{extension} files are not supported. Convert it to CSV or JSON lines, or use --format tsv to load each \
             line as a key"
        )),
        _ if table::resembles(sample.text) => Err(ambiguous("CSV", "csv")),
        _ => Ok(Format::Tsv),
    }
}

/// Detects which JSON format the sample has, if any.
fn detect_json(sample: &Sample<'_>, extension: &str) -> Option<Result<Format, String>> {
    let is_named_json = is_json_extension(extension);
    let is_named_dump = matches!(extension, "tsv" | "dump");
    let unfinished = sample.json_is_unfinished();
    let is_object = |line: &[u8]| looks_like_json(line.trim_ascii());
    let is_record = |line: &[u8]| lines::parse_json(line).is_ok();
    // In an indented document, a score is the only value that begins a line without punctuation.
    let is_score = |line: &[u8]| line.starts_with(b" ") && serde_json::from_slice::<f64>(line).is_ok();
    let has_plain_keys = unfinished.is_none()
        && sample.may_be_dump()
        && !sample.all(|line| {
            is_score(line) || line.trim_ascii().first().is_some_and(|byte| b"[]{}\",/".contains(byte))
        });
    let first = sample.lines.first()?;

    if sample.opens_with("[") && !has_plain_keys {
        // A lone `[` is more likely a key than a truncated array.
        let is_array = unfinished.is_some_and(|unfinished| !unfinished || !sample.is_complete);
        let is_key_list = sample.lines.len() > 1 && serde_json::from_slice::<IgnoredAny>(first).is_ok();
        if is_named_json || sample.opens_with("[{\"key") || !sample.may_be_dump() {
            return Some(Ok(Format::Json));
        } else if (is_array || sample.opens_with("[{\"")) && !is_named_dump && !is_key_list {
            return Some(Err(ambiguous("a JSON array", "json")));
        }
    }
    if is_object(first) && !has_plain_keys {
        let spans_lines = serde_json::from_slice::<IgnoredAny>(first).is_err_and(|error| error.is_eof());
        let is_indented_object = first.trim_ascii() == b"{"
            && (sample.opens_with("{\"") || (!sample.is_complete && sample.lines.len() == 1));
        if sample.is_etcd()
            || is_indented_object
            || (spans_lines && unfinished.is_some() && sample.lines.len() > 1)
        {
            return Some(Ok(Format::Json));
        }
    }
    // Consider JSON lines here only if some object is indented. Unindented objects may be the start of a dump, and the
    // TSV parser accepts them too.
    if sample.all(is_object) && !sample.all(looks_like_json) {
        if is_named_json || sample.count(is_record) > 0 {
            return Some(Ok(Format::JsonLines));
        }
        return (!is_named_dump).then(|| Err(ambiguous("JSON lines", "jsonl")));
    }
    // If a file with a JSON extension has objects that `dump` did not write, parse it strictly as JSON lines, so that
    // stray text is not loaded as keys. Only a dump may mix objects and plain lines.
    let is_foreign = |line: &[u8]| is_object(line) && !is_dumped(line);
    let is_cut = !sample.is_complete && !sample.text.ends_with(b"\n");
    if is_named_json && !is_cut && sample.count(is_foreign) > 0 {
        return Some(Ok(Format::JsonLines));
    }
    // Look for an indented JSON document that follows a comment or a log line.
    let has_key_field = sample.count(|line| line.trim_ascii().starts_with(b"\"key\":")) > 0;
    if !is_named_dump && has_key_field && sample.count(|line| line.trim_ascii() == b"{") > 0 {
        return Some(Err(ambiguous("JSON with stray text", "json")));
    }
    looks_like_json(first).then_some(Ok(Format::Tsv))
}

/// Whether the line is a JSON record formatted exactly as `dump` would write it.
fn is_dumped(line: &[u8]) -> bool {
    lines::parse_json(line).is_ok_and(|record| {
        let mut dumped = Vec::new();
        lines::write(&record, &mut dumped);
        dumped.trim_ascii_end() == line.trim_ascii_end()
    })
}

/// Whether the line has the form `key<TAB>value`.
fn is_pair(line: &[u8]) -> bool {
    (1..line.len()).contains(&key(line).len()) && !looks_like_json(line)
}

fn key(line: &[u8]) -> &[u8] {
    line.split(|byte| *byte == b'\t').next().unwrap_or(line)
}

fn ambiguous(name: &str, format: &str) -> String {
    format!(
        "the format is ambiguous: it may be {name} or a list of keys. Use --format {format} to read it as {name}, or \
         --format tsv to load the lines as they are"
    )
}
