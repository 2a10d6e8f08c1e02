//! A bank: transfers between accounts in any partitions, and audits of all accounts.

use bytes::Bytes;
use haystack_wire::message::data::{Action, Test, Transaction};

use super::Workload::Bank;
use super::calls::{self, Call, condition, op};
use super::counters::number_in;
use super::io::Io;
use crate::check::{Check, ensure};

pub(crate) const ACCOUNTS: u64 = 6;
/// The overdraft limit of each account. Accounts start empty, so the balances always sum to 0.
const CREDIT: i64 = 100;

pub(crate) fn account(number: u64) -> Bytes {
    format!("b/{number}").into()
}

/// Reads all accounts.
pub(crate) fn audit() -> Transaction {
    calls::all((0..ACCOUNTS).map(|number| op(&account(number), Action::Get)))
}

/// Pays `amount` to each payee, if the payer can afford it.
pub(crate) fn transfer(io: &Io, payer: &Bytes, payees: &[Bytes], amount: i64) -> Transaction {
    let total = amount * payees.len() as i64;
    let credits = payees.iter().map(|payee| op(payee, Action::Increment(amount)));
    Transaction {
        // The second condition always holds. Its unique bound identifies this transfer in the log.
        conditions: vec![
            condition(payer, Test::AtLeast(total - CREDIT)),
            condition(payer, Test::AtMost(i64::MAX - io.unique().cast_signed())),
        ],
        then: credits.chain([op(payer, Action::Increment(-total))]).collect(),
        otherwise: vec![op(payer, Action::Get)],
    }
}

pub(crate) async fn work(mut io: Io) -> Check {
    while io.think().await {
        act(&mut io).await?;
    }
    Ok(())
}

/// Runs a random transfer or read.
pub(crate) async fn act(io: &mut Io) -> Check {
    let mut accounts: Vec<Bytes> = (0..ACCOUNTS).map(account).collect();
    io.dice.shuffle(&mut accounts);
    let payees = io.dice.range(1, 2) as usize;
    let amount = io.dice.range(1, 40).cast_signed();
    let transaction = match io.dice.below(8) {
        0 | 1 => audit(),
        2 => calls::all([op(&accounts[0], Action::Get)]),
        _ => transfer(io, &accounts[0], &accounts[1..=payees], amount),
    };
    io.run(Bank, transaction).await.map(drop)
}

/// Checks that no account exceeds its overdraft limit, and that every audit's balances sum to 0.
pub(super) fn check(calls: &[&Call]) -> Check {
    for call in calls {
        let balances: Vec<i64> = call.reads().map(|(_, item)| number_in(item)).collect();
        let start = call.start;
        let end = call.end;
        ensure!(
            balances.iter().all(|balance| *balance >= -CREDIT),
            Bank,
            "a read from {start} to {end} ns found an account beyond its credit: {balances:?}"
        );
        ensure!(
            balances.len() < ACCOUNTS as usize || balances.iter().sum::<i64>() == 0,
            Bank,
            "an audit from {start} to {end} ns found balances that do not add up to 0: {balances:?}"
        );
    }
    Ok(())
}
