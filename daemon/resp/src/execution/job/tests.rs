//! Jobs of a gateway that assumes feature level 3, with scripted answers.

use haystack_client_core::{Client, Config};
use haystack_wire::ids::{LogIndex, Version};
use haystack_wire::message::data::{Item, Observed, OpResult, Response, UNCOMMITTED, Verdict};
use haystack_wire::rng::Rng;

use super::*;
use crate::commands::native::{Change, Native, Output};
use crate::commands::op::Op;
use crate::execution::unit::Step;
use crate::limits::TIMEOUT;

fn item(value: &'static str, index: u64) -> Item {
    Item {
        value: value.into(),
        version: Version { index: LogIndex(index), ..UNCOMMITTED },
        ttl_ms: None,
        date: None,
    }
}

/// Runs a read whose key changes before each request. Returns whether a locking read that finds `value` ends the job.
fn ends_with_locking_read(output: Output, value: &'static str) -> bool {
    let now = Instant::ZERO;
    let mut rng = Rng::from_u64(1);
    let client = Client::new(Config::new(vec![([127, 0, 0, 1], 7400).into()]), now, rng.fork()).unwrap();
    let backend = &mut Backend::new(client, rng, Default::default(), Default::default());
    backend.has_collections = false;
    let cx = &mut Context { now, backend, contended: &mut Cache::default() };
    let op = Op::Native(Native::new("k".into(), Change::None, output));
    let unit = Unit { is_queued: true, ..Unit::new(ConnectionId(1), vec![Step::Op(op)], now + TIMEOUT) };
    let mut job = Job::new(1, now, vec![unit], Limits::ONE_ENTRY);
    job.start(cx).unwrap();
    // A round of two requests needs validation.
    job.handle_answer(cx, 0, Err(Failure::Split)).unwrap();
    for (part, index) in [(1, 1), (0, 2)] {
        let keys = vec![Observed::Present(item("old", index))];
        let response = Response::Observed { at: LogIndex(index + 1), keys };
        job.handle_answer(cx, part, Ok(Answer::Response(response))).unwrap();
    }
    assert!(matches!(job.phase, Phase::Locking));
    let verdict = Verdict::Then(vec![OpResult::Got(Some(item(value, 3)))]);
    matches!(
        job.handle_answer(cx, 0, Ok(Answer::Executed { at: UNCOMMITTED, verdict })).unwrap(),
        Progress::Done
    )
}

#[test]
fn a_locking_read_of_a_new_empty_value_suffices_only_if_the_type_does_not_matter() {
    assert!(ends_with_locking_read(Output::Values, "new"));
    assert!(ends_with_locking_read(Output::Count, ""));
    assert!(!ends_with_locking_read(Output::Values, ""));
    assert!(!ends_with_locking_read(Output::Type, ""));
}
