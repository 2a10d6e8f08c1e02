//! `haystackd run`: the startup sequence.

use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use haystack_core::node::Node;
use haystack_wire::rng::Rng;
use signal_hook_mio::v1_0::Signals;
use slog::{Logger, crit, info, warn};

use crate::busy_poll::BusyPoll;
use crate::cli;
use crate::clock::{self, unix_millis};
use crate::config::{self, Environment, Resolved, Source};
use crate::error::{Failure, Problem};
use crate::event_loop::{CAUGHT, End, EventLoop, Parts};
use crate::gate::Gate;
use crate::identity_file::{IdentityFile, interruptible};
use crate::local::Lendable;
use crate::logging::{self, Format};
use crate::metrics::Access;
use crate::random;
use crate::report::Reporter;
use crate::resp::Listeners;
use crate::{footprint, shared_file, storage, waiting};
use haystack_socket::{SOCKET_BUFFER, Socket, bind_with_fallback};

/// Runs a daemon until it is told to stop.
pub(crate) fn run(options: cli::Run) -> Result<(), Failure> {
    // `haystackd dev` gives its daemons all their settings as flags.
    let environment = if options.child_of_dev { Environment::default() } else { Environment::of_process() };
    let source = Source { file: options.config, environment: environment.clone(), flags: options.settings };
    // Signals that arrive during startup are queued for the event loop.
    let signals = Signals::new(CAUGHT).map_err(Failure::system("install signal handlers"))?;
    haystack_signals::take_over(&CAUGHT);
    let (mut resolved, log) = waiting::load(&source, Reporter { to_dev: options.child_of_dev })?;
    if options.child_of_dev {
        // Skip the bootstrap delay: no existing cluster can be running at the addresses that `haystackd dev` chose.
        resolved.node.bootstrap_delay = Duration::ZERO;
    }
    #[cfg(debug_assertions)]
    mutate(&mut resolved, &log)?;
    let state_dir = resolved.state_dir.clone();
    let format = resolved.format;
    let durable = resolved.durable;
    let end = serve(resolved, source, signals, options.child_of_dev, &log).map_err(|failure| match format {
        // On a terminal, the plain message is clearer than a log record.
        Format::Terminal => failure,
        Format::Json => {
            crit!(log, "{}", environment.respell(&failure.to_string()); "exit_code" => failure.code());
            Failure::Logged(Box::new(failure))
        }
    });
    crate::report::flush();
    logging::flush();
    if end? == End::ParentGone && !durable {
        remove_state(&state_dir);
    }
    Ok(())
}

/// Enables the deliberate protocol bug named by `HAYSTACK_MUTATION`, to check that the tests detect it
/// (docs/internals/testing.md#mutations).
#[cfg(debug_assertions)]
fn mutate(resolved: &mut Resolved, log: &Logger) -> Result<(), Failure> {
    let Ok(name) = std::env::var("HAYSTACK_MUTATION") else { return Ok(()) };
    resolved.node.mutations = haystack_core::mutation::Mutations::named(&name).ok_or_else(|| {
        Failure::Usage(format!(
            "HAYSTACK_MUTATION: this build has no mutation `{name}`; build with --workspace"
        ))
    })?;
    crit!(log, "running with a deliberate protocol bug"; "mutation" => name);
    Ok(())
}

/// Starts the node, and runs its event loop until it ends.
fn serve(
    mut resolved: Resolved,
    source: Source,
    mut signals: Signals,
    child_of_dev: bool,
    log: &Logger,
) -> Result<End, Failure> {
    if child_of_dev {
        // Otherwise `top` and `ps` would show `exe`, since the child runs as `/proc/self/exe`.
        let _ = rustix::thread::set_name(c"haystackd");
    }
    // Lock the state directory before binding, so that a daemon started twice reports the lock's owner rather than a
    // port in use. The node ID is durable before the first datagram is sent.
    let state_dir = resolved.state_dir.clone();
    let name = resolved.node.name.clone();
    let durable = resolved.durable;
    let open = move || match durable {
        true => IdentityFile::lock(&state_dir).map(|file| (file, None)),
        false => match IdentityFile::open(&state_dir, &name) {
            Err(failure @ (Failure::Locked { .. } | Failure::StateDir { .. })) => Err(failure),
            // Report existing durable data before a damaged identity file: following the advice for the damaged file
            // would discard that data.
            opened => storage::refuse_durable_data(&state_dir)
                .and(opened)
                .map(|(file, persisted)| (file, Some(persisted))),
        },
    };
    let Some((persisted, before)) = interruptible(&mut signals, log, open)? else { return Ok(End::Stopped) };
    let mut socket = bind_with_fallback(resolved.listen, Socket::bind)
        .map_err(|source| Failure::Listen { addr: resolved.listen, source })?;
    socket
        .set_advertised(resolved.node.advertise.ip())
        .map_err(Failure::system("select source addresses"))?;
    if let Some(addr) = resolved.metrics {
        // Check that the metrics address can be bound before this start is recorded in the identity file. That file
        // lists a limited number of earlier node IDs, so repeated failed starts would evict the ID that the cluster
        // still knows.
        bind_with_fallback(addr, TcpListener::bind).map_err(|source| Failure::Metrics { addr, source })?;
    }
    let listeners = resolved.resp.clone().map(Listeners::bind).transpose()?;
    resolved.node.volatile_disk = durable && storage::is_volatile(persisted.dir());
    let persisted = Arc::new(persisted);
    let reporter = Reporter { to_dev: child_of_dev };
    resolved.node.shared = Arc::new(shared_file::load(persisted.dir(), log)?);
    if let Some(limit) = resolved.node.shared.memory_limit {
        // The stored data may need this memory.
        resolved.node.memory.raise_ceiling(resolved.ceilings.for_limit(limit));
    }
    let config = resolved.node.clone();
    footprint::start(config.memory.clone(), log.clone())
        .map_err(Failure::system("start the thread that measures memory"))?;
    let rng = Rng::from_seed(random::bytes()?);
    let node = if let Some(before) = before {
        let persisted = Arc::clone(&persisted);
        interruptible(&mut signals, log, move || persisted.begin(before))?
            .map(|identity| Node::new(config, identity, clock::now(), rng, log.clone()))
    } else {
        storage::open(
            persisted.dir(),
            (&config, resolved.ceilings),
            (resolved.once.clone(), None),
            || (),
            &mut signals,
            reporter,
            log,
        )?
        .map(|start| start.into_node(config, clock::now(), rng, log.clone()))
    };
    let Some(node) = node else { return Ok(End::Stopped) };
    log_start(&resolved, node.memory_limit(), &socket, log);
    let udp = socket.local_addr().unwrap_or(resolved.listen);
    let own = if udp.ip().is_unspecified() { (Ipv4Addr::LOCALHOST, udp.port()).into() } else { udp };
    let access = Access { addr: own, cluster: resolved.cluster.clone(), keys: node.keys().clone() };
    let redis = listeners
        .map(|listeners| listeners.start(&resolved.node, node.keys(), udp, own, durable, log))
        .transpose()?;
    let process = node.id();
    let shown = resolved.to_string();
    let alone = resolved.node.founders == [resolved.node.advertise] && resolved.node.seeds.is_empty();
    // Busy polling gains nothing on a single core.
    let has_cores = std::thread::available_parallelism().is_ok_and(|cores| cores.get() > 1);
    let busy_poll = if has_cores { resolved.busy_poll } else { Duration::ZERO };
    let gate = (node.keys().is_empty() && !resolved.is_open).then(|| Gate::new(log.clone()));
    let names = resolved.names;
    let parts = Parts {
        node: Lendable::new(node),
        config: resolved.node,
        ceilings: resolved.ceilings,
        socket: Lendable::new(socket),
        gate,
        busy_poll: BusyPoll::new(busy_poll),
        signals,
        persisted,
        once: resolved.once,
        reporter,
        names,
        metrics: resolved.metrics.map(|addr| (addr, access)),
        redis,
        alone,
        inherits_memory_mode: resolved.inherits_memory_mode,
        leave_within: resolved.leave_within,
        source,
        shown,
        log: log.clone(),
    };
    let event_loop = EventLoop::new(parts)?;
    reporter.listening(resolved.listen, process);
    event_loop.run()
}

/// Logs the daemon's settings and any warnings about them.
fn log_start(resolved: &Resolved, memory_limit: u64, socket: &Socket, log: &Logger) {
    let node = &resolved.node;
    info!(log, "listening";
        "addr" => %socket.local_addr().unwrap_or(resolved.listen),
        "advertise" => %node.advertise, "founders" => node.founder_names.join(","),
        "cluster" => &resolved.cluster, "sealed" => !node.keys.is_empty(), "memory_limit_bytes" => memory_limit,
        "memory_ceiling_bytes" => node.memory.ceiling(), "durable" => resolved.durable,
        "state_dir" => %resolved.state_dir.display(), "version" => env!("CARGO_PKG_VERSION"));
    let largest = node.memory.safe_limit();
    if memory_limit > largest {
        warn!(log, "memory_limit does not fit into the daemon's memory; lower it, or writes may be refused before it is reached";
            "limit_bytes" => memory_limit, "available_bytes" => node.memory.ceiling(), "largest_safe_bytes" => largest);
    }
    if node.founders.len() < node.founder_names.len() {
        warn!(log, "{}", config::NOT_ALL_PRESENT; "key" => "founders");
    }
    for Problem { place, text } in &resolved.absent.0 {
        warn!(log, "{place}: {text}");
    }
    if ["dump.rdb", "appendonlydir"].iter().any(|name| resolved.state_dir.join(name).exists()) {
        warn!(
            log,
            "the files of Redis in the state directory are not read; copy the keys from a running Redis with \
             `haystackctl import`"
        );
    }
    resolved.warnings.iter().for_each(|text| warn!(log, "{text}"));
    if resolved.is_open {
        warn!(
            log,
            "running without a key: anyone who can reach this port can read, change and delete all data"
        );
    }
    if let Ok((receive, send)) = socket.buffers()
        && receive.min(send) < SOCKET_BUFFER
    {
        info!(log, "socket buffers are small, so bursts may cause retransmissions; raise the sysctls net.core.rmem_max \
             and net.core.wmem_max to wanted_bytes";
            "receive_bytes" => receive, "send_bytes" => send, "wanted_bytes" => SOCKET_BUFFER);
    }
}

/// Removes the state directory of a daemon started by `haystackd dev`, which may have died without cleaning up. The
/// last daemon to exit also removes the parent directory.
fn remove_state(state_dir: &Path) {
    let _ = std::fs::remove_dir_all(state_dir);
    if let Some(around) = state_dir.parent() {
        // This fails unless the directory is empty.
        let _ = std::fs::remove_dir(around);
    }
}

/// Validates the configuration, and prints the effective settings.
pub(crate) fn check_config(file: Option<PathBuf>) -> Result<(), Failure> {
    let origin = file.as_ref().map_or("environment".to_owned(), |file| file.display().to_string());
    let resolved =
        Source { file, environment: Environment::of_process(), ..Source::default() }.load()?.complete()?;
    if !resolved.absent.0.is_empty() {
        return Err(Failure::Unresolved(resolved.absent));
    }
    let largest = config::Size(resolved.node.memory.safe_limit());
    let mut warning = if resolved.node.memory_limit > largest.0 {
        format!("\n# warning: memory_limit does not fit into the daemon's memory; lower it to {largest}")
    } else {
        String::new()
    };
    let of_port = resolved.resp.iter().flat_map(|resp| resp.warnings(unix_millis()));
    for text in resolved.warnings.iter().cloned().chain(of_port) {
        warning += &format!("\n# warning: {text}");
    }
    // Warn only about durable data. Other errors may just mean that this user cannot read the state directory.
    if !resolved.durable
        && let Err(failure @ Failure::NotDurable { .. }) = storage::refuse_durable_data(&resolved.state_dir)
    {
        warning += &format!("\n# warning: the daemon will not start: {failure}");
    }
    crate::report::try_print(format_args!(
        "{origin}: valid. Effective settings on this host:\n{resolved}{warning}"
    ))
    .map_err(Failure::system("write to standard output"))
}
