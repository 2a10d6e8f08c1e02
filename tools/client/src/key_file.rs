//! Reads the key file of [`Options::key_file`](crate::Options::key_file).

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{self, Path};

use haystack_client_core::Error;
use haystack_wire::keys::KeyRing;

use crate::event_loop::keys::KeySource;

/// Far above the size of a key file. It bounds the read if the path names a device or another file by mistake.
const FILE_BYTES_MAX: u64 = 64 * 1024;

/// The present keys of a file, and the source of their successors.
pub(crate) fn open(path: &Path) -> Result<(KeyRing, KeySource), Error> {
    let failed = |error: io::Error| Error::Io {
        doing: "reading the key file",
        kind: error.kind(),
        reason: format!("{}: {error}", path.display()),
    };
    // The program may change its working directory. Links stay unresolved, since a rotation may redirect them.
    let path = path::absolute(path).map_err(failed)?;
    let keys = read(&path).map_err(failed)?;
    // A pipe can be read only once, and opening it again would block the event loop.
    Ok((keys, KeySource::new(move || path.is_file().then(|| read(&path).ok())?)))
}

fn read(path: &Path) -> io::Result<KeyRing> {
    let text = io::read_to_string(File::open(path)?.take(FILE_BYTES_MAX))?;
    // Some editors write a byte order mark.
    KeyRing::from_file_text(text.trim_start_matches('\u{feff}'))
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}
