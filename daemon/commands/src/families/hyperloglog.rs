//! HyperLogLog counters, which are strings in Redis's format.

mod counter;
mod registers;

use bytes::Bytes;
use haystack_wire::message::data::Expiry;

use crate::buffer::WriteBuffer;
use crate::event_classes::STRING;
use crate::family::Access::{Read, ReadWrite, Write};
use crate::family::Prefetch::Value;
use crate::family::{Definition, Keys, Request, command};
use crate::protocol::{OK, Reply, lowercase, unknown_subcommand};
use counter::Counter;
use registers::{REGISTERS, Registers, estimate, place};

/// A changed counter is compared and patched in blocks of this size.
const BLOCK_BYTES: usize = 256;
/// `PFSELFTEST` adds this many elements, of which a sparse counter holds about half.
const SELF_TEST_ELEMENTS: i64 = 3000;

pub(super) static COMMANDS: &[Definition] = &[
    command("pfadd", -2, Write, Value, add).notifies(STRING, "pfadd"),
    command("pfcount", -2, Read, Value, count).with_keys(Keys::ALL).caching(),
    command("pfdebug", 3, ReadWrite, Value, debug).with_keys(Keys::Between(2, 2)),
    command("pfmerge", -2, ReadWrite, Value, merge).with_keys(Keys::ALL),
    command("pfselftest", 1, Read, Value, self_test).with_keys(Keys::Found(|_| 0..0)),
];

/// Runs `edit` on the counter in the first key, and stores the counter if `edit` returns true. Returns that result.
fn update(
    request: &Request,
    buffer: &mut WriteBuffer,
    edit: impl FnOnce(&mut Counter<'_>, &mut WriteBuffer) -> Result<bool, Reply>,
) -> Result<bool, Reply> {
    let key = &request.keys[0];
    let old = buffer.string(key)?;
    let mut counter = Counter::open(old.as_deref())?;
    if !edit(&mut counter, buffer)? {
        return Ok(false);
    }
    let new = counter.into_bytes();
    request.context.check_value(new.len())?;
    // Whole values would soon exhaust the limit on written bytes in a batch or a script that changes one counter often.
    let changes = old.filter(|old| old.len() == new.len()).map(|old| {
        let blocks = (0..).step_by(BLOCK_BYTES).zip(old.chunks(BLOCK_BYTES).zip(new.chunks(BLOCK_BYTES)));
        // The header is always written, since `WATCH` must notice the command.
        let changed = blocks.filter(|(at, (old, new))| *at == 0 || old != new);
        Vec::from_iter(changed.map(|(at, (_, new))| (at, Bytes::copy_from_slice(new))))
    });
    match changes {
        Some(changes) => changes.into_iter().try_for_each(|(at, block)| buffer.patch(key, at, block))?,
        None => buffer.put(key, new.into(), Expiry::Keep)?,
    }
    buffer.spend(0, 0).map(|()| true)
}

/// Raises registers, and returns whether any was lower.
fn raise_all(
    counter: &mut Counter<'_>,
    buffer: &mut WriteBuffer,
    mut ranks: impl Iterator<Item = (usize, u8)>,
) -> Result<bool, Reply> {
    ranks.try_fold(false, |has_raised, (index, rank)| {
        let mut searched = 0;
        let is_raised = counter.raise(index, rank, &mut searched)?;
        buffer.spend(0, searched as u64).map(|()| has_raised || is_raised)
    })
}

fn add(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let elements = &request.words[2..];
    // Each search of a sparse counter is linear, so a long list of repeated elements must not reach it.
    let mut highest = vec![0; if elements.len() > 8 { REGISTERS } else { 0 }];
    let ranks = elements.iter().map(|element| place(element)).filter(|(index, rank)| {
        highest.get_mut(*index).is_none_or(|highest| std::mem::replace(highest, *rank.max(highest)) < *rank)
    });
    let is_changed = update(request, buffer, |counter, buffer| {
        buffer.spend(0, elements.iter().map(|element| element.len() as u64).sum())?;
        let is_changed = raise_all(counter, buffer, ranks)? || buffer.get(&request.keys[0]).is_none();
        if is_changed {
            counter.outdate_estimate();
        }
        Ok(is_changed)
    })?;
    Ok(Reply::count(is_changed))
}

/// The union of all keys, and whether any of them is dense.
fn union(request: &Request, buffer: &mut WriteBuffer) -> Result<(Registers, bool), Reply> {
    let mut union = [0; REGISTERS];
    let mut has_dense = false;
    for key in &request.keys {
        let Some(value) = buffer.string(key)? else { continue };
        buffer.spend(0, value.len() as u64)?;
        let counter = Counter::open(Some(&value))?;
        counter.add_to(&mut union)?;
        has_dense |= counter.is_dense();
    }
    buffer.spend(0, REGISTERS as u64).map(|()| (union, has_dense))
}

fn count(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    if let [key] = &request.keys[..]
        && let Some(count) = Counter::open(buffer.string(key)?.as_deref())?.cached_estimate()
    {
        return Ok(Reply::Integer(count));
    }
    let count = estimate(&union(request, buffer)?.0);
    if request.writes() {
        update(request, buffer, |counter, _| {
            counter.cache_estimate(count);
            Ok(true)
        })?;
    }
    Ok(Reply::Integer(count))
}

fn merge(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let (union, has_dense) = union(request, buffer)?;
    update(request, buffer, |counter, buffer| {
        if has_dense {
            counter.make_dense()?;
        }
        let own = counter.registers()?;
        raise_all(
            counter,
            buffer,
            union.into_iter().enumerate().filter(|(index, rank)| *rank > own[*index]),
        )?;
        counter.outdate_estimate();
        Ok(true)
    })?;
    buffer.report(&request.keys[0], &[(STRING, "pfadd")]);
    Ok(OK)
}

fn debug(request: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let value =
        buffer.string(&request.keys[0])?.ok_or(Reply::error("ERR The specified key does not exist"))?;
    let counter = Counter::open(Some(&value))?;
    let mut make_dense = || {
        update(
            request,
            buffer,
            |it, _| if it.is_dense() { Ok(false) } else { it.make_dense().map(|()| true) },
        )
    };
    match &*lowercase(&request.words[1]) {
        b"encoding" => Ok(Reply::Status(if counter.is_dense() { "dense" } else { "sparse" }.into())),
        b"todense" => make_dense().map(Reply::count),
        b"getreg" => {
            make_dense()?;
            Ok(Reply::Array(counter.registers()?.iter().map(|rank| Reply::Integer((*rank).into())).collect()))
        }
        _ => Err(unknown_subcommand(&request.words, "ENCODING, GETREG or TODENSE")),
    }
}

/// Checks that both encodings keep their registers, and that the estimate is within five standard errors.
fn self_test(_: &Request, buffer: &mut WriteBuffer) -> Result<Reply, Reply> {
    let mut counter = Counter::open(None)?;
    let mut expected = [0; REGISTERS];
    for count in 1..=SELF_TEST_ELEMENTS {
        let (index, rank) = place(&count.to_le_bytes());
        raise_all(&mut counter, buffer, [(index, rank)].into_iter())?;
        expected[index] = rank.max(expected[index]);
        if count % 500 == 0
            && (counter.registers()? != expected || (estimate(&expected) - count).abs() > count / 25)
        {
            return Err(Reply::error(format!("TESTFAILED the counter is wrong after {count} elements")));
        }
    }
    Ok(OK)
}

#[cfg(test)]
mod tests {
    use haystack_wire::rng::Rng;

    use super::*;

    #[test]
    fn damaged_counters_cause_no_panic() {
        let rng = &mut Rng::from_u64(1);
        for elements in [0, 3, 300, 3000] {
            let mut counter = Counter::open(None).unwrap();
            for (index, rank) in (0..elements).map(|_| place(&rng.u64().to_le_bytes())) {
                counter.raise(index, rank, &mut 0).unwrap();
            }
            let intact = counter.into_bytes();
            for _ in 0..100 {
                let mut bytes = intact.clone();
                bytes[rng.below(intact.len() as u64) as usize] = rng.u64() as u8;
                bytes.resize(intact.len() - 1 + rng.below(3) as usize, rng.u64() as u8);
                let Ok(mut counter) = Counter::open(Some(&bytes)) else { continue };
                let before = counter.registers();
                let index = rng.below(REGISTERS as u64) as usize;
                let rank = 1 + rng.below(51) as u8;
                let raised = counter.raise(index, rank, &mut 0);
                if let Ok(mut expected) = before {
                    assert_eq!(raised.ok(), Some(expected[index] < rank));
                    expected[index] = rank.max(expected[index]);
                    assert!(counter.registers().is_ok_and(|after| after == expected));
                }
            }
        }
    }

    #[test]
    fn extreme_registers_have_an_estimate() {
        assert_eq!([0, 1, 51, 63].map(|rank| estimate(&[rank; REGISTERS])), [0, 23_637, i64::MAX, i64::MAX]);
    }
}
