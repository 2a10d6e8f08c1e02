//! The HTTP port: `/metrics` for Prometheus, `/healthz`, `/readyz` and `/servingz` for probes, and the status page.
//!
//! A separate thread serves HTTP and requests the metrics from the event loop, which answers between iterations without
//! blocking. `/healthz` checks only that the loop answers.

mod exposition;
mod http;
mod listener;
mod probes;
mod survey;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread;
use std::time::Duration;

use haystack_core::node::Metrics;
use haystack_core::stats::{Counter, Durations};
use haystack_memory::Budget;
use haystack_wire::keys::KeyRing;
use haystack_wire::message::admin::Status;
use haystack_wire::message::details::Details;
use haystack_wire::message::directory::Standing;
use haystack_wire::message::maintenance::ClusterMode;
use mio::Waker;
use slog::{Logger, error};

use exposition::Exposition;
use http::{Answer, Request};
use listener::Listener;
pub(crate) use probes::Probes;
pub(crate) use survey::Access;
use survey::Surveyor;

/// The status page: path, type and content.
const ASSETS: [(&str, &str, &str); 4] = [
    ("/", "text/html; charset=utf-8", include_str!("../page/index.html")),
    ("/page.css", "text/css; charset=utf-8", include_str!("../page/page.css")),
    ("/page.js", "text/javascript; charset=utf-8", include_str!("../page/page.js")),
    ("/icon.svg", "image/svg+xml", include_str!("../page/icon.svg")),
];

/// The event loop has this long to answer (far longer than any iteration, shorter than a scrape may take).
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// The daemon's metrics at one instant.
#[derive(Clone, Debug)]
pub(crate) struct Snapshot {
    /// Whether every partition has a leader, and the daemon is not about to end.
    pub(crate) ready: bool,
    pub(crate) is_stopping: bool,
    pub(crate) mode: ClusterMode,
    pub(crate) measures: Metrics,
    /// What the node knows of the cluster, if that has zones.
    pub(crate) zoned_status: Option<(Status, Details)>,
    pub(crate) memory: Budget,
    /// The event loop's counters.
    pub(crate) counters: Vec<Counter>,
    /// The durations of loop iterations.
    pub(crate) turns: Durations,
    /// Whether the latest reload of the configuration failed.
    pub(crate) reload_failed: bool,
    /// The metrics of the Redis port, if it is enabled.
    pub(crate) redis: Option<crate::resp::Report>,
}

impl Snapshot {
    /// Why the daemon should get no Redis clients, unless it should.
    fn refusal(&self) -> Option<String> {
        let reason = "clients may fail on this host's certificate, users or use of TLS, and another host is better; see `haystackctl status`";
        self.outage().or_else(|| self.measures.is_shunned.then(|| reason.to_owned()))
    }

    /// What keeps the daemon from being ready.
    fn awaited(&self) -> String {
        match (self.measures.waits_for.as_str(), self.measures.unready) {
            ("", Some(reason)) => reason.to_string(),
            ("", None) => "waiting for leaders and replicas".to_owned(),
            (waits_for, _) => waits_for.to_owned(),
        }
    }

    /// Like [`Self::refusal`], whether or not the daemon is shunned.
    fn outage(&self) -> Option<String> {
        Some(match &self.redis {
            None => "no Redis port is configured; set `resp`".to_owned(),
            Some(redis) if redis.is_serving && !self.measures.sheds_clients => return None,
            Some(_) if self.is_stopping => "the daemon is stopping".to_owned(),
            Some(redis) if redis.is_resigning => "the daemon is resigning as the Sentinel primary".to_owned(),
            Some(redis) if redis.is_serving => {
                "this host is impaired, or has repeatedly been, and another one is healthy; see `haystackctl status`".to_owned()
            }
            Some(_) if self.mode.restore.is_some() => "a restore is in progress".to_owned(),
            Some(_) if self.mode.awaits_restore => self.measures.waits_for.clone(),
            Some(_) if self.measures.standing != Standing::Member => {
                format!("the daemon is starting: {}", self.awaited())
            }
            Some(_) if let Some(reason) = self.mode.level.obstacle() => reason,
            Some(_) if !self.measures.waits_for.is_empty() => self.measures.waits_for.clone(),
            Some(_) => "the daemon is isolated: it cannot reach a majority of any partition".to_owned(),
        })
    }
}

/// The event loop's queue of snapshot requests, each with a reply channel.
pub(crate) struct Questions(Receiver<SyncSender<Box<Snapshot>>>, Surveyor);

impl Questions {
    /// Passes reloaded keys on to the status page.
    pub(crate) fn set_keys(&self, keys: KeyRing) {
        self.1.set_keys(keys);
    }

    /// Answers one request, so that a stream of scrapes cannot hold the event loop. The next request wakes it again.
    pub(crate) fn answer(&self, snapshot: impl Fn() -> Snapshot) {
        if let Ok(asker) = self.0.try_recv() {
            // The HTTP thread may have timed out.
            let _ = asker.try_send(Box::new(snapshot()));
        }
    }
}

/// Listens at `addr` and starts the HTTP thread, which wakes the event loop whenever it requests a snapshot.
///
/// # Errors
/// If the address cannot be bound, or a thread cannot be started.
pub(crate) fn start(
    addr: SocketAddr,
    access: Access,
    memory: &Budget,
    waker: Arc<Waker>,
    log: Logger,
) -> io::Result<Questions> {
    let listener = Listener::bind(addr, memory)?;
    let (ask, asked) = mpsc::sync_channel(1);
    let surveyor = Surveyor::start(access, listener.waker()?)?;
    let mut server = Server { ask, waker, exposition: Exposition::default(), surveyor: surveyor.clone() };
    thread::Builder::new().name("metrics".to_owned()).spawn(move || {
        if let Err(error) = listener.run(&log, || false, |request| server.answer(request)) {
            error!(log, "metrics listener failed"; "error" => %error);
        }
    })?;
    Ok(Questions(asked, surveyor))
}

struct Server {
    ask: SyncSender<SyncSender<Box<Snapshot>>>,
    waker: Arc<Waker>,
    exposition: Exposition,
    surveyor: Surveyor,
}

impl Server {
    /// The response to a request, or `None` if it has to wait for the status page's cluster survey.
    fn answer(&mut self, request: &Request) -> Option<Answer> {
        if let Some(&(_, kind, body)) = ASSETS.iter().find(|(path, ..)| *path == request.path) {
            return Some(Answer { status: 200, kind, body: body.to_owned() });
        }
        Some(match request.path.as_str() {
            "/metrics" | "/healthz" | "/readyz" | "/servingz" | "/refusal.txt" => self.measure(request),
            "/page.json" => match self.surveyor.poll()? {
                Ok(body) => Answer { status: 200, kind: "application/json", body },
                Err(why) => Answer::text(503, &format!("{why}\n")),
            },
            _ => Answer::text(404, "not found; use /, /metrics, /healthz, /readyz or /servingz\n"),
        })
    }

    fn measure(&mut self, request: &Request) -> Answer {
        let Some(snapshot) = self.snapshot() else {
            return Answer::text(503, "the event loop is not responding\n");
        };
        // A rolling update to another certificate would otherwise stop at its first daemon.
        let refusal = if request.query == "any-certificate" { Snapshot::outage } else { Snapshot::refusal };
        match request.path.as_str() {
            "/metrics" => match self.exposition.encode(*snapshot) {
                Ok(text) => Answer { status: 200, kind: exposition::CONTENT_TYPE, body: text },
                Err(error) => Answer::text(500, &format!("{error}\n")),
            },
            "/readyz" if !snapshot.ready => {
                Answer::text(503, &format!("not ready: {}\n", snapshot.awaited()))
            }
            // For the status page, to which a daemon without a Redis port is no failure.
            "/refusal.txt" => Answer::text(200, &snapshot.redis.and(snapshot.refusal()).unwrap_or_default()),
            "/servingz" if let Some(reason) = refusal(&snapshot) => {
                Answer::text(503, &format!("not serving: {reason}\n"))
            }
            _ => Answer::text(200, "ok\n"),
        }
    }

    fn snapshot(&self) -> Option<Box<Snapshot>> {
        let (tell, told) = mpsc::sync_channel(1);
        // The channel is full if the previous request is still pending.
        self.ask.try_send(tell).ok()?;
        self.waker.wake().ok()?;
        told.recv_timeout(ANSWER_WITHIN).ok()
    }
}
