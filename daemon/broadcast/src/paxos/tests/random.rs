//! Random faults on three and five replicas. Checks safety throughout, and progress once the network heals.

use std::time::Duration;

use haystack_instrument::mutation::Mutations;
use haystack_kit::{Faults, scaled};
use haystack_wire::rng::Rng;

use super::super::Role;
use super::harness::{BroadcastSim, Counted, HEALTHY, STOP, tiny};

/// The mix of faults and actions in one run. The `f64` fields are probabilities.
#[derive(Clone, Copy, Debug)]
pub(super) struct Chaos {
    pub(super) count: usize,
    pub(super) faults: Faults,
    lazy_flush: f64,
    fetch_loss: f64,
    empties: bool,
    pub(super) actions: u64,
    pub(super) lead: f64,
    pub(super) cut: f64,
    pub(super) crash: f64,
    /// Probability of proposing a stop-sign late in the run.
    pub(super) stop: f64,
    /// Whether crashed replicas restart with their old ID but no state, violating the protocol.
    pub(super) amnesia: bool,
    /// Whether replicas reuse ballots, violating rule 8.
    pub(super) reuse: bool,
}

impl Chaos {
    /// Draws a different mix of faults for each seed (swarm testing).
    pub(super) fn draw(rng: &mut Rng) -> Self {
        let mut pick = |choices: &[f64]| choices[rng.below(choices.len() as u64) as usize];
        let faults = Faults {
            loss: pick(&[0.0, 0.02, 0.1, 0.3]),
            duplication: pick(&[0.0, 0.1, 0.4]),
            jitter: Duration::from_micros(pick(&[1000.0, 10_000.0, 60_000.0, 250_000.0]) as u64),
            fifo: pick(&[0.0, 0.0, 1.0]) > 0.5,
            ..HEALTHY
        };
        Self {
            lazy_flush: pick(&[0.0, 0.3]),
            fetch_loss: pick(&[0.0, 0.3]),
            count: pick(&[3.0, 3.0, 5.0]) as usize,
            faults,
            actions: 300,
            lead: pick(&[0.02, 0.06, 0.15]),
            cut: pick(&[0.0, 0.05, 0.2]),
            crash: pick(&[0.0, 0.01]),
            stop: pick(&[0.0, 0.0, 0.05]),
            empties: false,
            amnesia: false,
            reuse: false,
        }
    }
}

/// The results of one run.
#[derive(Debug, PartialEq)]
pub(super) struct Shown {
    pub(super) trace: u64,
    pub(super) decided: usize,
    pub(super) counted: Counted,
}

pub(super) fn run(seed: u64, mutations: Mutations, adjust: impl FnOnce(&mut Chaos)) -> Shown {
    let mut rng = Rng::from_u64(seed);
    let mut chaos = Chaos::draw(&mut rng);
    adjust(&mut chaos);
    let mut sim = BroadcastSim::new(seed ^ 0x5eed, chaos.count, tiny(), mutations);
    sim.network.faults = chaos.faults;
    sim.lazy_flush = chaos.lazy_flush;
    sim.fetch_loss = chaos.fetch_loss;
    sim.empties = chaos.empties;
    let mut value = 0;
    for action in 0..chaos.actions {
        act(&mut sim, &mut rng, &chaos, &mut value);
        if action > chaos.actions * 4 / 5
            && rng.chance(chaos.stop)
            && let Some(leader) = sim.leader()
        {
            value += 1;
            sim.propose(leader, STOP + value);
        }
        let pause = rng.below(chaos.faults.jitter.as_micros() as u64 * 2);
        sim.run_for(Duration::from_micros(pause));
    }
    // Half of the seeds recover without heartbeats, using only retransmission timers.
    heal(&mut sim, &mut rng, &mut value, seed.is_multiple_of(2));
    Shown { trace: sim.trace, decided: sim.canonical.len(), counted: sim.counted() }
}

fn act(sim: &mut BroadcastSim, rng: &mut Rng, chaos: &Chaos, value: &mut u64) {
    let live = sim.live();
    let node = live[rng.below(live.len() as u64) as usize];
    if rng.chance(chaos.lead) {
        sim.lead(node);
        if chaos.reuse && rng.chance(0.5) {
            let ballot = super::harness::ballot(1 + rng.below(3), node);
            sim.with(node, |core, now| core.lead(now, ballot));
        }
    }
    if rng.chance(0.01) {
        sim.with(node, |core, now| core.step_down(now));
    }
    if rng.chance(0.02) {
        let length = Duration::from_millis(rng.below(500));
        sim.with(node, |core, _| {
            if let Role::Follower { leader } = core.role()
                && leader.n > 0
            {
                core.grant_lease(leader.node, length);
            }
        });
    }
    if rng.chance(0.02) {
        let to = sim.ids[rng.below(chaos.count as u64) as usize];
        sim.with(node, |core, now| core.dropped(now, to));
    }
    if rng.chance(chaos.cut) {
        let a = rng.below(chaos.count as u64) as usize;
        let b = rng.below(chaos.count as u64) as usize;
        let cut = !sim.network.is_cut(a, b);
        sim.network.set_cut(a, b, cut);
        if rng.chance(0.5) {
            sim.network.set_cut(b, a, cut);
        }
    }
    if rng.chance(chaos.cut / 4.0) {
        sim.network.heal();
    }
    if rng.chance(chaos.crash) && live.len() * 2 > chaos.count + 1 {
        sim.crash(node);
    }
    if chaos.amnesia && rng.chance(0.03) {
        sim.restart_without_memory(node);
    }
    for leader in sim.live() {
        for _ in 0..rng.below(4) {
            *value += 1;
            sim.propose(leader, *value);
        }
    }
    for from in sim.live() {
        let to = rng.below(chaos.count as u64) as usize;
        if to != from && rng.chance(0.5) {
            sim.heartbeat(from, to);
        }
    }
}

/// Heals all links and checks that every surviving replica gets all old and new entries.
fn heal(sim: &mut BroadcastSim, rng: &mut Rng, value: &mut u64, heartbeats: bool) {
    sim.network.faults = HEALTHY;
    sim.lazy_flush = 0.0;
    sim.fetch_loss = 0.0;
    sim.network.heal();
    let live = sim.live();
    let mut wanted: Vec<u64> = Vec::new();
    for round in 0..300 {
        if round % 20 == 0 && sim.leader().is_none() {
            sim.lead(live[rng.below(live.len() as u64) as usize]);
        }
        sim.run_for(Duration::from_millis(100));
        for (from, to) in live.iter().flat_map(|from| live.iter().map(move |to| (*from, *to))) {
            if from != to && heartbeats {
                sim.heartbeat(from, to);
            }
        }
        if let Some(leader) = sim.leader()
            && wanted.len() < 5
        {
            *value += 1;
            if sim.propose(leader, *value) {
                wanted.push(*value);
            }
        }
        // A decided stop-sign ends the log. Replicas that need a snapshot get it in the next view.
        if sim.canonical.last().is_some_and(|last| *last >= STOP)
            && let Some(leader) = sim.leader()
            && sim.core(leader).applied() == sim.core(leader).len()
        {
            return;
        }
        let equal = live.iter().all(|node| sim.nodes[*node].as_ref().unwrap().state == sim.canonical);
        if equal && wanted.len() == 5 && wanted.iter().all(|value| sim.canonical.contains(value)) {
            return;
        }
    }
    let state: Vec<_> = live.iter().map(|node| format!("{:#?}", sim.core(*node))).collect();
    panic!("no progress after the heal: {}", state.join("\n"));
}

/// At full size.
const SEEDS: u64 = 300;

/// Runs the seeds and asserts that together they reach every rare state.
fn utob_holds(seeds: std::ops::Range<u64>) {
    let mut sum = Counted::new();
    let mut decided = 0;
    let count = seeds.end - seeds.start;
    for seed in seeds {
        let adjust = |chaos: &mut Chaos| chaos.empties = seed.is_multiple_of(3);
        let shown = std::panic::catch_unwind(|| run(seed, Mutations::none(), adjust));
        let shown = shown.unwrap_or_else(|panic| {
            println!("seed {seed}");
            std::panic::resume_unwind(panic)
        });
        decided += shown.decided;
        for (name, count) in shown.counted {
            *sum.entry(name).or_default() += count;
        }
    }
    println!("{count} seeds, {decided} entries decided, {sum:#?}");
    assert!(decided as u64 > 20 * count, "too few entries were decided");
    // Fewer seeds miss the rarest paths.
    if count < SEEDS {
        return;
    }
    // These counters may stay at zero, since correct peers do not trigger them with these limits. Directed tests cover
    // them.
    let excluded = [
        "drop_stranger",
        "drop_misrouted",
        "drop_implausible",
        "drop_stage_full",
        "drop_unpromised",
        "drop_sync_below_decided",
        // The group tests cover view changes.
        "views",
        "views_behind",
        "learners_renewed",
    ];
    for (name, count) in &sum {
        assert!(*count > 0 || excluded.contains(name), "{name} was never reached");
    }
}

#[test]
fn broadcast_is_safe_under_random_faults_and_progresses_after_healing() {
    utob_holds(0..scaled(SEEDS));
}

#[test]
#[ignore = "tests/run models"]
fn broadcast_is_safe_and_recovers_for_ten_thousand_seeds() {
    utob_holds(1_000_000..1_010_000);
}

#[test]
fn same_seed_reproduces_run() {
    assert_eq!(run(7, Mutations::none(), |_| ()), run(7, Mutations::none(), |_| ()));
}
