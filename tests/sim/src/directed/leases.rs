//! Lease schedules: in each, a new leader writes and then the isolated old leader receives a read.

use haystack_core::broadcast::Limits;
use haystack_core::mutation::Mutations;

use super::consensus::{hold_if, is_heartbeat_reply, lose_if};
use super::script::Script;
use crate::check::{Check, ensure};

/// Elects replica 1 and completes a write there, unnoticed by replica 0.
pub(super) fn write_at_new_leader(script: &mut Script) -> Check {
    script.elect(1)?;
    script.write(1, 1)?;
    ensure!(script.is_answered(), Live, "the write was not decided despite a connected majority");
    Ok(())
}

/// A follower must not promise to another candidate while a lease that it granted is valid.
pub(super) fn a_promise_that_is_lent(mutations: Mutations) -> Check {
    let mut script = Script::leased(mutations, 0)?;
    script.write(0, 1)?;
    script.link_only(&[1, 2]);
    script.name_successor(1)?;
    write_at_new_leader(&mut script)?;
    script.read(0)?;
    script.end()
}

/// A heartbeat reply that is delayed beyond the lease duration must not extend the lease.
pub(super) fn a_lease_that_comes_late(mutations: Mutations) -> Check {
    let mut script = Script::leased(mutations, 0)?;
    script.write(0, 1)?;
    script.filter(|packet| hold_if(packet.to == 0 && is_heartbeat_reply(packet)));
    script.run_until(|script| script.held() >= 2)?;
    script.link_only(&[1, 2]);
    write_at_new_leader(&mut script)?;
    script.release()?;
    script.read(0)?;
    script.end()
}

/// The leader must allow for a lease expiring earlier on a follower's faster clock.
pub(super) fn a_lease_by_a_slow_clock(mutations: Mutations) -> Check {
    let mut script = Script::leased(mutations, 30)?;
    script.write(0, 1)?;
    script.link_only(&[1, 2]);
    write_at_new_leader(&mut script)?;
    script.read(0)?;
    script.end()
}

/// A leader that hands over must stop using its lease at once, even if it never hears from its successor.
pub(super) fn a_lease_given_back(mutations: Mutations) -> Check {
    let mut script = Script::leased(mutations, 0)?;
    script.write(0, 1)?;
    script.filter(|packet| lose_if(packet.to == 0));
    script.hand_over(0, 1)?;
    ensure!(script.group(1).leads(), Live, "the successor did not take over immediately");
    write_at_new_leader(&mut script)?;
    script.read(0)?;
    script.end()
}

/// A lease must be checked against a clock reading taken after the request arrived.
pub(super) fn a_read_after_standing_still(mutations: Mutations) -> Check {
    let mut script = Script::leased(mutations, 0)?;
    script.write(0, 1)?;
    let before_pause = script.now();
    script.link_only(&[1, 2]);
    write_at_new_leader(&mut script)?;
    script.read_with_clock(0, before_pause)?;
    script.end()
}

/// A leader whose setting is raised must not rely on its short leases for longer.
pub(super) fn a_lease_that_is_lengthened(mutations: Mutations) -> Check {
    let mut script = Script::new(3, Limits::default(), mutations)?;
    script.set_lease(0, 200)?;
    script.write(0, 1)?;
    script.run(1_200)?;
    script.link_only(&[1, 2]);
    script.read(0)?;
    ensure!(script.is_answered(), Live, "the leader has obtained no lease");
    script.set_lease(0, 1_000)?;
    // The followers' leases end.
    script.only_awake(&[1, 2]);
    script.run(210)?;
    script.name_successor(1)?;
    write_at_new_leader(&mut script)?;
    script.read(0)?;
    script.end()
}
