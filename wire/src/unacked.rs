//! The keys that keep popped elements for redelivery (daemon/commands/src/unacked.rs).
//!
//! Such a key is a hash tag, the ID of its owner, and the key of the queue. This format is stored.

use std::sync::LazyLock;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use crate::database::UNACKED_PREFIX;
use crate::ids::Slot;
use crate::message::data::Pattern;
use crate::slot::{SLOTS, slot_of};

const TAG_LETTERS: usize = 5;
const TAG_BYTES: usize = UNACKED_PREFIX.len() + TAG_LETTERS + 1;
/// The bytes by which the key of a queue's unacknowledged deliveries is longer than the queue's key.
pub const UNACKED_KEY_OVERHEAD: usize = TAG_BYTES + 16;
/// The first hexadecimal digits in the ID of deliveries that a tool has copied.
const OWNERLESS: &[u8] = b"000000";

/// For each slot, the lowest positive number whose tag lies in that slot.
static TAG_NUMBERS: LazyLock<Vec<u32>> = LazyLock::new(|| {
    // This runs on an event loop. A CRC is linear, so two small tables replace hashing every candidate.
    let slot = |number| slot_of(&numbered_tag(number)).0;
    let low: Vec<_> = (0..256).map(|number| slot(number) ^ slot(0)).collect();
    let mut numbers = vec![0; usize::from(SLOTS)];
    let mut missing = SLOTS;
    let mut number = 0;
    let mut high = slot(0);
    while missing > 0 {
        number += 1;
        if number & 255 == 0 {
            high = slot(number);
        }
        let entry = &mut numbers[usize::from(high ^ low[number as usize & 255])];
        if *entry == 0 {
            *entry = number;
            missing -= 1;
        }
    }
    numbers
});

fn numbered_tag(number: u32) -> [u8; TAG_BYTES] {
    let mut tag = [b'}'; TAG_BYTES];
    let (prefix, rest) = tag.split_at_mut(UNACKED_PREFIX.len());
    prefix.copy_from_slice(UNACKED_PREFIX.as_bytes());
    rest[..TAG_LETTERS].copy_from_slice(&[16, 12, 8, 4, 0].map(|shift| b'a' + (number >> shift & 15) as u8));
    tag
}

/// The start of all delivery keys in a slot.
pub fn unacked_tag(slot: Slot) -> [u8; TAG_BYTES] {
    numbered_tag(TAG_NUMBERS[usize::from(slot.0 % SLOTS)])
}

/// The common start of the delivery keys of all queues with a prefix.
pub fn unacked_prefix(prefix: &[u8]) -> Bytes {
    let slot = Pattern::Prefix(Bytes::copy_from_slice(prefix)).slot();
    slot.map_or_else(|| UNACKED_PREFIX.into(), |slot| Bytes::copy_from_slice(&unacked_tag(slot)))
}

/// The key of the list that holds one owner's deliveries from a queue. It lies in the queue's slot.
pub fn unacked_key(owner: u64, queue: &[u8]) -> Bytes {
    [&unacked_tag(slot_of(queue)), format!("{owner:016x}").as_bytes(), queue].concat().into()
}

/// The key for a copy of the deliveries in `key` that belongs to `queue`. No gateway owns it, so its lease expires. A
/// repeated copy gets the same key.
pub fn ownerless_key(key: &[u8], queue: &[u8]) -> Bytes {
    unacked_key(xxh3_64(key.get(..UNACKED_KEY_OVERHEAD).unwrap_or(key)) >> (4 * OWNERLESS.len()), queue)
}

/// Whether a key comes from [`ownerless_key`].
pub fn is_ownerless(key: &[u8]) -> bool {
    key.get(TAG_BYTES..).is_some_and(|owner| owner.starts_with(OWNERLESS))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::internal::unacked_queue;

    #[test]
    fn each_slot_keeps_the_first_tag_that_lies_in_it() {
        assert!((0..SLOTS).map(Slot).all(|slot| slot_of(&unacked_tag(slot)) == slot));
        for number in 1..=*TAG_NUMBERS.iter().max().unwrap() {
            assert!(TAG_NUMBERS[usize::from(slot_of(&numbered_tag(number)).0)] <= number);
        }
    }

    #[test]
    fn unacked_deliveries_lie_in_the_slot_of_their_queue() {
        for queue in ["", "celery", "queue:{mail}", "{haystack.db01.fa}jobs"].map(str::as_bytes) {
            for key in [unacked_key(7, queue), ownerless_key(&unacked_key(7, b"other"), queue)] {
                assert_eq!((slot_of(&key), unacked_queue(&key)), (slot_of(queue), Some(queue)));
            }
        }
    }
}
