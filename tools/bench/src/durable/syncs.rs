//! The baseline for a durable write: concurrent writers that each overwrite a page of their own file and sync it.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use crate::report::{Measured, Stopwatch};
use crate::turns::WARM_UP;

const PAGE: [u8; 4096] = [1; 4096];
/// Pages per file: as many as in a log segment.
const PAGES: u64 = 4096;

/// One file per daemon. They are written in full first, so that a sync changes no metadata.
pub(super) struct Files(Vec<File>);

impl Files {
    pub(super) fn create(dir: &Path) -> io::Result<Self> {
        let create = |_| {
            let file = tempfile::tempfile_in(dir)?;
            (0..PAGES).try_for_each(|page| write(&file, page))?;
            file.sync_all().map(|()| file)
        };
        (0..3).map(create).collect::<io::Result<_>>().map(Self)
    }

    /// Runs this many writers, each on its own thread.
    pub(super) fn measure(&self, writers: usize, duration: Duration) -> Result<Measured, String> {
        let mut all = Measured::new(&format!("sync x {writers}"));
        thread::scope(|scope| {
            let threads: Vec<_> =
                self.0[..writers].iter().map(|file| scope.spawn(move || run(file, duration))).collect();
            for thread in threads {
                let measured = thread.join().map_err(|_| "a writer panicked")?;
                all.add(&measured.map_err(|error| format!("syncing a file: {error}"))?);
            }
            all.took = duration;
            Ok(all)
        })
    }
}

fn write(file: &File, page: u64) -> io::Result<()> {
    file.write_all_at(&PAGE, page * PAGE.len() as u64)
}

#[expect(clippy::disallowed_methods, reason = "a benchmark is where time is measured")]
fn run(file: &File, duration: Duration) -> io::Result<Measured> {
    let (mut measured, mut watch) = (Measured::new(""), Stopwatch::start(WARM_UP));
    while watch.read(&mut measured) < duration {
        let begin = Instant::now();
        write(file, measured.done % PAGES)?;
        file.sync_data()?;
        measured.record(begin.elapsed());
    }
    Ok(measured)
}
