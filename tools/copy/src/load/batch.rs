//! The batches of lines that the parsers hand to the loader.

use std::cell::{Cell, RefCell};
use std::io::{self, Read};
use std::sync::mpsc::SyncSender;

use crate::context::say;
use crate::lines::{BadLine, Record};

/// The maximum number of lines per batch.
const BATCH_LINES: usize = 256;

/// What a line holds.
#[derive(Debug)]
pub(crate) enum Content {
    /// A record to be put.
    Record(Record),
    Blank,
    /// A line that cannot be loaded.
    Bad(BadLine),
}

impl From<Result<Record, BadLine>> for Content {
    fn from(result: Result<Record, BadLine>) -> Self {
        result.map_or_else(Self::Bad, Self::Record)
    }
}

/// A line of the input, or a CSV or JSON record with the number of its line.
#[derive(Debug)]
pub(crate) struct Line {
    /// The line number, from 1.
    pub(crate) number: u64,
    /// The length in bytes, including the line ending.
    pub(crate) span: u64,
    pub(crate) content: Content,
}

/// Consecutive lines of the input. The last batch is an error if the input could not be read to its end.
pub(crate) type Batch = Result<Vec<Line>, String>;

/// Collects parsed records into batches.
pub(super) struct Sink {
    sender: SyncSender<Batch>,
    batch: RefCell<Vec<Line>>,
    /// The input offset at which the previous record ended.
    offset: Cell<u64>,
    /// False in a pass that only checks the input, so that no warning appears twice.
    warns: bool,
}

impl Sink {
    pub(super) fn new(sender: SyncSender<Batch>, warns: bool) -> Self {
        Self { sender, batch: RefCell::default(), offset: Cell::new(0), warns }
    }

    pub(super) fn warn(&self, warning: &str) {
        if self.warns {
            say(&format!("warning: {warning}"));
        }
    }

    /// Sends the last batch, and then the error that has ended the input, if any. The records before an error are valid.
    pub(super) fn finish(&self, result: io::Result<()>) {
        if let Err(error) = self.flush().and(result) {
            drop(self.sender.send(Err(error.to_string())));
        }
    }

    /// Adds the record on line `number`, which ends at input offset `end`. Fails if the load has stopped.
    pub(super) fn push(&self, number: u64, end: u64, content: Content) -> io::Result<()> {
        self.batch.borrow_mut().push(Line { number, span: end - self.offset.replace(end), content });
        if self.batch.borrow().len() < BATCH_LINES { Ok(()) } else { self.flush() }
    }

    fn flush(&self) -> io::Result<()> {
        let batch = self.batch.take();
        if batch.is_empty() {
            return Ok(());
        }
        self.sender.send(Ok(batch)).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

/// Flushes the batch before every read, which may block. This also bounds the bytes in a batch.
pub(super) struct Flushing<'a, R> {
    pub(super) input: R,
    pub(super) sink: &'a Sink,
}

impl<R: Read> Read for Flushing<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.sink.flush()?;
        self.input.read(buffer)
    }
}
