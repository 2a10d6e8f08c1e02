//! Recognizes binary input, and text that is not UTF-8, so that the error can name its format.

use std::io;

const EXTRACT: &str = "extract it first, or save a spreadsheet as CSV";
const EXPORT: &str = "export the records as CSV or JSON lines";
pub(super) const IMPORT: &str = "start a `redis-server` on it, and use `haystackctl import`";
/// This byte order mark begins like that of UTF-16.
pub(super) const UTF_32LE: &[u8] = b"\xff\xfe\0\0";
const FROM_UTF32: &str = "convert it with `iconv -f UTF-32 -t UTF-8`";

/// Known binary formats: the offset and bytes of the signature, the format's name, and advice for the user.
const SIGNATURES: &[(usize, &[u8], &str, &str)] = &[
    (0, b"\x1f\x8b", "compressed twice with gzip", "pipe it through `gzip -dc`"),
    (0, b"BZh", "compressed with bzip2", "pipe it through `bzip2 -dc`"),
    (0, b"\xfd7zXZ\0", "compressed with xz", "pipe it through `xz -dc`"),
    (0, b"\x5d\0\0", "compressed with lzma", "pipe it through `xz -dc`"),
    (0, b"\x28\xb5\x2f\xfd", "compressed with zstd", "pipe it through `zstd -dc`"),
    (0, b"\x04\x22\x4d\x18", "compressed with lz4", "pipe it through `lz4 -dc`"),
    (0, b"PK\x03\x04", "a zip archive or an xlsx/ods spreadsheet", EXTRACT),
    (0, b"7z\xbc\xaf", "a 7z archive", "extract it first"),
    (257, b"ustar\0", "a tar archive", "extract it first"),
    (257, b"ustar  \0", "a tar archive", "extract it first"),
    (0, b"\xd0\xcf\x11\xe0", "an Excel or other Office document", EXPORT),
    (0, b"SQLite format 3\0", "an SQLite database", EXPORT),
    (0, b"PAR1", "a Parquet file", EXPORT),
    (0, b"%PDF-", "a PDF document", EXPORT),
    (16, b"\xed\xda\x0c\xed", "an etcd (bbolt) snapshot", "export it with `etcdctl get --prefix '' -w json`"),
    (0, UTF_32LE, "UTF-32 text", FROM_UTF32),
    (0, b"\0\0\xfe\xff", "UTF-32 text", FROM_UTF32),
];

/// Whether the sample begins with a RESP command, perhaps after comments such as the timestamp of an append-only file.
fn is_redis_protocol(sample: &[u8]) -> bool {
    // An editor may have removed the carriage returns.
    let lines = sample.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    let mut lines =
        lines.skip_while(|line| line.is_empty() || line.starts_with(b"#") && !line.contains(&b'\t'));
    let mut length = |marker| str::from_utf8(lines.next()?).ok()?.strip_prefix(marker)?.parse::<usize>().ok();
    let name_length = length('*').and_then(|_| length('$'));
    lines.next().is_some_and(|name| Some(name.len()) == name_length)
}

/// Rejects a sample that is not text, or holds Redis commands. The parsers find text that is not UTF-8.
pub(super) fn reject(sample: &[u8]) -> Result<(), String> {
    if is_redis_protocol(sample) {
        return Err(format!(
            "it holds Redis commands; send it to `redis-cli --pipe`. If it is an append-only file, {IMPORT}"
        ));
    }
    let has_controls = sample.iter().any(|byte| byte.is_ascii_control() && !b"\t\n\r\x1b".contains(byte));
    // Accept an incomplete UTF-8 sequence at the end, since the sample may be cut off inside a character.
    let is_utf8 = str::from_utf8(sample).err().is_none_or(|error| error.error_len().is_none());
    // Accept plain text before checking signatures, because text may start with one, for example with the key `PAR1`.
    if is_utf8 && !has_controls {
        return Ok(());
    }
    if let Some(remedy) = crate::rdb::remedy(sample) {
        return Err(format!("it is an RDB snapshot; {remedy}"));
    }
    for (offset, signature, name, remedy) in SIGNATURES {
        if sample.get(*offset..).is_some_and(|rest| rest.starts_with(signature)) {
            return Err(format!("it is {name}; {remedy}"));
        }
    }
    let utf16 = |name| {
        format!("it looks like {name} without a byte order mark; convert it with `iconv -f {name} -t UTF-8`")
    };
    match sample {
        [1..=255, 0, 1..=255, 0, ..] => Err(utf16("UTF-16LE")),
        [0, 1..=255, 0, 1..=255, ..] => Err(utf16("UTF-16BE")),
        _ if sample.contains(&0) || (has_controls && !is_utf8) => Err(
            "it is binary data. Use `put KEY -` to store it as one value, or --format dump if it has key<TAB>value \
             lines with binary fields".to_owned()),
        _ => Ok(()),
    }
}

/// Ends the input at text in another encoding, whose other lines are doubtful too.
pub(super) fn require_utf8(text: &[u8], line: u64) -> io::Result<()> {
    str::from_utf8(text).map(drop).map_err(|_| {
        io::Error::other(format!(
            "line {line} is not valid UTF-8. Save the file as UTF-8, or convert it, as with `iconv -f WINDOWS-1252 -t \
             UTF-8`. For key<TAB>value lines with binary fields, use --format dump"
        ))
    })
}
