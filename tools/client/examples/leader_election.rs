//! Leader election: `cargo run -p haystack-client --example leader_election -- NAME HOST:PORT...`
//!
//! Start it twice with different names. Kill the leader, and the other one takes over within three seconds.

use std::error::Error;
use std::time::Duration;

use haystack_client::{BlockingClient, LockOptions, Op, Options, Txn};

fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let name = args.next().ok_or("usage: leader_election NAME HOST:PORT...")?;
    let client = BlockingClient::connect(Options::new(args))?;
    let options = LockOptions::new().ttl(Duration::from_secs(3)).label(&name);
    loop {
        println!("{name} is a candidate");
        let lock = client.lock("election/leader", options.clone())?;
        println!("{name} leads with token {}", lock.fencing_token());
        loop {
            // The fence rejects this write if another process has become leader, even if this one does not know yet.
            let work = Txn::new().when(lock.fence()).then(Op::put("election/last-worker", &name));
            match client.txn(work) {
                Ok(outcome) if !outcome.succeeded => break,
                Ok(_) => {}
                Err(error) => eprintln!("{error}"),
            }
            if lock.wait_lost(Duration::from_secs(1)) {
                break;
            }
        }
        println!("{name} no longer leads");
    }
}
