//! Round trips of all messages, and decoder robustness against invalid input.

mod arbitrary;
mod golden;

use core::fmt::Debug;

use bytes::{Bytes, BytesMut};
use proptest::collection::vec;
use proptest::prelude::*;

use super::broadcast::{Entry, EntryKind};
use super::client::{
    BorrowedChange, BorrowedExpect, BorrowedWrite, Command, Expect, Request, RequestBody, Write, WriteRequest,
};
use super::data::{Call, Decision};
use super::query::Query;
use super::{ClientMessage, PeerMessage, ReplyMessage, ServerMessage};
use crate::codec::{Decode, DecodeError, Encode, decode_whole, encode_whole};
use crate::rope::{Rope, SHARED_MIN};
use crate::storage::{CheckpointFrame, Manifest, Record};

fn read<T: Decode>(bytes: &Bytes) -> Result<T, DecodeError> {
    decode_whole(bytes, "message")
}

fn shared_parts(value: &impl Encode) -> Vec<Bytes> {
    let mut rope = Rope::default();
    value.encode_shared(&mut rope);
    rope.into_parts()
}

/// Asserts that the value round-trips, that `encoded_len` is exact, and that truncated encodings are rejected.
fn assert_round_trip<T: Encode + Decode + PartialEq + Debug>(value: &T) {
    let bytes = encode_whole(value);
    assert_eq!(bytes.len(), value.encoded_len(), "{value:?}");
    assert_eq!(shared_parts(value).concat(), bytes);
    assert_eq!(read::<T>(&bytes).as_ref(), Ok(value));
    let mut longer = BytesMut::from(&bytes[..]);
    longer.extend_from_slice(&[0]);
    assert_eq!(read::<T>(&longer.freeze()), Err(DecodeError::Trailing("message")));
    let step = bytes.len() / 64 + 1;
    for len in (0..bytes.len()).step_by(step) {
        assert!(read::<T>(&bytes.slice(..len)).is_err(), "{len} bytes of {value:?}");
    }
}

/// Asserts that `bytes` is rejected, or decodes to a value that round-trips in at most as many bytes.
fn survives<T: Encode + Decode + PartialEq + Debug>(bytes: &Bytes) {
    if let Ok(value) = read::<T>(bytes) {
        let again = encode_whole(&value);
        assert!(again.len() <= bytes.len());
        assert_eq!(read::<T>(&again), Ok(value));
    }
}

fn all_survive(bytes: &Bytes) {
    survives::<PeerMessage>(bytes);
    survives::<ClientMessage>(bytes);
    survives::<ServerMessage>(bytes);
    survives::<Command>(bytes);
    survives::<Call>(bytes);
    survives::<Query>(bytes);
    survives::<Decision>(bytes);
    survives::<Record>(bytes);
    survives::<Manifest>(bytes);
    survives::<CheckpointFrame>(bytes);
    assert_eq!(BorrowedWrite::of(bytes).map(owned), read::<Command>(bytes).ok().filter(is_write));
}

fn is_write(command: &Command) -> bool {
    matches!(command, Command::Write { .. })
}

/// Converts a borrowed write to the equivalent owned command.
fn owned(write: BorrowedWrite<'_>) -> Command {
    let own = Bytes::copy_from_slice;
    let BorrowedWrite { session, seq, ack_below, change } = write;
    let write = match change {
        BorrowedChange::Put { key, value } => Write::Put { key: own(key), value: own(value) },
        BorrowedChange::Delete { key } => Write::Delete { key: own(key) },
        BorrowedChange::Cas { key, expect, value } => {
            let expect = match expect {
                BorrowedExpect::Absent => Expect::Absent,
                BorrowedExpect::Value(value) => Expect::Value(own(value)),
                BorrowedExpect::Version(version) => Expect::Version(version),
            };
            Write::Cas { key: own(key), expect, value: own(value) }
        }
    };
    assert_eq!(write.key(), change.key());
    Command::Write { session, seq, ack_below, write }
}

/// `bytes` with each `(position, XOR mask)` applied.
fn mutated(bytes: &[u8], changes: &[(usize, u8)]) -> Bytes {
    let mut bytes = bytes.to_vec();
    for (at, bits) in changes {
        let len = bytes.len().max(1);
        if let Some(byte) = bytes.get_mut(at % len) {
            *byte ^= bits;
        }
    }
    Bytes::from(bytes)
}

proptest! {
    #![proptest_config(crate::seeded(600))]

    #[test]
    fn peer_messages_round_trip(message in arbitrary::peer_message()) {
        assert_round_trip(&message);
    }

    #[test]
    fn client_messages_round_trip(message in arbitrary::client_message()) {
        assert_round_trip(&message);
    }

    #[test]
    fn server_messages_round_trip(message in arbitrary::server_message()) {
        assert_round_trip(&message);
    }

    #[test]
    fn commands_round_trip(command in arbitrary::command()) {
        assert_round_trip(&command);
    }

    #[test]
    fn stored_values_round_trip(
        record in arbitrary::storage::record(),
        manifest in arbitrary::storage::manifest(),
        frame in arbitrary::storage::checkpoint_frame(),
    ) {
        assert_round_trip(&record);
        assert_round_trip(&manifest);
        assert_round_trip(&frame);
    }

    #[test]
    fn borrowed_write_encodes_like_the_owned_request(
        request in arbitrary::request(),
        command in arbitrary::command(),
    ) {
        if let Command::Write { session, seq, ack_below, write } = &command {
            let Request { id, group, history, .. } = request;
            let session = *session; let seq = *seq; let ack_below = *ack_below;
            let borrowed = WriteRequest { id, group, history, session, seq, ack_below, write };
            let mut out = BytesMut::new();
            borrowed.encode(&mut out);
            prop_assert_eq!(borrowed.encoded_len(), out.len());
            prop_assert_eq!(shared_parts(&borrowed).concat(), out.to_vec());
            let body = RequestBody::Command(RequestBody::command(&command));
            let message = ClientMessage::Request(Request { id, group, history, body });
            prop_assert_eq!(out.freeze(), encode_whole(&message));
        }
    }

    #[test]
    fn borrowed_reply_encodes_like_the_owned_message(reply in arbitrary::reply()) {
        let bytes = encode_whole(&ReplyMessage(&reply));
        prop_assert_eq!(ReplyMessage(&reply).encoded_len(), bytes.len());
        prop_assert_eq!(shared_parts(&ReplyMessage(&reply)).concat(), bytes.to_vec());
        prop_assert_eq!(bytes, encode_whole(&ServerMessage::Reply(reply)));
    }

    #[test]
    fn heartbeat_sizes_stay_within_declared_bounds(heartbeat in arbitrary::group_heartbeat()) {
        let len = heartbeat.encoded_len();
        prop_assert!((super::election::HEARTBEAT_MIN..=super::election::HEARTBEAT_MAX).contains(&len));
    }

    #[test]
    fn mutated_messages_are_rejected_or_round_trip(
        peer in arbitrary::peer_message(),
        client in arbitrary::client_message(),
        server in arbitrary::server_message(),
        command in arbitrary::command(),
        changes in vec((any::<usize>(), 1..=255_u8), 1..4),
    ) {
        survives::<PeerMessage>(&mutated(&encode_whole(&peer), &changes));
        survives::<ClientMessage>(&mutated(&encode_whole(&client), &changes));
        survives::<ServerMessage>(&mutated(&encode_whole(&server), &changes));
        survives::<Command>(&mutated(&encode_whole(&command), &changes));
    }
}

proptest! {
    #![proptest_config(crate::seeded(4000))]

    #[test]
    fn random_bytes_are_rejected_or_round_trip_in_every_decoder(bytes in vec(any::<u8>(), 0..300)) {
        all_survive(&Bytes::from(bytes));
    }

    #[test]
    fn random_bytes_after_valid_tags_are_rejected_or_round_trip(
        tags in vec(prop_oneof![1..23_u8, 1..64_u8], 1..6),
        bytes in vec(prop_oneof![3 => 0..4_u8, 1 => any::<u8>()], 0..120),
    ) {
        all_survive(&Bytes::from([tags, bytes].concat()));
    }
}

/// Feeds every single-bit flip and every truncation of each golden message to all decoders.
#[test]
fn decoders_survive_bit_flips_and_truncation_of_golden_messages() {
    for bytes in golden::all_bytes() {
        for bit in 0..bytes.len() * 8 {
            all_survive(&mutated(&bytes, &[(bit / 8, 1 << (bit % 8))]));
        }
        for len in 0..bytes.len() {
            all_survive(&bytes.slice(..len));
        }
    }
}

#[test]
fn unknown_message_tags_are_rejected() {
    for tag in [0, 50, 64, 255] {
        let bytes = Bytes::from(vec![tag; 64]);
        assert_eq!(read::<PeerMessage>(&bytes), Err(DecodeError::Invalid("PeerMessage")));
        assert_eq!(read::<ClientMessage>(&bytes), Err(DecodeError::Invalid("ClientMessage")));
        assert_eq!(read::<ServerMessage>(&bytes), Err(DecodeError::Invalid("ServerMessage")));
        assert_eq!(read::<Command>(&bytes), Err(DecodeError::Invalid("Command")));
    }
}

#[test]
fn decoded_entry_bodies_point_into_the_message_buffer() {
    let message = golden::accept(vec![
        Entry { kind: EntryKind::Command, body: Bytes::from_static(b"needle") },
        Entry { kind: EntryKind::StopSign, body: Bytes::from_static(b"stop") },
    ]);
    let bytes = encode_whole(&message);
    let PeerMessage::Broadcast { message, .. } = read(&bytes).unwrap() else { panic!("not a broadcast") };
    let super::broadcast::BroadcastMessage::Accept { entries, .. } = message else { panic!("not an Accept") };
    let whole = bytes.as_ptr_range();
    for entry in entries.iter() {
        assert!(whole.contains(&entry.body.as_ptr()));
    }
}

#[test]
fn long_values_and_entries_are_shared_by_requests_replies_and_log_records() {
    use super::client::{Outcome, Reply, Versioned};
    use crate::ids::{GroupId, HistoryId, LogIndex, SessionId, Version};

    fn assert_shares(message: &impl Encode, long: &Bytes) {
        let parts = shared_parts(message);
        assert!(parts.concat() == encode_whole(message));
        assert!(parts.iter().any(|part| core::ptr::eq(&**part, &**long)));
    }
    let value = Bytes::from(vec![7; SHARED_MIN]);
    let id = 1;
    let group = GroupId(1);
    let history = HistoryId(0);
    let index = LogIndex(2);
    let write = &Write::Put { key: "k".into(), value: value.clone() };
    let session = SessionId { group, index };
    assert_shares(&WriteRequest { id, group, history, session, seq: 1, ack_below: 1, write }, &value);
    let request = Request { id, group, history, body: RequestBody::Command(value.clone()) };
    assert_shares(&PeerMessage::Forward { token: super::ForwardToken(1), request }, &value);
    let found = Some(Versioned { value: value.clone(), version: Version { group, index } });
    assert_shares(
        &ReplyMessage(&Reply { id, hint: None, outcome: Outcome::Read { at: index, found } }),
        &value,
    );
    let entries = super::broadcast::Entries::from_iter([Entry { kind: EntryKind::Command, body: value }]);
    let bytes = entries.bytes().clone();
    assert_shares(&Record::Append { stream: 1, first: index, chain: 0, decided: index, entries }, &bytes);
}

#[test]
fn entry_of_100_bytes_has_2_bytes_of_overhead() {
    let entry = Entry { kind: EntryKind::Command, body: Bytes::from(vec![7; 100]) };
    assert_eq!(entry.encoded_len(), 102);
}

#[test]
fn largest_log_entry_and_snapshot_piece_each_fit_in_a_message() {
    let body = Bytes::from(vec![7; super::broadcast::ENTRY_LIMIT]);
    let accept = golden::accept(vec![Entry { kind: EntryKind::Command, body: body.clone() }]);
    assert!(accept.encoded_len() <= super::MESSAGE_LIMIT);
    assert_eq!(read(&encode_whole(&accept)), Ok(accept));
    let key = Bytes::from(vec![7; super::client::KEY_LIMIT]);
    let chunk = PeerMessage::SnapshotPiece {
        group: golden::GROUP,
        snapshot: golden::SNAPSHOT,
        mark: 1 << 40,
        rest: Some(super::snapshot::Part::Records { from: key.clone(), until: Some(key) }),
        bytes: Bytes::from(vec![7; super::PIECE_LIMIT]),
    };
    assert!(chunk.encoded_len() <= super::MESSAGE_LIMIT);
    assert_eq!(read(&encode_whole(&chunk)), Ok(chunk));
}

#[test]
fn partition_map_with_maximum_nodes_and_groups_fits_in_a_message() {
    let map = golden::full_map();
    let message = ServerMessage::Map { id: 1, map: Some(map) };
    assert!(message.encoded_len() < super::MESSAGE_LIMIT / 8);
    assert_eq!(read(&encode_whole(&message)), Ok(message));
}

#[test]
fn batch_tag_starts_no_message() {
    let batch = Bytes::from_static(&[0, 2, 5, 9]);
    assert!(crate::batch::is_batch(&batch));
    assert_eq!(decode_whole::<PeerMessage>(&batch, "m"), Err(DecodeError::Invalid("PeerMessage")));
    assert_eq!(decode_whole::<ClientMessage>(&batch, "m"), Err(DecodeError::Invalid("ClientMessage")));
    assert_eq!(decode_whole::<ServerMessage>(&batch, "m"), Err(DecodeError::Invalid("ServerMessage")));
}
