//! Transfers across partitions are atomic, isolated and applied exactly once.

use haystack_client::{BlockingClient, Condition, Op, Txn};

use super::{Worker, numbers, spread_keys};

const ACCOUNTS: usize = 8;
const OPENING_BALANCE: i64 = 100;

/// The net effect of one client's transfers on each account.
pub(super) type Ledger = [i64; ACCOUNTS];

fn keys() -> Vec<String> {
    spread_keys("ops/account/", ACCOUNTS as u16)
}

pub(super) fn open(client: &BlockingClient) {
    client.txn(keys().iter().map(|key| Op::incr(key, OPENING_BALANCE)).collect()).unwrap();
}

pub(super) fn transfer(mut worker: Worker) -> Ledger {
    let keys = keys();
    let mut ledger = Ledger::default();
    while worker.keep_running() {
        let from = worker.rng.below(ACCOUNTS as u64) as usize;
        // Pick a payee at least a quarter of the slots away, so that the transfer crosses partitions in a cluster that
        // has four.
        let to = (from + 2 + worker.rng.below(ACCOUNTS as u64 - 3) as usize) % ACCOUNTS;
        let amount = 1 + worker.rng.below(50) as i64;
        let txn = Txn::new()
            .when(Condition::at_least(&keys[from], amount))
            .then(Op::incr(&keys[from], -amount))
            .then(Op::incr(&keys[to], amount));
        if worker.settle(txn).is_some_and(|outcome| outcome.succeeded) {
            ledger[from] -= amount;
            ledger[to] += amount;
            worker.count("transfers");
        }
    }
    ledger
}

pub(super) fn audit(worker: Worker) {
    let keys = keys();
    while worker.keep_running() {
        let balances = numbers(&worker.client, &keys);
        assert_eq!(balances.iter().sum::<i64>(), OPENING_BALANCE * ACCOUNTS as i64, "{balances:?}");
        assert!(balances.iter().all(|balance| *balance >= 0), "{balances:?}");
        worker.count("audits");
    }
}

pub(super) fn check(client: &BlockingClient, ledgers: &[Ledger]) {
    let balance =
        |account| OPENING_BALANCE + ledgers.iter().map(|ledger: &Ledger| ledger[account]).sum::<i64>();
    let expected: Vec<i64> = (0..ACCOUNTS).map(balance).collect();
    assert_eq!(numbers(client, &keys()), expected, "the balances differ from the acknowledged transfers");
}
