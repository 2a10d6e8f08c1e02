//! Arbitrary transactions and plain operations on a few keys. The reference log and the watchers check them.

use bytes::Bytes;
use haystack_client::core::Operation;
use haystack_kit::Dice;
use haystack_wire::message::data::{Action, Expiry, Op, Test, Transaction};

use super::Workload::Mixed;
use super::calls::{self, condition, op};
use super::io::Io;
use crate::check::Check;

const KEYS: u64 = 8;

pub(super) fn key(dice: &mut Dice) -> Bytes {
    format!("m/n{}", dice.below(KEYS)).into()
}

fn value(io: &mut Io) -> Bytes {
    let number = io.unique();
    match io.dice.below(16) {
        0 => (i64::MAX - io.dice.below(3).cast_signed()).to_string().into(),
        1 | 2 => crate::value::encode(number, io.dice.magnitude(8, 4_000) as usize),
        _ => number.to_string().into(),
    }
}

pub(super) fn expiry(dice: &mut Dice) -> Expiry {
    let after = Expiry::After(dice.magnitude(1, 2_000));
    dice.pick(&[Expiry::Keep, Expiry::Never, after, after]).unwrap_or(after)
}

fn ops(io: &mut Io, most: u64) -> Vec<Op> {
    let count = io.dice.range(0, most);
    let draw = |_| {
        let action = match io.dice.below(9) {
            0 => Action::Get,
            1 => Action::Inspect,
            2 => Action::Delete,
            3 => Action::Increment(io.dice.range(0, 6).cast_signed() - 2),
            4 => Action::Expire(expiry(&mut io.dice)),
            5 => Action::Touch(expiry(&mut io.dice)),
            _ => Action::Put { value: value(io), expiry: expiry(&mut io.dice) },
        };
        op(&key(&mut io.dice), action)
    };
    (0..count).map(draw).collect()
}

pub(super) async fn work(mut io: Io) -> Check {
    while io.think().await {
        let key = key(&mut io.dice);
        let transaction = match io.dice.below(12) {
            0 => calls::all([op(&key, Action::Get)]),
            1 => calls::all([op(&key, Action::Delete)]),
            2 | 3 => calls::all([op(&key, calls::put(value(&mut io)))]),
            4 => calls::cas(&key, Test::Absent, value(&mut io)),
            5 => {
                scan(&mut io).await;
                continue;
            }
            _ => {
                let tests = [Test::Absent, Test::Present, Test::AtLeast(1), Test::AtMost(1_000)];
                let conditions = vec![condition(&key, tests[io.dice.index(tests.len())].clone())];
                Transaction { conditions, then: ops(&mut io, 4), otherwise: ops(&mut io, 2) }
            }
        };
        io.run(Mixed, transaction).await?;
    }
    Ok(())
}

/// Scans one page of a random partition, starting at a random workload's key prefix. The answer is checked only against
/// the reference log.
async fn scan(io: &mut Io) {
    let map = io.map().await;
    let slots = map.partitions[io.dice.index(map.partitions.len())].slots();
    let after = io.dice.pick(&["b", "e", "m"]).map(Bytes::from);
    let timeout = io.timeout();
    if io.ask(Operation::Scan { slots, after, limit: 200 }.into(), timeout).await.is_ok() {
        io.count("scans");
    }
}
