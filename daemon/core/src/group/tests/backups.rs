//! The limit on concurrent backups, and how their frozen states are freed.

use haystack_wire::codec::encode_whole;
use haystack_wire::message::backup::{BackupRequest, Step};
use haystack_wire::message::view::Division;

use super::splits::{OLD, id, map};
use super::*;

fn step(alone: &mut Alone, backup: u64, step: Step) -> Outcome {
    alone.ask(RequestBody::Command(encode_whole(&BackupRequest { step, backup, slots: OLD, source: None })))
}

/// Creates a leader with an open backup, then overwrites a key so that the backup must retain the old value.
fn with_saved_value() -> Alone {
    let mut alone = Alone::new(0, 16_383);
    let session = alone.open();
    alone.put(session, 1);
    step(&mut alone, 1, Step::Hold);
    alone.put(session, 2);
    alone
}

#[test]
fn seventeenth_backup_is_refused_until_another_ends() {
    let mut alone = Alone::new(0, 16_383);
    (0..16).for_each(|backup| _ = step(&mut alone, backup, Step::Hold));
    for refused in [Step::Probe, Step::Hold] {
        assert_eq!(step(&mut alone, 16, refused), Outcome::Refused(Refusal::Overloaded));
    }
    step(&mut alone, 15, Step::End);
    step(&mut alone, 16, Step::Hold);
    assert!(alone.group.store().unwrap().overlays().backups().map(|(id, _)| id).eq((0..15).chain([16])));
}

#[test]
fn split_frees_a_backup_incrementally() {
    let mut alone = with_saved_value();
    let division = Some(Division { at: Slot(100), new: GroupId(2) });
    let change =
        Change { plan: PlanId(1), group: GroupId(1), view: ViewId(0), replicas: vec![id(0)], division };
    alone.group.on_map(&map(OLD), &mut alone.sink);
    alone.group.on_change(alone.now, change, &mut alone.sink);
    assert!(!alone.group.has_pieces());
    alone.pass(Duration::from_secs(1));
    assert!(alone.group.has_pieces());
}

#[test]
fn removed_replica_frees_a_backup_incrementally() {
    let steps = |alone: Alone| {
        let mut remains = alone.group.into_remains().remove(0);
        (0..1000).take_while(|_| remains.free(1)).count()
    };
    assert!(steps(with_saved_value()) > steps(Alone::new(0, 16_383)));
}
