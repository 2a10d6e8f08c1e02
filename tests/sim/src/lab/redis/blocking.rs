//! Blocking pops must deliver every element, whatever happens to leaders and gateways.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use haystack_core::mutation::Mutations;
use haystack_resp::Reply;
use haystack_wire::ids::GroupId;

use super::{connect, scenario};
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::lab::operations::while_stalled;
use crate::lab::{self, keep_links, split};
use crate::phases::restore_power;
use crate::redis::connection::command;
use crate::scenario::{MICROS, MILLIS, SECONDS};

/// The numbers of two gateways.
const CONSUMERS: usize = 0;
const PRODUCERS: usize = 1;

/// A durable cluster with one partition, and the elements that its clients have received.
struct Queues {
    sim: Cluster,
    received: Rc<RefCell<Vec<String>>>,
}

impl Queues {
    fn new(seed: u64, redelivers: bool, mutations: Mutations) -> Result<Self, Violation> {
        let mut scenario = scenario(seed | 1, 1, mutations);
        scenario.redis.iter_mut().for_each(|gateways| gateways.redelivers = redelivers);
        let mut queues = Self { sim: lab::start(seed, scenario, mutations)?, received: Rc::default() };
        // Open the sessions of both gateways.
        [CONSUMERS, PRODUCERS].into_iter().try_for_each(|gateway| queues.send(gateway, &["SET warm 1"]))?;
        Ok(queues)
    }

    /// Sends commands one by one on a new connection, which stays open. Records the elements that they pop.
    fn start(&mut self, gateway: usize, lines: &[&str]) {
        let commands: Vec<_> = lines.iter().map(|line| command(line)).collect();
        let received = Rc::clone(&self.received);
        connect(&mut self.sim, gateway, |mut io| async move {
            for command in commands {
                let reply = io.ask(vec![command.clone()]).await?;
                ensure!(!matches!(reply, Reply::Error(_)), Progress, "{command:?} failed: {reply:?}");
                if let Reply::Array(items) = reply
                    && let Reply::Bulk(element) = &items[1]
                {
                    received.borrow_mut().push(element.escape_ascii().to_string());
                }
            }
            Ok(())
        });
    }

    fn send(&mut self, gateway: usize, lines: &[&str]) -> Check {
        self.start(gateway, lines);
        self.sim.pass(200 * MILLIS)
    }

    /// Checks that exactly these elements have arrived after some more seconds.
    fn expect(&mut self, seconds: u64, expected: &[&str]) -> Check {
        self.sim.pass(seconds * SECONDS)?;
        let mut received = self.received.take();
        received.sort();
        ensure!(
            received == expected,
            Progress,
            "blocked clients received {received:?} instead of {expected:?}"
        );
        Ok(())
    }

    /// Runs until the leader has applied one more entry, and has not yet delivered the reply.
    fn await_commit(&mut self) -> Check {
        let applied = |sim: &Cluster| sim.world.stores().map(|store| store.applied()).max();
        let before = applied(&self.sim);
        let until = self.sim.world.now() + SECONDS;
        while applied(&self.sim) == before {
            ensure!(self.sim.world.now() < until, Live, "no pop was committed");
            self.sim.pass(10 * MICROS)?;
        }
        Ok(())
    }
}

/// Clients wait while the leader dies, its successor is cut off from the other replicas, and the partition splits.
pub(crate) fn blocked_clients_under_changing_leaders(seed: u64, mutations: Mutations) -> Check {
    let mut queues = Queues::new(seed, false, mutations)?;
    (0..4).try_for_each(|_| queues.send(CONSUMERS, &["BLPOP a b 0"]))?;

    // The push happens while no leader holds a query of the stalled gateway.
    let leader = queues.sim.world.leading_host();
    while_stalled(&mut queues.sim, 1 + CONSUMERS, |sim| {
        sim.cut_power(&[leader]);
        sim.pass(2 * SECONDS)?;
        connect(sim, PRODUCERS, |mut io| async move { io.ask(vec![command("RPUSH a 1")]).await.map(drop) });
        sim.pass(SECONDS)
    })?;
    queues.expect(2, &["1"])?;
    restore_power(&mut queues.sim)?;
    queues.expect(3, &[])?;

    let leader = queues.sim.world.leading_host();
    keep_links(&mut queues.sim, |from, to| from != leader && to != leader);
    queues.expect(2, &[])?;
    queues.send(PRODUCERS, &["RPUSH b 2"])?;
    queues.expect(1, &["2"])?;
    queues.sim.heal(|_| true);
    queues.expect(3, &[])?;

    split(&mut queues.sim)?;
    queues.send(PRODUCERS, &["RPUSH a 3", "RPUSH b 4"])?;
    queues.expect(1, &["3", "4"])?;
    cut_off_after_a_push(queues)
}

/// A pusher's next command waits for a woken client that cannot be served. The driver checks that this wait does not
/// extend the command's timeout.
fn cut_off_after_a_push(mut queues: Queues) -> Check {
    queues.send(CONSUMERS, &["BLPOP a 0"])?;
    let has_pushed = Rc::new(Cell::new(false));
    let flag = Rc::clone(&has_pushed);
    connect(&mut queues.sim, CONSUMERS, |mut io| async move {
        io.ask(vec![command("RPUSH a 5")]).await?;
        flag.set(true);
        io.ask(vec![command("SET warm 2")]).await.map(drop)
    });
    while !has_pushed.get() {
        queues.sim.pass(10 * MICROS)?;
    }
    let gateway = queues.sim.world.gateway_hosts().start + CONSUMERS;
    queues.sim.world.daemons().for_each(|daemon| queues.sim.world.net.cut(daemon, gateway));
    queues.sim.pass(2 * SECONDS)
}

/// Three pops share a commit, whose reply does not reach their gateway until long after their timeout.
pub(crate) fn pops_of_unknown_outcome(seed: u64, mutations: Mutations) -> Check {
    let mut queues = Queues::new(seed, false, mutations)?;
    queues.send(PRODUCERS, &["RPUSH a 1 2 3 4 5 6 7"])?;
    (0..4).for_each(|_| queues.start(CONSUMERS, &["BLPOP a 1"]));
    // The first pop runs alone. The others then read the list, and send their commit.
    queues.await_commit()?;
    let appended = |sim: &Cluster| {
        sim.world.replica(sim.world.leading_host(), GroupId(1)).map(|group| group.reserved_bytes())
    };
    while appended(&queues.sim) == Some(0) {
        ensure!(queues.received.borrow().len() < 4, Live, "the shared commit was missed");
        queues.sim.pass(10 * MICROS)?;
    }
    let gateway = queues.sim.world.gateway_hosts().start + CONSUMERS;
    queues.sim.world.daemons().for_each(|daemon| queues.sim.world.net.cut(daemon, gateway));
    // The first commit may still be in flight too.
    queues.sim.pass(5 * SECONDS)?;
    ensure!(queues.received.borrow().len() <= 1, Live, "the shared commit was answered");
    queues.sim.heal(|_| true);
    queues.expect(10, &["1", "2", "3", "4"])?;
    queues.send(PRODUCERS, &["BLPOP a 1"])?;
    queues.expect(0, &["5"])
}

/// A gateway holds unacknowledged deliveries for longer than a lease lasts. Then it dies, and all nodes lose power.
pub(crate) fn deliveries_of_a_dead_gateway(seed: u64, mutations: Mutations) -> Check {
    let mut queues = Queues::new(seed, true, mutations)?;
    queues.send(PRODUCERS, &["RPUSH a 1 2 3"])?;
    queues.send(CONSUMERS, &["BLPOP a 0", "BLPOP a 0"])?;
    queues.send(CONSUMERS, &["BLPOP a 0"])?;
    queues.send(PRODUCERS, &["BLPOP a 0"; 4])?;
    queues.expect(20, &["1", "2", "3"])?;
    queues.sim.world.kill(queues.sim.world.gateway_hosts().start + CONSUMERS);
    queues.sim.black_out();
    queues.expect(30, &["2", "3"])
}

/// Queues are deleted or expire while another gateway holds their deliveries, or is just popping. Then that gateway dies.
pub(crate) fn deliveries_from_deleted_queues(seed: u64, mutations: Mutations) -> Check {
    let mut queues = Queues::new(seed, true, mutations)?;
    queues.send(PRODUCERS, &["RPUSH a 1 2", "RPUSH b 3", "RPUSH c 4", "EXPIRE c 5", "RPUSH d 5"])?;
    ["a", "b", "c", "d"].iter().try_for_each(|key| queues.send(CONSUMERS, &[&format!("BLPOP {key} 0")]))?;
    queues.expect(0, &["1", "3", "4", "5"])?;
    queues.send(PRODUCERS, &["DEL a", "DEL b"])?;
    for delay in 0..20 {
        queues.send(PRODUCERS, &[&format!("RPUSH r{delay} raced")])?;
        queues.start(CONSUMERS, &[&format!("BLPOP r{delay} 0.1")]);
        queues.sim.pass(delay * delay * 20 * MICROS)?;
        queues.send(PRODUCERS, &[&format!("DEL r{delay}")])?;
    }
    queues.received.take();
    queues.sim.world.kill(queues.sim.world.gateway_hosts().start + CONSUMERS);
    let raced: Vec<_> = (0..20).map(|delay| format!("r{delay}")).collect();
    queues.send(PRODUCERS, &[format!("BLPOP a b c d {} 0", raced.join(" ")).as_str(); 2])?;
    queues.expect(30, &["5"])
}
