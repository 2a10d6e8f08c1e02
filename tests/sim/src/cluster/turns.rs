//! One event-loop iteration (a turn) of each kind of process.

use std::rc::Rc;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::ids::GroupId;
use haystack_wire::message::shared::LocalConfig;

use super::Cluster;
use super::disks::{begin_identity_write, drive_disk, store_shared};
use crate::actor::Actor;
use crate::admin::Administrator;
use crate::check::{Check, Violation, ensure};
use crate::monitor::check_view_start;
use crate::operations::User;
use crate::redis::Driver;
use crate::scenario::MILLIS;
use crate::scenario::faults::Fault;
use crate::scenario::wall_clocks::START_MS;
use crate::world::daemon::Daemon;
use crate::world::host::{Process, Socket};
use crate::world::{Event, TURN_DATAGRAMS, World, executors};

/// The number of datagrams that a daemon handles per clock reading.
const BATCH: u64 = 16;

impl Cluster {
    pub(super) fn turn(&mut self, at: usize) -> Check {
        self.world.hosts[at].turn_scheduled = false;
        if !self.world.hosts[at].runs() {
            return Ok(());
        }
        let mut process = std::mem::replace(&mut self.world.hosts[at].process, Process::None);
        let done = match &mut process {
            Process::Daemon(daemon) => self.daemon_turn(at, daemon),
            Process::Client(actor) => self.client_turn(at, actor),
            Process::Admin(admin) => self.admin_turn(at, admin),
            Process::Gateway(driver) => self.gateway_turn(at, driver),
            Process::None => Ok((0, None)),
        };
        self.world.hosts[at].process = process;
        let (datagrams, next) = done?;
        if let Some(group) = self.monitor.begun.take() {
            check_view_start(&self.world, group)?;
        }
        let retiring = match &mut self.world.hosts[at].process {
            Process::Admin(admin) => admin.retires.take(),
            _ => None,
        };
        retiring.into_iter().for_each(|node| self.injector.retire(&mut self.world, node));
        let now = self.world.now();
        let cpu = self.world.scenario.cpu;
        let host = &mut self.world.hosts[at];
        host.free_at = now + host.slowness * (cpu.turn + cpu.datagram * datagrams);
        host.impact.slow_turns += u64::from(host.slowness > 1);
        if !host.inbox.is_empty() || datagrams >= TURN_DATAGRAMS {
            self.world.schedule_turn(at);
        } else if let Some(next) = next {
            self.world.sleep(at, next, datagrams)?;
        }
        Ok(())
    }

    fn daemon_turn(&mut self, at: usize, daemon: &mut Daemon) -> Result<(u64, Option<u64>), Violation> {
        let Self { world, injector, monitor } = self;
        let now = world.now();
        let clock = world.hosts[at].clock;
        let local = clock.at(now);
        // A daemon that was paused just after reading the clock handles its next batch with that stale time.
        let paused_at = world.hosts[at].paused_at.take();
        let mut count = 0;
        let mut datagrams = world.read(at, |from, bytes| {
            count += 1;
            let seen = paused_at
                .filter(|(_, stale)| count <= BATCH.min(*stale))
                .map_or(local, |(paused_at, _)| paused_at);
            daemon.node.handle_datagram(seen, from, bytes);
        });
        if let Some(limit) = world.hosts[at].reloaded_limit.take() {
            daemon.node.set_local(local, LocalConfig::default(), limit);
        }
        let is_due = daemon.node.poll_timeout().is_some_and(|(due, _)| due <= local);
        if is_due || world.dice.chance(world.scenario.early_wakeups) {
            daemon.node.note_processor(daemon.processor);
            if let Some(clocks) = &world.scenario.wall_clocks {
                let began = Instant::from_nanos(local.as_nanos().saturating_sub(now % MILLIS));
                daemon.node.note_wall_clock(began, clocks.unix_ms(at, now));
            }
            daemon.node.handle_timeout(local);
            if !is_due {
                world.coverage.add("fault", "early_wakeups", 1);
            }
        }
        executors::exchange(world, at, local, daemon);
        let who = Rc::clone(&world.hosts[at].name);
        while let Some(record) = daemon.node.poll_persist(local) {
            let lsn = daemon.write(record);
            begin_identity_write(world, at, lsn);
        }
        store_shared(world, at, daemon);
        let is_durable = daemon.node.id().is_durable();
        if is_durable {
            drive_disk(world, injector, at, daemon)?;
        }
        monitor.handle_events(world, injector, at, &who, daemon)?;
        if is_durable {
            monitor.watch_disk(world, at, &daemon.node)?;
        }
        let when = now
            + world.hosts[at].slowness * (world.scenario.cpu.turn + world.scenario.cpu.datagram * datagrams);
        let node = &mut daemon.node;
        datagrams += world.write(at, when, |buf| Some(node.poll_transmit(local, buf)?.to));
        // A group with a single replica decides entries during `poll_transmit`, which produces more events.
        monitor.handle_events(world, injector, at, &who, daemon)?;
        monitor.check_replicas(world, injector, at, &who, daemon)?;
        if daemon.stopped {
            world.queue.push(now, Event::Ends { fault: crate::faults::stopped(at) });
        }
        let work = world.scenario.cpu.turn + world.scenario.cpu.datagram * datagrams;
        daemon.processor.used += Duration::from_nanos(work);
        if world.hosts[at].slowness > 1 {
            daemon.processor.wanted += Duration::from_nanos(work * world.hosts[at].slowness);
        }
        Ok((datagrams, daemon.node.poll_wakeup(local).map(|(due, _)| clock.when(due))))
    }

    fn client_turn(&mut self, at: usize, actor: &mut Actor) -> Result<(u64, Option<u64>), Violation> {
        let Self { world, monitor, .. } = self;
        let now = world.now();
        let clock = world.hosts[at].clock;
        let local = clock.at(now);
        let mut datagrams = world.read(at, |from, bytes| actor.core.handle_datagram(local, from, bytes));
        if actor.core.poll_timeout().is_some_and(|due| due <= local) {
            actor.core.handle_timeout(local);
        }
        if !monitor.is_disabled {
            actor.end(&world.hosts[at].name, now, clock, &mut world.record)?;
            actor.begin(now, clock, &mut world.record);
        }
        user_turn(world, at, actor)?;
        let when = now + world.scenario.cpu.turn + world.scenario.cpu.datagram * datagrams;
        let core = &mut actor.core;
        datagrams += world.write(at, when, |buf| Some(core.poll_transmit(local, buf)?.to));
        let due = actor.core.poll_wakeup(local).map_or(u64::MAX, |due| clock.when(due));
        let wakes = if monitor.is_disabled {
            actor.user.as_ref().map_or(u64::MAX, User::wakes)
        } else {
            actor.wakes()
        };
        Ok((datagrams, Some(due.min(wakes)).filter(|due| *due < u64::MAX)))
    }

    fn admin_turn(&mut self, at: usize, admin: &mut Administrator) -> Result<(u64, Option<u64>), Violation> {
        let Self { world, injector, monitor } = self;
        let now = world.now();
        let clock = world.hosts[at].clock;
        let local = clock.at(now);
        let mut datagrams = world.read(at, |from, bytes| admin.core.handle_datagram(local, from, bytes));
        if admin.core.poll_timeout().is_some_and(|due| due <= local) {
            admin.core.handle_timeout(local);
        }
        if !monitor.is_disabled {
            admin.end(&world.hosts[at].name, &mut world.record)?;
        }
        admin.sender.coordinator = world.id_at(world.leader_of(GroupId::DIRECTORY));
        admin.begin(now, clock, &mut world.record, &(&world.roster.dead | &world.roster.expendable));
        admin.sender.targets.drain(..).for_each(|target| injector.on_order(world, target));
        if admin.has_meddled() {
            world.count_fault(Fault::Meddle);
        }
        let core = &mut admin.core;
        datagrams +=
            world.write(at, now + world.scenario.cpu.turn, |buf| Some(core.poll_transmit(local, buf)?.to));
        let due = admin.core.poll_wakeup(local).map_or(u64::MAX, |due| clock.when(due));
        Ok((datagrams, Some(due.min(admin.wakes())).filter(|due| *due < u64::MAX)))
    }

    fn gateway_turn(&mut self, at: usize, driver: &mut Driver) -> Result<(u64, Option<u64>), Violation> {
        let Self { world, injector, .. } = self;
        let now = world.now();
        let clock = world.hosts[at].clock;
        let local = clock.at(now);
        driver.threads.end_long_step(now, local);
        let mut datagrams = world.read_sockets(at, |socket, from, bytes| {
            // A thread that computes loses its datagrams, as if its socket's buffer were full.
            if !driver.threads.is_computing(socket.0.into()) {
                driver.threads.gateway(socket.0.into()).client().handle_datagram(local, from, bytes);
            }
        });
        driver.threads.start_ms = world.scenario.wall_clocks.as_ref().map_or(0, |_| START_MS.unsigned_abs());
        driver.pool.set_level(world.record.references.directory().mode().level);
        driver.pool.set_cache_rules(world.record.references.directory().shared().caches());
        if let Some(node) = world.id_at(at - world.gateway_hosts().start) {
            driver.threads.gateways().for_each(|gateway| gateway.set_node(node));
        }
        world.record.redis.borrow_mut().note_evictions(&world.record.references.evictions);
        executors::start_units(driver, local);
        let has_begun = driver.turn(now, clock, !injector.calm)?;
        executors::send_reports(world, at, driver)?;
        if has_begun && world.dice.chance(driver.settings.interrupts) {
            let when =
                now + world.dice.range(1, 8 * world.scenario.network.link_delay.1.as_nanos() as u64 + MILLIS);
            let fault = [Fault::CrashClient, Fault::PauseClient, Fault::CutClient][world.dice.index(3)];
            world.queue.push(when, Event::Ambush { host: at as u16, fault });
        }
        let when = now + world.scenario.cpu.turn + world.scenario.cpu.datagram * datagrams;
        let senders = driver.threads.count() + driver.threads.ready_lane().iter().len();
        for (socket, gateway) in Socket::all().zip(driver.threads.gateways()).take(senders) {
            datagrams += world
                .write_socket((at, socket), when, |buf| Some(gateway.client().poll_transmit(local, buf)?.to));
        }
        Ok((datagrams, driver.sleep(now, clock)?))
    }
}

/// Runs a client's workload tasks. If a task begins a transaction, may schedule a fault that interrupts the client.
fn user_turn(world: &mut World, at: usize, actor: &mut Actor) -> Check {
    /// More rounds than this in one loop iteration are reported as a busy loop.
    const ROUNDS_MAX: usize = 1_000;
    let Some(mix) = world.scenario.operations else { return Ok(()) };
    let host = &world.hosts[at];
    let now = world.now();
    let mut round_trips = 0;
    for round in 0.. {
        ensure!(round < ROUNDS_MAX, Live, "{} submits requests that fail at once, without pause", host.name);
        // A request can also complete while it is submitted.
        actor.collect(&host.name, &mut world.record.references)?;
        let Some(user) = &mut actor.user else { return Ok(()) };
        if !user.run_next((now, host.clock), actor.active, &mut actor.core)? {
            break;
        }
        round_trips = round_trips.max(std::mem::take(&mut user.begun_round_trips));
    }
    if round_trips > 0 && world.dice.chance(mix.interrupts) {
        let delay = world.scenario.network.link_delay.1.as_nanos() as u64;
        let disk = world.scenario.storage.map_or(0, |_| world.scenario.disk.1);
        let when = now + world.dice.range(1, round_trips * (2 * delay + disk / 2));
        let faults = [Fault::CrashClient, Fault::PauseClient, Fault::CutClient];
        world
            .queue
            .push(when, Event::Ambush { host: at as u16, fault: faults[world.dice.index(faults.len())] });
    }
    Ok(())
}
