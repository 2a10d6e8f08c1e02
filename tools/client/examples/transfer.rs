//! Concurrent transfers between accounts: `cargo run -p haystack-client --example transfer -- HOST:PORT...`
//!
//! The accounts may be in different partitions. No account is overdrawn, and the total never changes.

use std::error::Error;

use haystack_client::{Client, ClientError, Condition, Op, Options, Resolution, Txn};
use tokio::task::JoinSet;

const ACCOUNTS: [&str; 3] = ["account/alice", "account/bob", "account/carol"];

fn main() -> Result<(), Box<dyn Error>> {
    tokio::runtime::Builder::new_current_thread().build()?.block_on(run())
}

async fn run() -> Result<(), Box<dyn Error>> {
    let client = Client::connect(Options::new(std::env::args().skip(1))).await?;
    client.txn(ACCOUNTS.iter().map(|account| Op::put(account, "100")).collect()).await?;

    let mut transfers = JoinSet::new();
    for n in 0..30 {
        let client = client.clone();
        let from = ACCOUNTS[n % 3];
        let to = ACCOUNTS[(n + 1) % 3];
        transfers.spawn(async move { transfer(&client, from, to, 5 * n as i64).await });
    }
    let mut done = 0;
    while let Some(moved) = transfers.join_next().await {
        done += u32::from(moved??);
    }
    println!("{done} of 30 transfers had sufficient funds");

    // One transaction reads all accounts at the same instant.
    let audit = client.txn(ACCOUNTS.iter().map(Op::get).collect()).await?;
    let balances: Vec<i64> = audit.results.iter().filter_map(|result| result.record()?.number()).collect();
    println!("balances {balances:?}, total {}", balances.iter().sum::<i64>());
    Ok(())
}

/// Returns whether the money was moved.
async fn transfer(client: &Client, from: &str, to: &str, amount: i64) -> Result<bool, ClientError> {
    let txn = Txn::new()
        .when(Condition::at_least(from, amount))
        .then(Op::incr(from, -amount))
        .then(Op::incr(to, amount));
    loop {
        let error = match client.txn(txn.clone()).await {
            Ok(outcome) => return Ok(outcome.succeeded),
            Err(error) => error,
        };
        // Repeating a transfer of unknown outcome could pay twice, so first find out whether it was applied.
        let Some(ticket) = error.ticket() else { return Err(error) };
        match client.resolve(ticket).await? {
            Resolution::Applied(outcome) => return Ok(outcome.succeeded),
            Resolution::NeverApplies => {}
            _ => return Err(error),
        }
    }
}
