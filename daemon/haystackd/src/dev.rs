//! `haystackd dev`: a local cluster of child processes, to try things out.

mod layout;
mod member;
mod ports;

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use haystack_input::memory::{auto_limit, most_limit};
use haystack_wire::Instant;
use haystack_wire::address::DEFAULT_PORT;
use mio::{Events, Interest, Poll, Token};
use signal_hook::consts::SIGQUIT;
use signal_hook_mio::v1_0::Signals;

use crate::cli::Dev;
use crate::clock;
use crate::config::{self, Ceiling, Partitions, Redelivery, Settings, Size, memory};
use crate::error::Failure;
use crate::footprint::{is_confined, share_of_memory};
use crate::outlook::Replicas;
use crate::report::print;
use layout::{Home, Layout, NODES_LIMIT};
use member::{Member, State};
use ports::Ports;

/// The poll token for signals. Each daemon's token is its index.
const SIGNALS: Token = Token(usize::MAX - 1);
/// How long a ready cluster may lack a leader before that is printed; longer than an election on a busy host.
const ELECTION_GRACE: Duration = Duration::from_secs(2);
/// The delay before printing why the cluster is not ready. It doubles after each message.
const REPORT_DELAY: Duration = Duration::from_secs(3);
/// The longest interval between messages about why the cluster is not ready.
const REPORT_DELAY_MAX: Duration = Duration::from_secs(60);
/// How long daemons may take to exit before they are killed.
const END_LIMIT: Duration = Duration::from_secs(3);

/// Runs a local cluster until a signal stops it or all of it has died.
pub(crate) fn dev(options: &Dev) -> Result<(), Failure> {
    // Catch signals before creating anything, so that a stop at any moment leaves no process or file behind.
    let caught = [haystack_signals::stop_signals(), vec![SIGQUIT]].concat();
    let signals = Signals::new(&caught).map_err(Failure::system("install signal handlers"))?;
    haystack_signals::take_over(&caught);
    let home = Home::open(options)?;
    let layout = Layout::of(options, &home)?;
    let mut cluster = Cluster::new(options.clone(), layout, home, signals)?;
    let outcome = cluster.run();
    let ended = cluster.end();
    outcome.and(ended)
}

struct Cluster {
    options: Dev,
    layout: Layout,
    addrs: Vec<SocketAddr>,
    ports: Ports,
    members: Vec<Member>,
    poll: Poll,
    signals: Signals,
    started: Instant,
    /// Whether the cluster has ever been ready.
    was_ready: bool,
    /// The readiness that was printed last.
    reported_ready: bool,
    /// When to print why the cluster is not ready.
    report_at: Option<Instant>,
    report_delay: Duration,
    stop_requested: bool,
    /// The indexes of restarted daemons, kept until all replicas are restored.
    returning: BTreeSet<usize>,
    /// The state directories. Dropped after the daemons.
    home: Home,
}

impl Cluster {
    fn new(options: Dev, layout: Layout, home: Home, mut signals: Signals) -> Result<Self, Failure> {
        let poll = Poll::new().map_err(Failure::system("create an event poller"))?;
        poll.registry()
            .register(&mut signals, SIGNALS, Interest::READABLE)
            .map_err(Failure::system("watch signals"))?;
        let started = clock::now();
        Ok(Self {
            ports: Ports::of(&options, &layout.addrs())?,
            options,
            addrs: layout.addrs(),
            layout,
            members: Vec::new(),
            poll,
            signals,
            started,
            was_ready: false,
            reported_ready: false,
            report_at: Some(started + REPORT_DELAY),
            report_delay: REPORT_DELAY,
            stop_requested: false,
            returning: BTreeSet::new(),
            home,
        })
    }

    fn run(&mut self) -> Result<(), Failure> {
        self.start()?;
        while !self.stop_requested {
            let timeout = self.report_at.map(|at| at.saturating_since(clock::now()));
            self.step(timeout)?;
            self.follow()?;
        }
        if self.home.is_kept() {
            print(format_args!("stopping; the cluster's data stays in {}", self.home.path().display()));
        } else {
            print("stopping; the cluster's data is discarded");
        }
        Ok(())
    }

    fn start(&mut self) -> Result<(), Failure> {
        let count = self.addrs.len();

        // Validate here, so that an invalid flag is reported once rather than by every daemon.
        config::Source { flags: self.settings(0), ..config::Source::default() }.load()?.complete()?;
        self.home.store(&self.layout)?;
        let ends = match self.home.is_kept() {
            true => format!("Data is kept in {}.", self.home.path().display()),
            false => "Data is kept in memory and discarded on exit.".to_owned(),
        };
        let partitions = match self.layout.partitions {
            Partitions::Auto => String::new(),
            Partitions::Count(count) => format!(" with {count} partitions"),
        };
        print(format_args!(
            "starting {count} daemon{}{partitions}. {ends}",
            if count == 1 { "" } else { "s" }
        ));
        for position in 0..count {
            let member = self.start_one(position)?;
            self.members.push(member);
        }
        Ok(())
    }

    /// The flags of the daemon at `position`.
    fn settings(&self, position: usize) -> Settings {
        let Self { options, layout, addrs, ports, home, .. } = self;
        let name = format!("n{}", position + 1);
        let available = share_of_memory(1);
        let daemons = addrs.len().max(1) as u64;
        let share = memory::default_memory(available / daemons, is_confined());
        // The limits for half and for most of a daemon's memory go with the same ceiling.
        let (limit, half) =
            options.memory_limit.map_or((most_limit(share), auto_limit(share)), |Size(bytes)| (bytes, bytes));
        let ceiling = memory::default_ceiling(available, daemons, half);
        Settings {
            name: Some(name.clone()),
            listen: Some(addrs[position].to_string()),
            founders: addrs.iter().map(SocketAddr::to_string).collect(),
            partitions: Some(layout.partitions),
            replicas: Some(layout.replicas),
            memory_limit: Some(Size(limit)),
            // The whole memory is the daemon's own default, and need not be valid as a setting.
            memory_ceiling: (ceiling < available).then_some(Ceiling::Bytes(Size(ceiling))),
            value_limit: options.value_limit,
            resp_users: options.resp_users.clone(),
            key_file: options.key_file.clone(),
            durable: Some(home.is_kept()),
            state_dir: Some(home.path().join(name)),
            read_lease: options.read_lease,
            busy_poll: options.busy_poll,
            log_level: Some(options.log_level.clone()),
            log_format: Some(options.log_format.clone()),
            resp: ports.standalone.get(position).map(SocketAddr::to_string),
            resp_redeliver: options.resp_redeliver.then_some(Redelivery::Unconfirmed),
            resp_cluster: ports.cluster.get(position).map(SocketAddr::to_string),
            metrics: ports.metrics.get(position).map(SocketAddr::to_string),
            ..Settings::default()
        }
    }

    /// Starts or restarts the daemon at `position`, and prints its process ID.
    fn start_one(&self, position: usize) -> Result<Member, Failure> {
        let settings = self.settings(position);
        let addr = self.addrs[position];
        let member = Member::start(&settings, addr, self.poll.registry(), Token(position))
            .map_err(Failure::system("start a daemon"))?;
        print(format_args!("  {:<4} {}  process {}", member.name, member.addr, member.pid()));
        Ok(member)
    }

    /// Waits up to `timeout` for signals and reports, and handles them.
    fn step(&mut self, timeout: Option<Duration>) -> Result<(), Failure> {
        let mut events = Events::with_capacity(usize::from(NODES_LIMIT) + 1);
        match self.poll.poll(&mut events, timeout) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(()),
            other => other.map_err(Failure::system("wait for events"))?,
        }
        for event in &events {
            match self.members.get_mut(event.token().0) {
                Some(member) => {
                    let before = member.runs();
                    member.read().map_err(Failure::system("read a daemon's output"))?;
                    if before && !member.runs() && !self.stop_requested {
                        self.on_death(event.token().0)?;
                    }
                }
                None => self.stop_requested |= self.signals.pending().count() > 0,
            }
        }
        Ok(())
    }

    /// The short node IDs of the running daemons.
    fn running(&self) -> BTreeSet<&str> {
        self.members.iter().filter(|member| member.runs()).map(|member| &*member.id).collect()
    }

    /// The newest replica placement that a daemon has reported.
    fn replicas(&self) -> Option<&Replicas> {
        self.members.iter().filter_map(|member| member.replicas.as_ref()).max_by_key(|all| all.epoch)
    }

    /// Handles a daemon's unexpected exit. Like systemd, restarts it unless it was stopped deliberately.
    fn on_death(&mut self, position: usize) -> Result<(), Failure> {
        let member = &self.members[position];
        let Some(how) = member.how_it_ended() else { return Ok(()) };
        let who = format!("{} ({}, process {})", member.name, member.addr, member.pid());
        if !self.was_ready {
            return Err(Failure::Dev(format!("{who} {how} before the cluster was ready; see its log above")));
        }
        let all = self.members.len();
        let running = self.running();
        let left = running.len();
        let is_durable = self.home.is_kept();
        if left == 0 && is_durable && (member.was_stopped() || !member.was_ready) {
            let dir = self.home.path().display();
            return Err(Failure::Dev(format!("{who} {how}. It was the last one; the data stays in {dir}")));
        }
        if left == 0 && !is_durable {
            return Err(Failure::Dev(format!(
                "{who} {how}. It was the last one: the cluster and its data are gone"
            )));
        }
        let outlook = self.replicas().map_or_else(
            || "see `haystackctl status` for partition health".to_owned(),
            |replicas| if is_durable { replicas.availability(&running) } else { replicas.outlook(&running) },
        );
        let (next, again) = match (member.was_stopped(), member.was_ready) {
            (true, _) => ("It stays stopped", false),
            (false, true) if is_durable => ("Restarting it from its state directory", true),
            (false, true) => ("Restarting it; the new process copies its data from the other nodes", true),
            (false, false) => ("It never became ready and is not restarted; see its log above", false),
        };
        print(format_args!("{who} {how}. {left} of {all} daemons are left: {outlook}. {next}"));
        self.returning.remove(&position);
        if again {
            self.members[position] = self.start_one(position)?;
            self.returning.insert(position);
        }
        Ok(())
    }

    /// Prints changes in readiness, and why the cluster is not ready.
    fn follow(&mut self) -> Result<(), Failure> {
        let now = clock::now();
        // A restarted durable node keeps its ID, so the partition map lists it before it has caught up. Wait until it
        // reports ready.
        let has_caught_up = |at: &usize| !self.home.is_kept() || self.members[*at].was_ready;
        if !self.returning.is_empty()
            && self.returning.iter().all(has_caught_up)
            && self.replicas().is_some_and(|all| all.are_all_in(&self.running()))
        {
            let names: Vec<&str> = self.returning.iter().map(|at| &*self.members[*at].name).collect();
            print(format_args!("every partition has all its replicas again, with {}", names.join(", ")));
            self.returning.clear();
        }
        let settled = |(position, member): (usize, &Member)| {
            member.state == State::Ready || !member.runs() || self.returning.contains(&position)
        };
        let ready = self.members.iter().enumerate().all(settled);
        if ready && self.reported_ready {
            self.report_at = None;
        } else if ready {
            let seconds = now.saturating_since(self.started).as_secs_f64();
            if self.was_ready {
                print("ready again");
            } else {
                print(format_args!("ready after {seconds:.1} s. {}", self.how_to_talk()));
            }
            self.was_ready = true;
            self.reported_ready = true;
            self.report_at = None;
            self.report_delay = REPORT_DELAY;
        } else if self.report_at.is_none() {
            self.report_at = Some(now + ELECTION_GRACE);
        } else if self.report_at.is_some_and(|at| at <= now) {
            let waiting = self.members.iter().filter_map(|member| match &member.state {
                State::Waits(text) => Some(format!("{}: {text}", member.name)),
                _ => None,
            });
            print(format_args!("not ready: {}", waiting.collect::<Vec<_>>().join("; ")));
            self.reported_ready = false;
            self.report_at = Some(now + self.report_delay);
            self.report_delay = (self.report_delay * 2).min(REPORT_DELAY_MAX);
        }
        Ok(())
    }

    /// The commands that talk to this cluster.
    fn how_to_talk(&self) -> String {
        let mut ctl = ctl();
        // haystackctl's default addresses match only the default `dev` cluster.
        if self.addrs.len() != 3 || self.addrs.first().is_none_or(|addr| addr.port() != DEFAULT_PORT) {
            let all: Vec<String> = self.addrs.iter().map(SocketAddr::to_string).collect();
            ctl = format!("{ctl} --connect {}", all.join(","));
        }
        if let Some(file) = &self.options.key_file {
            ctl = format!("{ctl} --key-file {}", file.display());
        }
        format!(
            "In another terminal:\n  {ctl} put greeting hello\n  {ctl} get greeting\n  {ctl} status\n{}Ctrl-C stops it.",
            self.ports.advice()
        )
    }

    /// Stops all daemons, and kills those that do not exit within [`END_LIMIT`].
    fn end(&mut self) -> Result<(), Failure> {
        self.stop_requested = true;
        self.members.iter_mut().for_each(Member::end);
        let limit = clock::now() + END_LIMIT;
        while self.members.iter().any(Member::runs) && clock::now() < limit {
            self.step(Some(limit.saturating_since(clock::now())))?;
        }
        for member in &mut self.members {
            if member.runs() {
                print(format_args!("{} did not stop in time; killing it", member.name));
                member.kill().map_err(Failure::system("stop a daemon"))?;
            }
        }
        Ok(())
    }
}

/// The command to suggest for running haystackctl: its path if it is next to this executable and not on `PATH`,
/// otherwise its name.
fn ctl() -> String {
    let plain = "haystackctl".to_owned();
    let Ok(exe) = std::env::current_exe() else { return plain };
    let beside = exe.with_file_name("haystackctl");
    let path = std::env::var_os("PATH").unwrap_or_default();
    let on_path = std::env::split_paths(&path).any(|dir| Some(dir.as_path()) == exe.parent());
    if on_path || !beside.is_file() {
        return plain;
    }
    let here: PathBuf = std::env::current_dir().unwrap_or_default();
    beside.strip_prefix(&here).unwrap_or(&beside).display().to_string()
}
