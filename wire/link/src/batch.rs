//! Batches: several requests, replies or replication messages in one message of a link.
//!
//! Sequencing, framing and acknowledging a message costs as much as a small operation, so
//! [`Endpoint::send_batched`](crate::Endpoint::send_batched) combines the messages of one loop iteration. Their
//! format is in docs/reference/protocol.md#messages.

use bytes::Bytes;
use haystack_base::codec::{Decode, DecodeError, Encode, Reader};

/// The first byte of a batch.
const TAG: u8 = 0;

/// Bytes that a batch adds to its messages.
pub(crate) const OVERHEAD: usize = size_of_val(&TAG);

/// The maximum batch size in bytes, which exceeds the size of any datagram. It is bounded because retaining one message
/// keeps the whole batch in memory.
pub const LIMIT: usize = 16 << 10;

/// Whether `bytes` starts with the batch tag.
pub fn is_batch(bytes: &[u8]) -> bool {
    bytes.first() == Some(&TAG)
}

/// Appends a message to a batch. If the buffer holds a single message, it becomes a batch.
pub(crate) fn push(batch: &mut Vec<u8>, message: &impl Encode) {
    if !is_batch(batch) {
        batch.insert(0, TAG);
    }
    message.encode(batch);
}

/// Returns a reader at the first message of `bytes`, and whether more messages may follow.
#[inline]
fn open(bytes: &Bytes) -> (Reader<'_>, bool) {
    let mut reader = Reader::shared(bytes);
    // Do not consume the tag of an oversized batch, so that decoding fails on the tag and rejects the batch.
    let is_batch = is_batch(bytes) && bytes.len() <= LIMIT && reader.u8("batch").is_ok();
    (reader, is_batch)
}

/// Calls `take` for each message in `bytes`, which is a batch or a single message. Byte strings are not copied.
///
/// # Errors
/// Stops at the first message that fails to decode or that `take` rejects.
pub fn read<T: Decode>(
    bytes: &Bytes,
    mut take: impl FnMut(&mut T) -> Result<(), DecodeError>,
) -> Result<(), DecodeError> {
    let (mut reader, is_batch) = open(bytes);
    loop {
        // Pass the message by reference: moving it costs as much as decoding it.
        let mut message = T::decode(&mut reader);
        let message = message.as_mut().map_err(|error| *error)?;
        if !is_batch {
            reader.finish("message")?;
        }
        take(message)?;
        if reader.remaining() == 0 {
            return Ok(());
        }
    }
}

/// Like [`read`], but appends the messages to `all`, so that the receiver can inspect them all before processing any.
///
/// # Errors
/// Stops at the first message that fails to decode. The messages before it remain in `all`.
pub fn read_into<T: Decode>(bytes: &Bytes, all: &mut Vec<T>) -> Result<(), DecodeError> {
    let (mut reader, is_batch) = open(bytes);
    loop {
        match T::decode(&mut reader) {
            Ok(message) if is_batch || reader.remaining() == 0 => all.push(message),
            Ok(_) => return reader.finish("message"),
            Err(error) => return Err(error),
        }
        if reader.remaining() == 0 {
            return Ok(());
        }
    }
}

/// The messages of [`read`], followed by its error, if any. Slow; meant for inspecting traffic.
pub fn messages<T: Decode + Clone>(bytes: &Bytes) -> impl Iterator<Item = Result<T, DecodeError>> {
    let mut all = Vec::new();
    let end = read(bytes, |message: &mut T| {
        all.push(Ok(message.clone()));
        Ok(())
    });
    all.into_iter().chain(end.err().map(Err))
}

#[cfg(test)]
mod tests {
    use bytes::BufMut;
    use haystack_base::codec::encode_whole;

    use super::*;

    /// A message of three bytes: the tag 2, an ID, and 9.
    #[derive(Clone, Debug, PartialEq)]
    struct Ask(u8);

    impl Encode for Ask {
        fn encode<B: BufMut>(&self, out: &mut B) {
            out.put_slice(&[2, self.0, 9]);
        }
    }

    impl Decode for Ask {
        fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
            match reader.array("Ask")? {
                [2, id, 9] => Ok(Self(id)),
                _ => Err(DecodeError::Invalid("Ask")),
            }
        }
    }

    fn read(bytes: &[u8]) -> Vec<Option<Ask>> {
        messages(&Bytes::copy_from_slice(bytes)).map(Result::ok).collect()
    }

    #[test]
    fn batch_encodes_as_zero_byte_followed_by_messages() {
        let mut bytes = encode_whole(&Ask(5)).to_vec();
        assert_eq!(read(&bytes), [Some(Ask(5))]);
        push(&mut bytes, &Ask(6));
        push(&mut bytes, &Ask(7));
        assert_eq!(bytes, [0, 2, 5, 9, 2, 6, 9, 2, 7, 9]);
        assert_eq!(read(&bytes), [5, 6, 7].map(|id| Some(Ask(id))));
    }

    #[test]
    fn reading_stops_at_the_first_malformed_message() {
        assert_eq!(read(&[]), [None]);
        assert_eq!(read(&[vec![0], [2, 5, 9].repeat(LIMIT / 3 + 1)].concat()), [None], "too long");
        assert_eq!(read(&[0]), [None], "an empty batch");
        assert_eq!(read(&[0, 0, 2, 5, 9]), [None], "a batch in a batch");
        assert_eq!(read(&[2, 5, 9, 2, 6, 9]), [None], "two without the tag");
        assert_eq!(read(&[0, 2, 5, 9, 2, 6]), [Some(Ask(5)), None], "cut short");
        assert_eq!(read(&[0, 2, 5, 9, 99, 2, 6, 9]), [Some(Ask(5)), None]);
    }

    #[test]
    fn read_into_appends_the_messages_before_the_first_decode_error() {
        let ahead = |bytes: &[u8]| {
            let mut all = Vec::<Ask>::new();
            (read_into(&Bytes::copy_from_slice(bytes), &mut all).is_ok(), all)
        };
        assert_eq!(ahead(&[2, 5, 9]), (true, vec![Ask(5)]));
        assert_eq!(ahead(&[0, 2, 5, 9, 2, 6, 9]), (true, vec![Ask(5), Ask(6)]));
        assert_eq!(ahead(&[0, 2, 5, 9, 0, 2, 6, 9]), (false, vec![Ask(5)]));
        assert_eq!(ahead(&[vec![0], [2, 5, 9].repeat(LIMIT / 3 + 1)].concat()), (false, Vec::new()));
    }

    #[test]
    fn reading_stops_when_the_callback_fails() {
        let mut offered = 0;
        let no = Err(DecodeError::Invalid("here"));
        let end = super::read(&Bytes::from_static(&[0, 2, 5, 9, 2, 6, 9]), |_: &mut Ask| {
            offered += 1;
            no
        });
        assert_eq!((offered, end), (1, no));
    }
}
