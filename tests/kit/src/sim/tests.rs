use super::*;
use crate::Faults;

const MS: Duration = Duration::from_millis(1);

/// Pings the other node periodically and logs its inputs with their times in milliseconds.
#[derive(Default)]
struct Pinger {
    period: Duration,
    due: Duration,
    ping: bool,
    log: Vec<(&'static str, u128)>,
}

impl Process for Pinger {
    type Instant = Duration;
    type Message = ();
    type Shared = ();

    fn handle_message(&mut self, now: Duration, _: usize, (): ()) {
        self.log.push(("ping", now.as_millis()));
    }

    fn handle_timeout(&mut self, now: Duration) {
        self.log.push(("timer", now.as_millis()));
        self.due = now + self.period;
        self.ping = true;
    }

    fn poll_timeout(&self) -> Option<Duration> {
        Some(self.due)
    }

    fn drain(sim: &mut Sim<Self>, node: usize) {
        if std::mem::take(&mut sim.nodes[node].ping) {
            sim.send(node, 1 - node, ());
        }
    }
}

fn pinger(millis: u32) -> Pinger {
    Pinger { period: millis * MS, due: millis * MS, ..Pinger::default() }
}

fn pair(millis: u32) -> Sim<Pinger> {
    let mut sim = Sim::new(Duration::ZERO, Network::new(1, Faults { delay: MS, ..Faults::NONE }), ());
    sim.add(pinger(millis));
    sim.add(pinger(millis));
    sim
}

#[test]
fn timers_follow_changed_deadlines_and_fire_after_messages() {
    let mut sim = pair(10);
    sim.nodes[0].due = 13 * MS;
    sim.nodes[1].due = 2 * MS;
    assert_eq!(sim.run_until(99 * MS, |sim| sim.nodes[0].log.len() == 3), Some(13 * MS));
    assert_eq!(sim.nodes[0].log, [("ping", 3), ("ping", 13), ("timer", 13)]);
    assert_eq!((sim.run_until(5 * MS, |_| false), sim.now), (None, 18 * MS));
}

#[test]
fn a_paused_node_reads_its_bounded_backlog_before_its_timer() {
    let mut sim = pair(10);
    sim.backlog_max = 2;
    sim.pause(0, 15 * MS);
    sim.pause(0, 45 * MS);
    sim.run(45 * MS);
    assert_eq!(sim.nodes[0].log, [("ping", 45), ("ping", 45), ("timer", 45)]);
}

#[test]
fn a_crashed_node_gets_no_input_until_it_restarts() {
    let mut sim = pair(10);
    sim.crash(0);
    sim.schedule(25 * MS, |sim| sim.restart(0, pinger(10)));
    sim.run(24 * MS);
    assert!(sim.nodes[0].log.is_empty() && sim.alive().eq([1]));
    sim.run(10 * MS);
    assert_eq!(sim.nodes[0].log, [("timer", 25), ("ping", 31)]);
}

#[test]
#[should_panic(expected = "busy-looping")]
fn a_busy_loop_fails_the_test() {
    pair(0).run(MS);
}
