//! Batches: several requests, replies or replication messages in one message of a link.
//!
//! A link numbers, frames, keeps and acknowledges each message, which costs as much as a small operation itself. So what is said
//! in one turn travels as one: a zero, which is no message's tag, and then the messages one after another. Each of them is an
//! operation of its own, as if it had come alone. [`Endpoint::send_batched`](crate::link::Endpoint::send_batched) makes them.

use bytes::Bytes;

use crate::codec::{Decode, DecodeError, Encode, Reader, decode_whole};

/// The first byte of a batch.
const TAG: u8 = 0;

/// Bytes that a batch takes beside its messages.
pub(crate) const OVERHEAD: usize = size_of_val(&TAG);

/// Longest batch in bytes, more than a datagram holds. Whoever keeps one of its messages keeps all of it.
pub const LIMIT: usize = 16 << 10;

/// Whether these bytes say that they are a batch.
pub fn is_batch(bytes: &[u8]) -> bool {
    bytes.first() == Some(&TAG)
}

/// Adds a message to a batch, or to another message, which so becomes one.
pub(crate) fn push(batch: &mut Vec<u8>, message: &impl Encode) {
    if !is_batch(batch) {
        batch.insert(0, TAG);
    }
    message.encode(batch);
}

/// Hands `take` the messages of a batch, or the one that `bytes` are. Byte strings inside are slices of `bytes`.
///
/// # Errors
/// At the first that has no meaning, to the codec or to `take`. Nothing is read behind it.
pub fn read<T: Decode>(
    bytes: &Bytes,
    mut take: impl FnMut(&mut T) -> Result<(), DecodeError>,
) -> Result<(), DecodeError> {
    let mut reader = Reader::shared(bytes);
    // Of one that is too long the tag stays, and means nothing.
    let is_batch = is_batch(bytes) && bytes.len() <= LIMIT && reader.u8("batch").is_ok();
    loop {
        // Lent where it is: to move what was just written field by field takes as long as to decode it.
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

/// Like [`read`], for a receiver that looks ahead: appends the messages to `all`.
///
/// # Errors
/// At the first that cannot be decoded. Those before it are appended.
pub fn read_into<T: Decode>(bytes: &Bytes, all: &mut Vec<T>) -> Result<(), DecodeError> {
    if !is_batch(bytes) || bytes.len() > LIMIT {
        return decode_whole(bytes, "message").map(|message| all.push(message));
    }
    let mut reader = Reader::shared(bytes);
    reader.u8("batch")?;
    loop {
        all.push(T::decode(&mut reader)?);
        if reader.remaining() == 0 {
            return Ok(());
        }
    }
}

/// What [`read`] reads, and its error at last: for whoever looks at traffic, where speed is no matter.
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
    use super::*;
    use crate::codec::encode_whole;
    use crate::ids::Epoch;
    use crate::message::ClientMessage;

    const fn ask(id: u64) -> ClientMessage {
        ClientMessage::MapRequest { id, held: Epoch(9) }
    }

    fn read(bytes: &[u8]) -> Vec<Option<ClientMessage>> {
        messages(&Bytes::copy_from_slice(bytes)).map(Result::ok).collect()
    }

    #[test]
    fn a_batch_is_a_zero_and_its_messages() {
        let mut bytes = encode_whole(&ask(5)).to_vec();
        assert_eq!(read(&bytes), [Some(ask(5))]);
        push(&mut bytes, &ask(6));
        push(&mut bytes, &ask(7));
        assert_eq!(bytes, [0, 2, 5, 9, 2, 6, 9, 2, 7, 9]);
        assert_eq!(read(&bytes), [5, 6, 7].map(|id| Some(ask(id))));
    }

    #[test]
    fn nothing_is_read_after_what_has_no_meaning() {
        assert_eq!(read(&[]), [None]);
        assert_eq!(read(&[vec![0], [2, 5, 9].repeat(LIMIT / 3 + 1)].concat()), [None], "too long");
        assert_eq!(read(&[0]), [None], "an empty batch");
        assert_eq!(read(&[0, 0, 2, 5, 9]), [None], "a batch in a batch");
        assert_eq!(read(&[2, 5, 9, 2, 6, 9]), [None], "two without the tag");
        assert_eq!(read(&[0, 2, 5, 9, 2, 6]), [Some(ask(5)), None], "cut short");
        assert_eq!(read(&[0, 2, 5, 9, 99, 2, 6, 9]), [Some(ask(5)), None]);
    }

    #[test]
    fn a_batch_is_decoded_ahead_up_to_the_first_error() {
        let ahead = |bytes: &[u8]| {
            let mut all = Vec::<ClientMessage>::new();
            (read_into(&Bytes::copy_from_slice(bytes), &mut all).is_ok(), all)
        };
        assert_eq!(ahead(&[2, 5, 9]), (true, vec![ask(5)]));
        assert_eq!(ahead(&[0, 2, 5, 9, 2, 6, 9]), (true, vec![ask(5), ask(6)]));
        assert_eq!(ahead(&[0, 2, 5, 9, 0, 2, 6, 9]), (false, vec![ask(5)]));
        assert_eq!(ahead(&[vec![0], [2, 5, 9].repeat(LIMIT / 3 + 1)].concat()), (false, Vec::new()));
    }

    #[test]
    fn nothing_is_read_after_what_is_not_taken() {
        let (mut offered, no) = (0, Err(DecodeError::Invalid("here")));
        let end = super::read(&Bytes::from_static(&[0, 2, 5, 9, 2, 6, 9]), |_: &mut ClientMessage| {
            offered += 1;
            no
        });
        assert_eq!((offered, end), (1, no));
    }
}
