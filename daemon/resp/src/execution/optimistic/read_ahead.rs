//! Widens one script's demand to the later calls of that script in its optimistic transaction.
//!
//! Suspending a script costs about as much as a whole run of a job queue's script. At first, therefore, only a
//! transaction's first call of each script demands all that it misses. The other calls guess what they can, and most of
//! them miss no key, because the transaction reads ahead for the names that they will probably build.

use bytes::Bytes;
use haystack_commands::buffer::Needs;
use haystack_commands::script::Call;
use haystack_wire::database::Database;
use haystack_wire::message::rows::End;

use super::inputs::Inputs;

/// Only this many of the demanded keys, and of the declared ones, are examined.
const EXAMINED_KEYS_MAX: usize = 16;
/// The most elements that earlier scripts are assumed to have popped.
const POPPED_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 256;

/// The keys that the `later` calls will need, if a demanded name contains a declared key, or an element near the end of a
/// declared list. `call` has made the demand, after `earlier` other scripts.
pub(super) fn keys_ahead(
    inputs: &Inputs,
    needs: &Needs,
    (earlier, call): (usize, &Call),
    later: &[&Call],
) -> Needs {
    let mut ahead = Needs::new();
    let Some(next) = later.first() else { return ahead };
    let element = |at: usize, (end, skip): (End, usize)| {
        inputs.seen.get(&call.keys[at])?.collection.as_ref()?.list_element(end, skip as u64)
    };
    let mut parts = Vec::new();
    for (at, (own, other)) in call.keys.iter().zip(&next.keys).take(EXAMINED_KEYS_MAX).enumerate() {
        parts.extend((own != other).then_some((own, at, None)));
        for end in [End::Front, End::Back].into_iter().filter(|_| own == other) {
            let places = (0..=earlier.min(POPPED_MAX)).map(|skip| (end, skip));
            parts.extend(places.map_while(|place| Some((element(at, place)?, at, Some(place)))));
        }
    }
    parts.retain(|(part, ..)| !part.is_empty());
    parts.sort_by_key(|(part, _, place)| (std::cmp::Reverse(part.len()), place.map(|(_, skip)| skip)));
    let new = needs.iter().filter(|(key, _)| key.len() <= NAME_BYTES_MAX && !inputs.seen.contains_key(*key));
    for (key, need) in new.take(EXAMINED_KEYS_MAX) {
        let found =
            parts.iter().find_map(|it| Some((key.windows(it.0.len()).rposition(|part| part == it.0)?, *it)));
        let Some((start, (own, at, place))) = found else { continue };
        for (distance, call) in (1..).zip(later) {
            let part = place.map_or(call.keys.get(at), |(end, skip)| element(at, (end, skip + distance)));
            let Some(part) = part.filter(|part| part.len() <= NAME_BYTES_MAX) else { break };
            let name = Bytes::from([&key[..start], part, &key[start + own.len()..]].concat());
            // A key of another database would send the transaction's messages through another mailbox, out of order.
            if Database::split(&name).0 == Database::split(key).0 && call.may_use(&name) {
                ahead.insert(name, need.without_rows());
            }
        }
    }
    ahead
}
