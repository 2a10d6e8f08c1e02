//! Names the server releases that can load an RDB file. No server loads a format that is newer than its own.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::Path;

/// The signature and the version take this many bytes.
const HEADER_BYTES: usize = 9;

/// What to do with a file that begins with these bytes, if it is an RDB file.
pub(crate) fn remedy(start: &[u8]) -> Option<String> {
    let header = str::from_utf8(start.get(..HEADER_BYTES)?).ok()?;
    let (flavor, version) = header.split_at(header.find(|it: char| it.is_ascii_digit())?);
    let servers = match (flavor, version.parse::<u32>().ok()?) {
        ("REDIS", ..=9) => "Redis 5 or later, or any Valkey",
        ("REDIS", 10) => "Redis 7.0 or later, or any Valkey",
        ("REDIS", 11) => "Redis 7.2 or later, or any Valkey",
        ("REDIS", 12) => "Redis 7.4 or later, and Valkey refuses it",
        ("REDIS", 13) => "Redis 8.6 or later, and Valkey refuses it",
        ("REDIS", 14) => "Redis 8.8 or later, and Valkey refuses it",
        ("REDIS", _) => "the release that wrote it, which is newer than Redis 8.8, and Valkey refuses it",
        ("VALKEY", ..=80) => "Valkey 9 or later, and Redis refuses it",
        ("VALKEY", _) => "the release that wrote it, which is newer than Valkey 9.1, and Redis refuses it",
        _ => return None,
    };
    let program = flavor.to_lowercase();
    Some(format!(
        "start a `{program}-server` on it, and pass that server's URL to `haystackctl import`. Its format, {header}, \
         needs {servers}"
    ))
}

/// Like [`remedy`], for a file, or for a directory with one, such as that of the append-only files.
pub(crate) fn remedy_for_path(path: &Path) -> Option<String> {
    let Ok(entries) = fs::read_dir(path) else { return remedy_for_file(path) };
    let paths = entries.filter_map(|entry| Some(entry.ok()?.path()));
    paths
        .filter(|path| path.extension().is_some_and(|it| it == "rdb"))
        .find_map(|path| remedy_for_file(&path))
}

fn remedy_for_file(path: &Path) -> Option<String> {
    let mut start = [0; HEADER_BYTES];
    // Opening a pipe could block.
    File::open(path.is_file().then_some(path)?).and_then(|mut file| file.read_exact(&mut start)).ok()?;
    remedy(&start)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_header_tells_which_servers_can_load_the_file() {
        for (start, phrase) in [
            (&b"REDIS0009\xfa"[..], "Redis 5 or later, or any Valkey"),
            (b"REDIS0011\xfa", "Redis 7.2 or later, or any Valkey"),
            (b"REDIS0012\xfa", "Redis 7.4 or later, and Valkey refuses it"),
            (b"REDIS0099", "newer than Redis 8.8"),
            (b"VALKEY080\xfa", "`valkey-server`"),
        ] {
            assert!(remedy(start).unwrap().contains(phrase), "{phrase}");
        }
        assert!([&b"REDIS"[..], b"REDIS0x12", b"OTHER0012"].iter().all(|start| remedy(start).is_none()));
    }

    #[test]
    fn an_append_only_directory_is_judged_by_its_base_file() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(remedy_for_path(dir.path()), None);
        fs::write(dir.path().join("appendonly.aof.1.base.rdb"), b"REDIS0014\xfa").unwrap();
        assert!(remedy_for_path(dir.path()).unwrap().contains("Redis 8.8 or later"));
    }
}
