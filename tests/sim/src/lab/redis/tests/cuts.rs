//! A stream serves its writers while the rows that a command has cut from it are being freed.

use std::assert_matches;

use haystack_wire::ids::GroupId;
use haystack_wire::message::plan::Order;

use super::*;
use crate::lab::operations::step_until;
use crate::phases::restore_power;
use crate::phases::workloads::{await_unlocked, check_operations};
use crate::redis::replies::number;
use crate::scenario::gateways::default_bulk;
use crate::scenario::operations::Parts;
use crate::world::World;

const ENTRIES: i64 = 600;
/// Each command, with the entries and the pending entries that it leaves.
const CUTS: [(&str, i64, &str); 3] = [
    ("XTRIM x MAXLEN 100", 100, "600"),
    ("XGROUP DELCONSUMER x g a", ENTRIES, "300"),
    ("XGROUP DESTROY x g", ENTRIES, "NOGROUP"),
];

/// A cluster with tiny slices, whose stream `x` has delivered its entries to two consumers in turn.
fn start(seed: u64) -> Cluster {
    let mut scenario = scenario(seed, 1, Mutations::none());
    scenario.parts = Some(Parts { work: 16, bytes: 4096, slice_work: 2 });
    let mut bulk = default_bulk();
    bulk.small.edited_rows = 64;
    scenario.redis.iter_mut().for_each(|gateways| gateways.bulk = Some(bulk));
    let mut sim = lab::start(seed, scenario, Mutations::none()).unwrap();
    run(&mut sim, 0, async |mut io| {
        io.ask(commands("XGROUP CREATE x g 0 MKSTREAM")).await.unwrap();
        for consumer in ["a", "b"].into_iter().cycle().take(ENTRIES as usize / 10) {
            let line = format!("{}XREADGROUP GROUP g {consumer} STREAMS x >", "XADD x * f v; ".repeat(10));
            io.ask(commands(&line)).await.unwrap();
        }
    });
    sim
}

fn is_hiding(world: &World) -> bool {
    world.stores().any(|store| store.collections().is_hiding(b"x"))
}

async fn pending(io: &mut Connection) -> String {
    summary(&io.ask(commands("XPENDING x g")).await.unwrap()).split(' ').take(1).collect()
}

#[test]
#[ignore = "tests/run simulations"]
fn writers_continue_and_see_the_whole_cut() {
    for (seed, (line, entries, left)) in (0..).zip(CUTS) {
        let sim = &mut start(seed);
        let added = Rc::new(RefCell::new(0));
        let counter = Rc::downgrade(&added);
        // The writer makes the command take a latch. It stops when its counter is dropped.
        connect(sim, 1, |mut io| async move {
            while counter.strong_count() > 0 {
                assert_matches!(io.ask(commands("XADD x * f v")).await?, Reply::Bulk(_));
                counter.upgrade().inspect(|added| *added.borrow_mut() += 1);
            }
            Ok(())
        });
        connect(sim, 0, move |mut io| async move { number(&io.ask(commands(line)).await?).map(drop) });
        step_until(sim, "the rows are hidden", is_hiding).unwrap();
        let before = *added.borrow();
        let seen = Rc::new(RefCell::new(None));
        let slot = Rc::clone(&seen);
        connect(sim, 2, |mut io| async move {
            let len = number(&io.ask(commands("XLEN x")).await?)?;
            let pending = pending(&mut io).await;
            slot.replace(Some((len, pending)));
            Ok(())
        });
        step_until(sim, "others are served", |_| *added.borrow() > before + 5 && seen.borrow().is_some())
            .unwrap();
        assert!(is_hiding(&sim.world), "{line}");
        let (len, pending) = seen.take().unwrap();
        assert!((entries..=entries + *added.borrow() + 1).contains(&len) && pending == left, "{line}");
        drop(added);
        await_gateways(sim, "the commands").unwrap();
        await_unlocked(sim).unwrap();
        check_operations(&sim.world).unwrap();
    }
}

#[test]
#[ignore = "tests/run simulations"]
fn hidden_rows_are_freed_after_a_new_leader_a_power_cut_and_a_split() {
    let faults: [fn(&mut Cluster); 3] = [
        |sim| sim.world.kill(sim.world.leading_host()),
        Cluster::black_out,
        |sim| lab::submit_order(sim, &Order::Split { group: GroupId(1) }).unwrap(),
    ];
    for (fault, (line, entries, left)) in faults.into_iter().zip(CUTS) {
        let sim = &mut start(1);
        connect(sim, 0, move |mut io| async move { io.ask(commands(line)).await.map(drop) });
        step_until(sim, "the rows are hidden", is_hiding).unwrap();
        fault(sim);
        restore_power(sim).unwrap();
        await_gateways(sim, "the command").unwrap();
        await_unlocked(sim).unwrap();
        assert!(!is_hiding(&sim.world));
        assert_eq!(ask(sim, 1, commands("XLEN x")), Reply::Integer(entries));
        assert_eq!(run(sim, 2, async |mut io| pending(&mut io).await), left);
        check_operations(&sim.world).unwrap();
    }
}
