//! Arguments of `load`.

use std::path::PathBuf;
use std::str::FromStr;

use structopt::StructOpt;

use super::{Db, Options};

const HELP: &str = r#"COLLECTIONS AND DATABASES:
    These need JSON records, such as {"key":"k","db":1,"type":"hash","elements":[["field","value"]]}. A collection
    replaces its key atomically, once its last record has arrived.
    With --db N, all records go into database N, and must come from one database"#;

/// Arguments of `load`.
#[derive(Debug, StructOpt)]
#[structopt(after_help = HELP)]
pub(crate) struct Load {
    /// Input file, or `-` for standard input. gzip and UTF-16 are decoded automatically
    #[structopt(value_name = "FILE", parse(from_os_str))]
    pub(crate) file: PathBuf,
    /// Input format: auto (detect from content and extension), tsv (`key<TAB>value` or bare keys), dump, csv,
    /// jsonl, json (an array), consul (`consul kv export`), consul-namespaces (the same, with keys stored as
    /// PARTITION/NAMESPACE/KEY) or etcd (`etcdctl get -w json`)
    #[structopt(long, value_name = "FORMAT", default_value = "auto")]
    pub(crate) format: Format,
    /// CSV field separator: one character, or `tab` [default: detect `,`, `;` or `|`]
    #[structopt(long, value_name = "CHAR", parse(try_from_str = delimiter))]
    pub(crate) delimiter: Option<u8>,
    /// Treat the first CSV or TSV row as column names [default: only the CSV row `key,value`]
    #[structopt(long, conflicts_with = "no-header")]
    pub(crate) header: bool,
    /// Load the first row even if it looks like column names
    #[structopt(long)]
    pub(crate) no_header: bool,
    #[structopt(flatten)]
    pub(crate) db: Db,
    #[structopt(flatten)]
    pub(super) options: Options,
}

/// A value of `--format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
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

fn delimiter(text: &str) -> Result<u8, String> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [byte] if !b"\"\r\n".contains(byte) => Ok(*byte),
        _ => Err(format!("invalid delimiter `{text}`: use one ASCII character, such as `;`, or `tab`")),
    }
}
