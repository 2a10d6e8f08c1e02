//! Where a backup is written. A file appears under its name only when it is complete and on disk.

use std::fs::{self, File};
use std::io::{self, IsTerminal as _, Write};
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

use crate::failure::Failure;

pub(super) struct Destination {
    pub(super) name: String,
    kind: Kind,
}

enum Kind {
    /// Standard output, a pipe or a device, which cannot be replaced.
    Stream(Box<dyn Write>),
    /// A temporary file with mode 0600 beside `path`, removed when dropped.
    File { temporary: NamedTempFile, directory: File, path: PathBuf },
}

impl Destination {
    pub(super) fn create(path: &Path, json: bool) -> Result<Self, Failure> {
        if path.as_os_str() != "-" {
            let name = path.display().to_string();
            let kind = open(path).map_err(|error| Failure::usage(format!("cannot write {name}: {error}")))?;
            return Ok(Self { name, kind });
        }
        if json {
            return Err(Failure::usage("the backup and --json cannot share standard output: name a file"));
        }
        if io::stdout().is_terminal() {
            return Err(Failure::usage("a backup is binary: redirect standard output, or name a file"));
        }
        Ok(Self { name: "standard output".to_owned(), kind: Kind::Stream(Box::new(io::stdout())) })
    }

    /// The temporary file, unless the destination is a stream.
    pub(super) const fn temporary(&self) -> Option<&NamedTempFile> {
        match &self.kind {
            Kind::Stream(_) => None,
            Kind::File { temporary, .. } => Some(temporary),
        }
    }

    pub(super) fn writer(&mut self) -> &mut dyn Write {
        match &mut self.kind {
            Kind::Stream(stream) => stream,
            Kind::File { temporary, .. } => temporary.as_file_mut(),
        }
    }

    /// Extends a failure's message with the state in which the destination was left.
    pub(super) fn abandoned(&self, failure: Failure) -> Failure {
        let state = match self.kind {
            Kind::Stream(_) => "is NOT a complete backup",
            Kind::File { .. } => "was not written",
        };
        failure.prefixed(&format!("{} {state}", self.name))
    }

    /// Syncs the file, renames it, and syncs its directory.
    pub(super) fn commit(self) -> Result<(), Failure> {
        let Self { name, kind: Kind::File { temporary, directory, path } } = self else { return Ok(()) };
        let synced = temporary.as_file().sync_all();
        synced.and_then(|()| Ok(temporary.persist(path)?)).map_err(|error| {
            Failure::usage(format!("{name} was not written: {error}. Check the disk and its free space"))
        })?;
        directory.sync_all().map_err(|error| {
            Failure::usage(format!(
                "{name} is complete but may not survive a power cut: cannot sync its directory: {error}. Check the disk"
            ))
        })
    }
}

fn open(path: &Path) -> io::Result<Kind> {
    let path = match fs::metadata(path) {
        // Resolve symbolic links, so that the backup replaces a link's target and not the link.
        Ok(metadata) if metadata.is_file() => path.canonicalize()?,
        Ok(_) => return Ok(Kind::Stream(Box::new(File::options().write(true).open(path)?))),
        // Reject a dangling symbolic link: its target may be on a disk that is not mounted.
        Err(_) if path.is_symlink() => {
            return Err(io::Error::other("it is a symbolic link whose target does not exist"));
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound && !path.to_string_lossy().ends_with('/') => {
            std::path::absolute(path)?
        }
        Err(error) => return Err(error),
    };
    let parent = path.parent().ok_or(io::ErrorKind::IsADirectory)?;
    let directory = File::open(parent)?;
    let temporary = tempfile::Builder::new().prefix(".haystack-").suffix(".partial").tempfile_in(parent)?;
    Ok(Kind::File { temporary, directory, path })
}
