//! Opens and verifies an existing backup.

use std::fs::File;
use std::io::{self, IsTerminal as _, Seek as _};
use std::os::fd::AsFd as _;
use std::path::Path;

use super::describe;
use crate::archive::{Defect, Header, Item, Reader, Summary};
use crate::context::say;
use crate::failure::Failure;
use crate::lines::Record;
use crate::meter::Meter;

/// The backup file in the directory of a scheduled backup.
pub const DATA: &str = "data.backup";

/// An existing backup.
pub struct Source {
    name: String,
    file: File,
}

impl Source {
    /// Opens a file, the data of a scheduled backup, or standard input for `-`.
    pub fn open(path: &Path) -> Result<Self, Failure> {
        let (name, file) = if path.as_os_str() == "-" {
            if io::stdin().is_terminal() {
                return Err(Failure::usage("a backup is binary: redirect standard input, or name a file"));
            }
            ("standard input".to_owned(), io::stdin().as_fd().try_clone_to_owned().map(File::from))
        } else {
            let path = if path.is_dir() { path.join(DATA) } else { path.to_owned() };
            (path.display().to_string(), File::open(path))
        };
        let file = file.map_err(|error| unusable(&name, &error.into()))?;
        Ok(Self { name, file })
    }

    /// The name for messages.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Makes sure that the input can be read twice, by copying a pipe to an unnamed temporary file.
    pub fn rewindable(mut self) -> Result<Self, Failure> {
        if self.file.stream_position().is_ok_and(|position| position == 0) {
            return Ok(self);
        }
        let copied = tempfile::tempfile().and_then(|mut copy| {
            io::copy(&mut self.file, &mut copy)?;
            copy.rewind()?;
            Ok(copy)
        });
        match copied {
            Ok(file) => Ok(Self { file, ..self }),
            Err(error) => Err(Failure::usage(format!(
                "cannot copy {} to {}: {error}. Name a file instead, or set TMPDIR",
                self.name,
                std::env::temp_dir().display()
            ))),
        }
    }

    /// Reads the whole backup, and shows each record to `visit`.
    pub fn verify(&mut self, mut visit: impl FnMut(&Record)) -> Result<Summary, Failure> {
        let failed = |defect| unusable(&self.name, &defect);
        let mut reader = Reader::new(&self.file).map_err(failed)?;
        let mut meter = Meter::new();
        loop {
            match reader.next().map_err(failed)? {
                Item::End(summary) => return Ok(summary),
                Item::Records(records) => records.iter().for_each(&mut visit),
            }
            meter.show(|| format!("verified {} so far", describe(reader.totals)));
        }
    }

    /// Reads the header of a [rewindable](Self::rewindable) backup without consuming it.
    pub fn header(&self) -> Result<Header, Failure> {
        let peeked = self.reread().and_then(|reader| Ok((&self.file).rewind().map(|()| reader.header)?));
        peeked.map_err(|defect| unusable(&self.name, &defect))
    }

    /// Warns if a [rewindable](Self::rewindable) backup is a page-by-page copy, as releases before 0.7.0 could write.
    pub fn warn_if_inconsistent(&self) -> Result<(), Failure> {
        // A damaged file gets no warning, since its verification will fail.
        if self.reread().and_then(Reader::starts_consistent).is_ok_and(|is_consistent| !is_consistent) {
            say(&format!(
                "warning: {} is NOT consistent: an earlier release took it without a common instant, so it may hold parts of \
                 transactions",
                self.name
            ));
        }
        (&self.file).rewind().map_err(|error| unusable(&self.name, &error.into()))
    }

    /// Reads a [rewindable](Self::rewindable) backup again.
    pub(crate) fn reread(&self) -> Result<Reader<&File>, Defect> {
        (&self.file).rewind()?;
        Reader::new(&self.file)
    }
}

/// The failure for a defect of the backup `name`.
pub(crate) fn unusable(name: &str, defect: &Defect) -> Failure {
    Failure::usage(format!("cannot read {name}: {defect}"))
}
