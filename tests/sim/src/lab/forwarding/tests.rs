//! The timing of forwarded commands, and their outcomes through splits and restarts.

use haystack_client::core::Client;
use haystack_wire::ids::GroupId;

use super::*;
use crate::phases::restore_power;

fn start(scenario: Scenario) -> Result<Script, Violation> {
    Script::start(1, scenario, Mutations::none())
}

#[test]
fn slow_command_is_not_fenced_and_does_not_disturb_the_client_or_lose_its_session() -> Check {
    let mut script = start(Scenario { session_ttl: Duration::from_secs(2), ..scenario() })?;
    let taken = script.forward(HIGH)?;
    let observe = |core: &Client| (core.answer_time().bound(), core.stats().retries, core.leader(GroupId(1)));
    let before = observe(&script.client(ORIGIN).0.core);
    script.sim.pass(9 * SECONDS)?;
    assert_eq!(script.poll_forwarded(), None);
    script.answer(&taken, Some(REPLY));
    script.expect(taken.op, &Answer::Forwarded(REPLY, None))?;
    assert_eq!(observe(&script.client(ORIGIN).0.core), before);
    Ok(())
}

#[test]
fn unanswered_command_is_fenced_even_if_its_origin_has_given_up() -> Check {
    let mut script = start(scenario())?;
    let awaited = script.forward(HIGH)?;
    let forgotten = script.forward(HIGH)?;
    script.give_up(&forgotten)?;
    script.sim.pass(11 * SECONDS)?;
    script.expect(awaited.op, &Answer::NeverApplies)?;
    for taken in [awaited, forgotten] {
        assert_eq!(
            script.commit(EXECUTOR, &taken, increment(HIGH))?,
            Verdict::Otherwise(vec![OpResult::Number(0)])
        );
    }
    script.finish(HIGH, 0)
}

#[test]
fn command_that_was_held_for_seconds_fails_over_as_quickly_as_a_write() -> Check {
    let mut script = start(scenario())?;
    let taken = script.forward(HIGH)?;
    script.sim.pass(8 * SECONDS)?;
    script.sim.cut_power(&[taken.host]);
    script.execute(EXECUTOR, Request::from(increment(LOW)))?;
    let written = script.sim.world.now();
    script.expect(taken.op, &Answer::NeverApplies)?;
    assert!(script.sim.world.now() - written <= 200 * MILLIS);
    Ok(())
}

#[test]
fn stopped_executor_gets_no_commands_but_can_still_answer() -> Check {
    let mut script = start(scenario())?;
    let taken = script.forward(HIGH)?;
    script.set_executors(false);
    let op = script.submit(ORIGIN, Request::Forward { key: HIGH.into(), payload: Bytes::new() });
    script.expect(op, &Answer::NeverApplies)?;
    script.sim.pass(SECONDS)?;
    script.answer(&taken, Some(REPLY));
    script.expect(taken.op, &Answer::Forwarded(REPLY, None))
}

#[test]
fn receipts_survive_a_split_and_a_blackout_and_commit_across_partitions() -> Check {
    let mut script = start(scenario())?;
    let mut tickets = Vec::new();
    for splits in [true, false] {
        let taken = script.forward(HIGH)?;
        tickets.push(script.give_up(&taken)?);
        let then = [increment(LOW).then, increment(HIGH).then].concat();
        for applies in [true, false] {
            let verdict = script.commit(
                EXECUTOR,
                &taken,
                Transaction { then: then.clone(), ..Transaction::default() },
            )?;
            assert_eq!(matches!(verdict, Verdict::Then(_)), applies);
        }
        if splits {
            split(&mut script.sim)?;
        }
    }
    script.sim.black_out();
    restore_power(&mut script.sim)?;
    tickets.into_iter().try_for_each(|ticket| script.resolve(ticket, &Answer::Forwarded(REPLY, None)))?;
    script.finish(LOW, 2)
}

#[test]
fn command_moves_to_a_new_session_if_its_own_has_expired() -> Check {
    let mut script = start(Scenario { session_ttl: Duration::from_secs(2), ..scenario() })?;
    script.run_ahead()?;
    script.sim.pass(5 * SECONDS)?;
    assert_eq!(script.forward(HIGH)?.forwarded.number.seq, 1);
    Ok(())
}
