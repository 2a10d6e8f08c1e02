//! Gathers the data of the status page, on a thread that is a client of the cluster.
//!
//! The thread surveys the cluster only when a page requests data, and all pages share one result.

mod connection;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use haystack_client_core::{AdminTarget, Answer, Config, Error, Timeouts, Wait};
use haystack_status::{Overview, Survey, View};
use haystack_wire::Instant;
use haystack_wire::ids::NetworkId;
use haystack_wire::keys::KeyRing;
use haystack_wire::message::admin::{AdminReply, AdminRequest};
use mio::Waker;

use crate::clock;
use connection::Connection;

/// How long a result is reused: less than the 2 s between two requests of a page.
const FRESH: Duration = Duration::from_millis(1700);
/// The timeout for a node's reply. The node itself waits up to 400 ms for its peers.
const TIMEOUT: Duration = Duration::from_millis(900);
/// The connection is closed once no page has asked for this long.
const IDLE: Duration = Duration::from_secs(20);
/// The shortest and longest pause between two services of the links, while no survey runs.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The page's JSON document, or why there is none.
type Document = Result<String, String>;

/// How to reach this daemon as a client.
#[derive(Clone, Debug)]
pub(crate) struct Access {
    pub(crate) addr: SocketAddr,
    pub(crate) cluster: String,
    pub(crate) keys: KeyRing,
}

#[derive(Default)]
struct Shared {
    latest: Option<(Instant, Document)>,
    new_keys: Option<KeyRing>,
}

/// A handle on the survey thread.
#[derive(Clone)]
pub(super) struct Surveyor {
    shared: Arc<Mutex<Shared>>,
    requests: SyncSender<()>,
}

impl Surveyor {
    /// Starts the thread, which wakes `done` after each survey.
    pub(super) fn start(access: Access, done: Waker) -> io::Result<Self> {
        let (requests, inbox) = mpsc::sync_channel(1);
        let surveyor = Self { shared: Arc::default(), requests };
        let own = surveyor.clone();
        thread::Builder::new()
            .name("status-page".to_owned())
            .spawn(move || own.run(access, &inbox, &done))?;
        Ok(surveyor)
    }

    /// Returns the cached document if it is fresh. Otherwise starts a survey and returns `None`.
    pub(super) fn poll(&self) -> Option<Document> {
        let fresh = self.fresh();
        if fresh.is_none() {
            // The channel is full if a survey has already been requested.
            let _ = self.requests.try_send(());
        }
        fresh
    }

    pub(super) fn set_keys(&self, keys: KeyRing) {
        self.lock().new_keys = Some(keys);
    }

    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn fresh(&self) -> Option<Document> {
        let shared = self.lock();
        let (at, document) = shared.latest.as_ref()?;
        (clock::now() < *at + FRESH).then(|| document.clone())
    }

    fn run(&self, mut access: Access, inbox: &Receiver<()>, done: &Waker) {
        let mut session = None;
        loop {
            match self.await_request(inbox, session.as_mut()) {
                Ok(()) if self.fresh().is_some() => {}
                Ok(()) => {
                    let new_keys = self.lock().new_keys.take();
                    if let Some(keys) = new_keys {
                        access.keys = keys;
                        session = None;
                    }
                    let opened = session.take().map_or_else(|| Session::open(&access), Ok);
                    let document = opened.and_then(|open| session.insert(open).survey(&access));
                    session.take_if(|_| document.is_err());
                    let document =
                        document.map_err(|error| format!("the daemon does not report its status: {error}"));
                    self.lock().latest = Some((clock::now(), document));
                }
                Err(RecvTimeoutError::Timeout) => {
                    session = None;
                    self.lock().latest = None;
                    continue;
                }
                Err(RecvTimeoutError::Disconnected) => return,
            }
            // Waking fails only if the listener has ended.
            let _ = done.wake();
        }
    }

    /// Waits up to [`IDLE`] for a request, and keeps the links alive meanwhile.
    fn await_request(
        &self,
        inbox: &Receiver<()>,
        session: Option<&mut Session>,
    ) -> Result<(), RecvTimeoutError> {
        let Some(Session { connection, .. }) = session else { return inbox.recv_timeout(IDLE) };
        let until = clock::now() + IDLE;
        loop {
            let pause = connection.time_to_next_timer().unwrap_or(PAUSE_MAX).clamp(PAUSE_MIN, PAUSE_MAX);
            match inbox.recv_timeout(pause) {
                // The next survey meets an I/O error too, and reports it.
                Err(RecvTimeoutError::Timeout) if clock::now() < until => drop(connection.serve()),
                received => return received,
            }
        }
    }
}

struct Session {
    connection: Connection,
    /// The addresses that the connection keeps dialing.
    asked: BTreeSet<SocketAddr>,
    overview: Overview,
}

impl Access {
    fn connect(&self) -> Result<Connection, Error> {
        let config = Config {
            network: NetworkId::of_cluster(&self.cluster),
            keys: self.keys.clone(),
            timeouts: Timeouts { retry: 2 * TIMEOUT, ..Timeouts::default() },
            ..Config::new(vec![self.addr])
        };
        Connection::open(config)
    }
}

impl Session {
    fn open(access: &Access) -> Result<Self, Error> {
        Ok(Self { connection: access.connect()?, asked: BTreeSet::new(), overview: Overview::default() })
    }

    /// Queries this daemon's status, and then that of some other nodes concurrently. No majority is needed.
    fn survey(&mut self, access: &Access) -> Result<String, Error> {
        let Self { connection, asked, overview } = self;
        let addr = access.addr;
        let now = || clock::now().saturating_since(Instant::ZERO);
        let local = AdminTarget::Address(addr);
        connection.submit(local, AdminRequest::Status, 2 * TIMEOUT)?;
        let own = match connection.completion()?.map(|completion| completion.outcome).transpose()? {
            Some(Answer::Admin(reply)) => match *reply {
                AdminReply::Status(status) => *status,
                AdminReply::Done(said) | AdminReply::Refused(said) => return Err(Error::Protocol(said)),
                other => return Err(Error::Protocol(format!("{other:?}"))),
            },
            other => return Err(Error::Protocol(format!("{other:?}"))),
        };
        let node = own.node;
        let cluster = own.cluster;
        let began = now();
        let mut survey = Survey::default();
        overview.observe(began, &own, survey.add(addr.to_string(), own.clone(), connection.details_of(node)));
        // Reconnect if a node has left, since the old connection would keep dialing its address.
        if !asked.is_subset(&own.nodes.iter().map(|row| row.addr).collect()) {
            *connection = access.connect()?;
            *asked = BTreeSet::new();
        }
        let mut others = BTreeMap::new();
        for other in overview.targets(&own) {
            asked.insert(other);
            others.insert(
                connection.submit(AdminTarget::Address(other), AdminRequest::Status, TIMEOUT)?,
                other,
            );
        }
        connection.submit(local, AdminRequest::Events { from: 0 }, TIMEOUT)?;
        // If this node cannot reach the coordinator, it cannot forward the request for plans, so ask the coordinator
        // directly.
        let coordinator = own.coordinator.filter(|ballot| ballot.node != node).map(|ballot| ballot.node);
        let coordinator =
            own.nodes.iter().find(|row| coordinator.is_some() && row.node == coordinator && !row.up);
        connection.submit(
            coordinator.map_or(local, |row| AdminTarget::Address(row.addr)),
            AdminRequest::Plans,
            TIMEOUT,
        )?;
        let mut events = Vec::new();
        let mut plans = None;
        while let Some(completion) = connection.completion()? {
            let reply = if let Ok(Answer::Admin(reply)) = completion.outcome { Some(*reply) } else { None };
            match (reply, others.get(&completion.op)) {
                // Check the cluster ID, since a node of another cluster may now have this address.
                (Some(AdminReply::Status(status)), Some(other))
                    if cluster.zip(status.cluster).is_none_or(|(a, b)| a == b) =>
                {
                    let details = connection.details_of(status.node);
                    overview.observe(
                        now(),
                        &status,
                        survey.add(other.to_string(), (*status).clone(), details),
                    );
                }
                (_, Some(other)) => {
                    survey.silent.push((other.to_string(), Error::Unreachable(Wait::Connection)))
                }
                (Some(AdminReply::Events(records)), None) => events = records,
                (Some(AdminReply::Plans(open)), None) => plans = Some(open),
                (_, None) => {}
            }
        }
        let view = View { plans, ..View::of(survey)? };
        Ok(overview.render(began, node, &view, &events).to_string())
    }
}
