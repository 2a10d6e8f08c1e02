//! The frames on a worker's pipes: a length, and a message in postcard's encoding.
//!
//! A long message is measured first, so that its frame takes no spare capacity in the daemon, and no memory in the worker.

use std::convert::Infallible;
use std::io::{self, BufWriter, Write};

use haystack_commands::protocol::LimitError;
use haystack_commands::script::{Batch, Demand, Outcomes, Supply};
use postcard::ser_flavors::Flavor;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub(crate) const LENGTH_BYTES: usize = 4;
/// The default capacity of a pipe (pipe(7)).
pub(crate) const PIPE_BYTES: usize = 64 << 10;
/// A frame of up to this size is encoded in one pass.
const SHORT_BYTES_MAX: usize = 256 << 10;

/// A worker's answer to a batch or a supply.
#[derive(Debug, Serialize, Deserialize)]
pub enum Report {
    /// A script waits for a supply.
    Suspended(Demand),
    /// The batch's outcomes, or why no script could run.
    Ended(Result<Outcomes, LimitError>),
}

/// The start of a frame, and the number of bytes that it lacks.
#[derive(Default)]
struct Draft {
    start: Vec<u8>,
    omitted: usize,
}

impl Flavor for Draft {
    type Output = Self;
    type PushError = Infallible;
    type FinalizeError = Infallible;

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        if self.start.len() + bytes.len() <= SHORT_BYTES_MAX {
            self.start.extend_from_slice(bytes);
        } else {
            self.omitted += bytes.len();
        }
        Ok(())
    }

    #[inline]
    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.try_extend(&[byte])
    }

    fn finalize(self) -> Result<Self, Infallible> {
        Ok(self)
    }
}

struct Stream<'a>(&'a mut dyn Write);

impl Flavor for Stream<'_> {
    type Output = ();
    type PushError = io::Error;
    type FinalizeError = io::Error;

    fn try_extend(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all(bytes)
    }

    fn try_push(&mut self, byte: u8) -> io::Result<()> {
        self.try_extend(&[byte])
    }

    fn finalize(self) -> io::Result<()> {
        self.0.flush()
    }
}

impl Draft {
    fn of(message: &impl Serialize) -> Self {
        let mut draft: Self =
            postcard::serialize_with_flavor(&([0_u8; LENGTH_BYTES], message), Self::default())
                .expect("a draft takes any message");
        let prefix = draft.prefix();
        draft.start[..LENGTH_BYTES].copy_from_slice(&prefix);
        draft
    }

    const fn len(&self) -> usize {
        self.start.len() + self.omitted
    }

    /// A length that does not fit exceeds every limit of the reader anyway.
    fn prefix(&self) -> [u8; LENGTH_BYTES] {
        u32::try_from(self.len() - LENGTH_BYTES).unwrap_or(u32::MAX).to_be_bytes()
    }

    fn stream(&self, message: &impl Serialize, output: &mut dyn Write) -> io::Result<()> {
        postcard::serialize_with_flavor(&(self.prefix(), message), Stream(output))
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn complete(self, message: &impl Serialize) -> Vec<u8> {
        if self.omitted == 0 {
            return self.start;
        }
        let mut frame = Vec::with_capacity(self.len());
        self.stream(message, &mut frame).expect("a vector has room for any message");
        frame
    }
}

/// Encodes a batch for a worker's standard input, if `admits` accepts the length of the frame.
pub fn encode_batch(batch: &Batch, admits: impl FnOnce(usize) -> bool) -> Option<Vec<u8>> {
    let draft = Draft::of(batch);
    admits(draft.len()).then(|| draft.complete(batch))
}

/// Encodes the answer to [`Report::Suspended`].
pub fn encode_supply(supply: &Supply) -> Vec<u8> {
    Draft::of(supply).complete(supply)
}

pub(crate) fn write_report(report: &Report, output: &mut impl Write) -> io::Result<()> {
    let draft = Draft::of(report);
    if draft.omitted == 0 {
        output.write_all(&draft.start)
    } else {
        draft.stream(report, &mut BufWriter::with_capacity(PIPE_BYTES, output))
    }
}

/// The length of the frame that begins with these bytes, once they suffice to tell.
pub fn frame_len(start: &[u8]) -> Option<usize> {
    start.first_chunk().map(|prefix| LENGTH_BYTES + u32::from_be_bytes(*prefix) as usize)
}

pub(crate) fn decode<T: DeserializeOwned>(body: &[u8]) -> io::Result<T> {
    postcard::from_bytes_exact(body).map_err(|_| io::ErrorKind::InvalidData.into())
}

/// Decodes a whole frame of a worker's output.
///
/// # Errors
/// If the bytes are not a report. The worker must not be used again.
pub fn decode_report(frame: &[u8]) -> io::Result<Report> {
    decode(frame.get(LENGTH_BYTES..).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use haystack_commands::protocol::Limit;

    use super::*;

    #[test]
    fn short_and_long_frames_carry_their_exact_length() {
        for len in (SHORT_BYTES_MAX - 16..SHORT_BYTES_MAX).chain([0, 4 * SHORT_BYTES_MAX]) {
            let error: LimitError = Limit::Internal.error("x".repeat(len));
            let report = Report::Ended(Err(error.clone()));
            let mut frame = Vec::new();
            write_report(&report, &mut frame).unwrap();
            assert_eq!(frame, Draft::of(&report).complete(&report));
            assert_eq!(frame_len(&frame), Some(frame.len()));
            assert_matches!(decode_report(&frame), Ok(Report::Ended(Err(decoded))) if decoded == error);
            frame.push(0);
            assert!(decode_report(&frame).is_err());
        }
    }
}
