//! Outages of the whole cluster, across which keys must expire neither early nor late.
//!
//! The checker of the expiry workload rules out early expiry, and bounds lateness in a healthy cluster. The bound across
//! an outage is checked here.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use haystack_client::core::data::Standing;
use haystack_core::group::Group;
use haystack_kit::Dice;
use haystack_wire::level::Level;

use super::restore_power;
use super::workloads::{are_users_idle, check_operations, user_at};
use crate::check::{Check, Violation, ensure};
use crate::cluster::Cluster;
use crate::operations::io::Io;
use crate::operations::{expiry, registrations};
use crate::quorum::has_leaders;
use crate::scenario::operations::Workload;
use crate::scenario::wall_clocks::{WallClocks, draw_error};
use crate::scenario::{MILLIS, SECONDS};
use crate::world::World;

/// The times to live of an outage's keys, in percent of its length.
const TTL_PERCENTS: [u64; 12] = [5, 10, 15, 20, 25, 50, 75, 90, 105, 130, 180, 1000];
/// The time by which hosts that start together may differ.
const START_SPREAD: u64 = 300 * MILLIS;
/// How far apart other hosts start. It is longer than a leader waits for wall clocks.
const START_GAP: u64 = 3 * SECONDS;
/// A leader waits a second for wall clocks. That suffices for a near host that starts within this time.
const AWAITED_WITHIN: u64 = 500 * MILLIS;
/// A key that is due this soon after a restart is read throughout its last second.
const FOLLOWED_WITHIN: u64 = 6 * SECONDS;
/// The longest suspension that a new leader must allow for even if no follower has noticed it.
const UNNOTICED_SUSPENSION_MAX: u64 = 900 * MILLIS;
/// A clock that is behind by this much more than an outage lasts shows a date well before the last logged one.
const PROVABLE_ERROR_MIN: u64 = 20 * SECONDS;
/// The time for the daemons to exchange their wall clocks, and for the leaders to log their origins.
pub(crate) const CLOCKS_KNOWN_WITHIN: u64 = SECONDS;

/// How late a key may expire after an outage, if the clocks are exact (docs/concepts/consistency.md#expiry).
const OUTAGE_LATENESS_MAX: u64 = 1_500 * MILLIS;
/// The time to live of a service's key. It is shorter than an outage, and suffices for a client to find the new leader.
const SERVICE_TTL: u64 = 3_900 * MILLIS;

/// The order in which the hosts start after an outage.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Startup {
    #[default]
    Together,
    /// This host starts after the others have begun to serve.
    Straggler(usize),
    /// This host starts shortly after a partition has got a leader, which must wait for its wall clock.
    Awaited(usize),
    /// This host starts long before the others.
    Forerunner(usize),
}

impl Startup {
    fn delay(self, host: usize, dice: &mut Dice) -> u64 {
        match self {
            Self::Straggler(at) | Self::Awaited(at) if at == host => START_GAP,
            Self::Forerunner(at) if at != host => START_GAP + dice.below(START_SPREAD),
            _ => dice.below(START_SPREAD),
        }
    }
}

/// A time in which no daemon runs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outage {
    pub(crate) length: u64,
    /// The hosts whose wall clocks are wrong afterwards, each with its error in milliseconds.
    pub(crate) errors: Vec<(usize, i64)>,
    pub(crate) startup: Startup,
    /// How late keys may expire. `None` if the wall clocks cannot show the outage.
    pub(crate) delay_max: Option<u64>,
    /// Whether a service registers before the outage, and must outlast it.
    pub(crate) has_service: bool,
}

impl Outage {
    /// Writes keys, lets the outage happen, and checks the reads of each key.
    pub(crate) fn play(&self, sim: &mut Cluster) -> Check {
        let service = self.has_service.then(|| register(sim));
        let keys = write_keys(sim, self.length)?;
        // A slow cluster may have let the key expire before the outage.
        let service =
            service.and_then(|it| it.take()).filter(|(_, sent)| sim.world.now() < sent + SERVICE_TTL / 2);
        self.happen(sim)?;
        let restarted = sim.world.now();
        if let Some((key, _)) = service {
            user_at(sim, sim.world.auditor()).spawn(false, move |mut io| async move {
                let outcome = io.retry(Workload::Locks, expiry::read(&key)).await?;
                ensure!(outcome.items().flatten().count() > 0, Expiry, "the outage has unregistered {key:?}");
                Ok(())
            });
        }
        for (key, due) in keys {
            let is_overdue = self.delay_max.is_some_and(|delay| due + delay <= restarted);
            user_at(sim, sim.world.auditor()).spawn(false, move |mut io| async move {
                let mut is_found = exists(&mut io, &key).await?;
                ensure!(
                    !(is_found && is_overdue),
                    Expiry,
                    "{key:?} expired late: it was due at {due}, and exists after the restart at {restarted}"
                );
                // These reads show the checker an expiry that is only slightly early.
                while is_found && io.now() < due && due < restarted + FOLLOWED_WITHIN {
                    io.sleep((due - io.now()).saturating_sub(SECONDS).max(100 * MILLIS)).await;
                    is_found = exists(&mut io, &key).await?;
                }
                Ok(())
            });
        }
        if let Startup::Awaited(at) = self.startup {
            sim.run_until(START_GAP, |world| !partition_leaders(world).is_empty())?;
            if sim.world.is_returning(at) {
                let spare = AWAITED_WITHIN.saturating_sub(transit_time(&sim.world));
                let start = sim.world.now() + sim.world.dice.range(spare / 2, spare);
                sim.world.start_at(at, start);
            }
        }
        sim.await_state("the keys are read after an outage", are_users_idle)?;
        sim.world.coverage.add("operations", "outages", 1);
        check_operations(&sim.world)?;
        restore_power(sim)?;
        sim.await_state("all groups have leaders after an outage", has_leaders)
    }

    /// Cuts the power of all daemons, and returns when they begin to start.
    pub(crate) fn happen(&self, sim: &mut Cluster) -> Check {
        let end = sim.world.now() + self.length;
        for at in running_hosts(&sim.world) {
            sim.world.kill(at);
            sim.world.disks[at].files.cut_power();
            sim.world.disks[at].touch();
            let delay = self.startup.delay(at, &mut sim.world.dice);
            sim.world.start_at(at, end + delay);
        }
        if let Some(clocks) = &mut sim.world.scenario.wall_clocks {
            clocks.wrong = self.errors.iter().map(|(at, error)| (*at, vec![*error])).collect();
        }
        sim.pass(self.length)
    }

    /// Draws an outage of a healed cluster, after which one wall clock may be wrong.
    pub(super) fn draw(world: &World, dice: &mut Dice) -> Self {
        let length = dice.range(4, 12) * SECONDS;
        let hosts = running_hosts(world);
        let suspect = dice.pick(&partition_leaders(world)).unwrap_or(hosts[0]);
        let any = hosts[dice.index(hosts.len())];
        let fellow = dice.pick(&fellow_replicas(world, suspect)).unwrap_or(any);
        let error = draw_error(dice);
        // A clock that is ahead misleads a host that hears no other, and one that is behind misleads a bare majority.
        let (startup, error) = match dice.below(8) {
            0 => (Startup::Together, error),
            1 => (Startup::Straggler(any), error),
            5 => (Startup::Straggler(fellow), -error.abs()),
            2 => (Startup::Forerunner(any), error),
            3 | 4 => (Startup::Forerunner(suspect), error.abs()),
            _ => (Startup::Awaited(fellow), -error.abs()),
        };
        let errors = Vec::from_iter((hosts.len() >= 3).then_some((suspect, error)));
        let is_behind = errors.iter().any(|(_, error)| *error < 0);
        let scenario = &world.scenario;
        let is_measurable = if has_minorities(world) {
            // Without the straggler, a clock that is behind is needed for a majority, unless it shows a date before the outage.
            !(is_behind && matches!(startup, Startup::Straggler(_)))
                || error.unsigned_abs() * MILLIS > length + PROVABLE_ERROR_MIN
        } else {
            // A smaller group needs all of its clocks, also for its origin, and that of a peer.
            let mut earlier = scenario.wall_clocks.iter().flat_map(|clocks| &clocks.wrong);
            let was_ahead = earlier.any(|(_, errors)| errors.iter().any(|error| *error > 0));
            let starts_alone = match startup {
                Startup::Forerunner(_) => true,
                Startup::Straggler(_) => hosts.len() == 2,
                Startup::Together | Startup::Awaited(_) => false,
            };
            !is_behind && !was_ahead && !starts_alone
        };
        let skew_ms = scenario.wall_clocks.as_ref().map_or(0, WallClocks::skew_ms);
        let drift = length / 1_000_000 * u64::from(scenario.drift);
        let delay_max = OUTAGE_LATENESS_MAX + skew_ms * MILLIS + transit_time(world) + drift;
        let has_service = has_latest_level(world) && scenario.caches.is_empty();
        Self { length, errors, startup, delay_max: is_measurable.then_some(delay_max), has_service }
    }
}

/// Starts to register a key. The result gets the key, and the time of its request, once that has succeeded.
pub(crate) fn register(sim: &mut Cluster) -> Rc<RefCell<Option<(Bytes, u64)>>> {
    let service = Rc::new(RefCell::new(None));
    let result = Rc::clone(&service);
    user_at(sim, sim.world.auditor()).spawn(false, move |mut io| async move {
        let key = registrations::key(u64::MAX - io.unique());
        let sent = io.now();
        let driver = registrations::start(&mut io, &key, SERVICE_TTL).await;
        result.replace((*driver.machine.standing() == Standing::Registered).then_some((key, sent)));
        Ok(())
    });
    service
}

pub(super) async fn exists(io: &mut Io, key: &Bytes) -> Result<bool, Violation> {
    Ok(io.retry(Workload::Expiry, expiry::read(key)).await?.items().flatten().count() > 0)
}

/// A bound on the network's delay of a handshake and the first probes.
const fn transit_time(world: &World) -> u64 {
    8 * world.scenario.network.link_delay.1.as_nanos() as u64
}

fn running_hosts(world: &World) -> Vec<usize> {
    world.nodes().map(|(at, _)| at).collect()
}

pub(super) fn partition_leaders(world: &World) -> Vec<usize> {
    let leads = |group: &Group| group.leads() && group.store().is_some();
    world.nodes().filter(|(_, node)| node.groups().any(leads)).map(|(at, _)| at).collect()
}

/// The other hosts that replicate a partition of this one, once for each such partition.
fn fellow_replicas(world: &World, host: usize) -> Vec<usize> {
    let is_shared = |group: &&Group| group.store().is_some() && world.replica(host, group.id()).is_some();
    let others = world.nodes().filter(|(at, _)| *at != host);
    others.flat_map(|(at, node)| node.groups().filter(is_shared).map(move |_| at)).collect()
}

pub(super) fn has_latest_level(world: &World) -> bool {
    world.nodes().all(|(_, node)| node.level() == Some(Level::LATEST))
}

/// Whether one host is a minority in every group.
pub(super) fn has_minorities(world: &World) -> bool {
    world.nodes().flat_map(|(_, node)| node.groups()).all(|group| group.replicas().len() >= 3)
}

/// Suspends all hosts or one leader, with their monotonic clocks. Their next time stamps are behind the wall clocks.
pub(super) fn suspend(sim: &mut Cluster, dice: &mut Dice) -> Check {
    let leader = dice.pick(&partition_leaders(&sim.world)).filter(|_| dice.chance(300_000));
    let is_replaceable = leader.is_some() && has_minorities(&sim.world);
    let length =
        dice.range(200 * MILLIS, if is_replaceable { 3 * SECONDS } else { UNNOTICED_SUSPENSION_MAX });
    let hosts = leader.map_or_else(|| running_hosts(&sim.world), |at| vec![at]);
    let start = sim.world.now();
    for at in &hosts {
        sim.world.hosts[*at].pauses += 1;
        sim.world.hosts[*at].clock.stop(start);
    }
    sim.pass(length)?;
    for at in hosts {
        sim.world.hosts[at].pauses -= 1;
        sim.world.hosts[at].clock.resume(start + length);
        sim.world.schedule_turn(at);
    }
    sim.world.coverage.add("fault", "suspension", 1);
    Ok(())
}

/// Writes keys that expire before, around and after the end of an outage. Returns the latest time at which each is due.
fn write_keys(sim: &mut Cluster, length: u64) -> Result<Vec<(Bytes, u64)>, Violation> {
    let keys = Rc::new(RefCell::new(Vec::new()));
    for percent in TTL_PERCENTS {
        let keys = Rc::clone(&keys);
        user_at(sim, sim.world.auditor()).spawn(false, move |mut io| async move {
            let key = expiry::key(io.unique());
            let ttl_ms = length / MILLIS * percent / 100;
            io.mix.timeout = (10 * SECONDS, 10 * SECONDS);
            // A write with an unknown outcome may still apply, so its key has no known deadline.
            if io.run(Workload::Expiry, expiry::create(&key, ttl_ms)).await?.then().is_some() {
                keys.borrow_mut().push((key, io.now() + ttl_ms * MILLIS));
            }
            Ok(())
        });
    }
    // The outage follows the last acknowledgement at once, so that no leader has time to review its origin.
    sim.step_until(SECONDS, are_users_idle)?;
    sim.await_state("the keys are written before an outage", are_users_idle)?;
    Ok(keys.take())
}
