//! Writes that a leader declines.

use std::assert_matches;

use haystack_wire::message::blind_write::{BlindWrite, Elements};
use haystack_wire::message::client::{Decline, Expect};
use haystack_wire::message::download::LONG_VALUE;
use haystack_wire::message::flush::Flush;

use super::*;

fn blind_write() -> Request {
    Request::Add(BlindWrite::new(key(0), Elements::Members(vec!["m".into()])))
}

#[test]
fn a_write_that_is_refused_after_a_lost_attempt_fails_only_once_it_is_fenced() {
    let flush = Request::Flush(Flush::new(Slot(0), []).unwrap(), None);
    let refusal = Refusal::Declined(Decline::BlindWrite);
    for request in [blind_write(), flush, Operation::put(key(0), "v").into(), increment(&[0])] {
        let mut sim = ClientSim::ready(1);
        sim.daemons[0].script = [Act::Serve, Act::Ignore, Act::Refuse(refusal.clone())].into();
        assert_eq!(sim.request(request, 5000), Err(Error::Refused(refusal.clone())));
        let RequestBody::Command(last) = &sim.daemons[0].seen[3].body else { panic!("no command") };
        assert_matches!(decode_whole(last, "Command"), Ok(Command::Resolve { .. }));
    }
}

#[test]
fn a_swap_that_meets_a_long_value_after_a_lost_attempt_goes_on_as_a_transaction() {
    let mut sim = ClientSim::ready(1);
    sim.client.allow_large_writes();
    sim.daemons[0].script = [Act::Serve, Act::Ignore, Act::Refuse(LONG_VALUE), Act::Serve].into();
    // Only the transaction's read can meet this refusal.
    sim.daemons[0].default_act = Act::Refuse(Refusal::Forbidden);
    let swap = Operation::cas(key(0), Expect::Absent, "v");
    assert_eq!(sim.request(swap.into(), 5000), Err(Error::Refused(Refusal::Forbidden)));
}
