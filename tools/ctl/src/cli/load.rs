//! Arguments of `load`.

use std::path::PathBuf;

use haystack_copy::load::Format;
use structopt::StructOpt;

use super::Db;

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
}

fn delimiter(text: &str) -> Result<u8, String> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [byte] if !b"\"\r\n".contains(byte) => Ok(*byte),
        _ => Err(format!("invalid delimiter `{text}`: use one ASCII character, such as `;`, or `tab`")),
    }
}

impl From<&Load> for haystack_copy::load::Load {
    fn from(asked: &Load) -> Self {
        Self {
            file: asked.file.clone(),
            format: asked.format,
            delimiter: asked.delimiter,
            header: (asked.header || asked.no_header).then_some(asked.header),
            db: asked.db.given,
        }
    }
}
