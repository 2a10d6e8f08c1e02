//! The cost of passing a lock among many waiters.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use haystack_client::core::data::{Lease, LeaseState};
use haystack_core::config::StorageLimits;
use haystack_core::mutation::Mutations;

use super::{scenario, spawn, step_until};
use crate::lab;
use crate::operations::io::Driver;
use crate::scenario::MILLIS;

const ROUND_TRIP: u64 = MILLIS;
const SYNC: u64 = MILLIS;

#[test]
#[ignore = "tests/run long"]
fn a_handover_among_many_waiters_takes_two_log_entries_whose_commits_overlap() {
    const WAITERS: usize = 48;
    let mut scenario = scenario(1, Mutations::none());
    let one_way = Duration::from_nanos(ROUND_TRIP / 2);
    scenario.network.link_delay = (one_way, one_way);
    scenario.disk = (SYNC, SYNC);
    scenario.storage.iter_mut().for_each(|storage| storage.limits = StorageLimits::default());
    let sim = &mut lab::start(0, scenario, Mutations::none()).unwrap();
    // The time and the token of each acquisition.
    let acquisitions = Rc::new(RefCell::new(Vec::new()));
    for waiter in 0..WAITERS {
        let acquisitions = Rc::clone(&acquisitions);
        spawn(sim, waiter % 2, move |mut io| async move {
            let owner = Lease::owner("client", waiter as u128);
            let mut driver =
                Driver::new(Lease::new("lock".into(), owner, Duration::from_secs(60), true).unwrap());
            loop {
                match driver.machine.state(io.local()) {
                    LeaseState::Held { fencing_token, .. } => {
                        acquisitions.borrow_mut().push((io.now(), fencing_token));
                        driver.machine.release();
                    }
                    LeaseState::Released => return Ok(()),
                    _ => driver.step(&mut io, u64::MAX).await,
                }
            }
        });
    }
    step_until(sim, "all have had the lock", |_| acquisitions.borrow().len() == WAITERS).unwrap();

    // By the second half, all first attempts have been answered.
    let acquisitions = &acquisitions.borrow()[WAITERS / 2..];
    for [(before, old_token), (after, token)] in acquisitions.array_windows() {
        assert_eq!(token - old_token, 2);
        // One after the other, the release and the acquisition would each need a request, an Accept and a sync.
        assert!(after - before < 2 * (2 * ROUND_TRIP + SYNC), "{} ns", after - before);
    }
}
