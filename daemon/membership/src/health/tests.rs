use super::*;

/// Three nodes that exchange probes without delay.
struct Trio {
    nodes: [Health; 3],
    now: Instant,
    ticks: u64,
    /// How far each wall clock is ahead, in milliseconds.
    clocks: [u64; 3],
}

const fn id(at: usize) -> NodeId {
    NodeId([at as u8; 16])
}

impl Trio {
    fn new() -> Self {
        let nodes = [0, 1, 2].map(|at| {
            let mut health = Health::new(true, Mutations::none());
            health.set_peers(Instant::ZERO, (0..3).filter(|other| *other != at).map(id));
            health
        });
        let mut trio = Self { nodes, now: Instant::ZERO, ticks: 0, clocks: [0; 3] };
        trio.run(10, |_, _, _| true);
        trio
    }

    /// Runs for some seconds, in which `arrives` decides from the tick, the sender and the receiver.
    fn run(&mut self, seconds: u64, arrives: impl Fn(u64, usize, usize) -> bool) -> [Fitness; 3] {
        for _ in 0..10 * seconds {
            self.now += TICK;
            self.ticks += 1;
            let clock = |at: usize| Some(100 * self.ticks + self.clocks[at]);
            for from in 0..3 {
                let neighbor = |_| Neighbor { is_alive: true, is_remote: false };
                let sequence = self.nodes[from].handle_tick(self.now, 0, neighbor);
                for to in (0..3).filter(|to| *to != from && arrives(self.ticks, from, *to)) {
                    let probe = self.nodes[from].probe(self.now, clock(from), id(to));
                    self.nodes[to].handle_probe(self.now, clock(to), id(from), &probe);
                    self.nodes[to].handle_checkup(id(from), Some(sequence), probe.vitals);
                }
            }
        }
        self.nodes.each_ref().map(Health::fitness)
    }
}

fn lossy(tick: u64, from: usize, to: usize) -> bool {
    from != 0 && to != 0 || !tick.is_multiple_of(3)
}

#[test]
fn only_the_host_with_the_loss_is_impaired_and_it_returns_after_a_probation() {
    let mut trio = Trio::new();
    assert_eq!(trio.run(8, lossy), [Fitness::Impaired, Fitness::Fit, Fitness::Fit]);
    assert_eq!(trio.nodes[1].unfit_peers().collect::<Vec<_>>(), [(id(0), Fitness::Impaired)]);
    assert_eq!(trio.nodes[1].vitals_of(id(0)).finding.map(|it| it.concern), Some(Concern::Loss));
    assert_eq!(trio.run(20, |_, _, _| true)[0], Fitness::Recovering);
    assert_eq!(trio.run(90, |_, _, _| true)[0], Fitness::Fit);
}

#[test]
fn a_relapse_lengthens_the_probation() {
    let mut trio = Trio::new();
    trio.run(8, lossy);
    trio.run(120, |_, _, _| true);
    trio.run(8, lossy);
    assert_eq!(trio.run(300, |_, _, _| true)[0], Fitness::Unstable);
    assert_eq!(trio.run(90, |_, _, _| true)[0], Fitness::Fit);
}

#[test]
fn one_outage_and_equal_loss_impair_nobody() {
    let mut trio = Trio::new();
    trio.run(3, |_, from, to| from != 0 && to != 0);
    assert_eq!(trio.run(20, |_, _, _| true), [Fitness::Fit; 3]);
    assert_eq!(trio.run(60, |tick, _, _| !tick.is_multiple_of(3)), [Fitness::Fit; 3]);
    assert!(trio.nodes.iter().all(|node| node.loss_finding().is_some()));
}

#[test]
fn only_the_clock_that_differs_from_most_is_reported() {
    let mut trio = Trio::new();
    trio.clocks = [0, 600_000, 900];
    assert_eq!(trio.run(5, |_, _, _| true), [Fitness::Fit; 3]);
    let concerns = trio.nodes.each_ref().map(|it| it.clock_finding(trio.now).map(|it| it.concern));
    assert_eq!(concerns, [None, Some(Concern::ClockAhead), None]);
}

#[test]
fn a_processor_quota_impairs_only_a_node_that_exhausts_it() {
    for (used_ms, expected) in [(2, Fitness::Fit), (10, Fitness::Impaired)] {
        let mut trio = Trio::new();
        for second in 1..=10 {
            let used = Duration::from_millis(10 * used_ms * second);
            trio.nodes[0].note_processor(Processor { wanted: used, used, quota_permille: Some(100) });
            trio.run(1, |_, _, _| true);
        }
        assert_eq!(trio.nodes[0].fitness(), expected);
    }
}

#[test]
fn a_node_that_exhausted_its_quota_gets_no_leaders_until_the_quota_rises() {
    let mut trio = Trio::new();
    let mut processor = Processor { quota_permille: Some(100), ..Processor::default() };
    for _ in 0..10 {
        processor.used += TICK;
        trio.nodes[0].note_processor(processor);
        trio.run(1, |_, _, _| true);
    }
    assert_eq!(trio.run(300, |_, _, _| true)[0], Fitness::Recovering);
    assert_eq!(
        trio.nodes[0].vitals(trio.now).finding,
        Some(Finding { concern: Concern::Processor, amount: 100 })
    );
    trio.nodes[0].note_processor(Processor { quota_permille: None, ..processor });
    assert_eq!(trio.run(91, |_, _, _| true)[0], Fitness::Fit);
}
