//! Initial members that lost their state directories rejoin the surviving cluster.

use crate::{Survivors, Wipe};

fn rejoin(survivors: Survivors) {
    for (seed, (founders, clean_stop)) in (1..).zip([(1, false), (1, true), (3, false), (3, true)]) {
        let wipe = Wipe { founders, clean_stop, survivors };
        let violation = wipe.play(seed);
        assert!(violation.is_none(), "{wipe:?}: {violation:?}");
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn wiped_initial_members_rejoin_without_seeds() {
    rejoin(Survivors::Running);
}

#[test]
#[ignore = "tests/run simulations"]
fn wiped_initial_members_rejoin_peers_that_restarted_meanwhile() {
    rejoin(Survivors::Restarted);
}

#[test]
#[ignore = "tests/run simulations"]
fn wiped_initial_members_wait_for_paused_seeds() {
    rejoin(Survivors::PausedSeeds);
}
