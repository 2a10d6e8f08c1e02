//! Resolves a connection's configured addresses. Host names are resolved again while no daemon answers, because all
//! daemons may have moved, as containers do, and the cached map has only their old addresses.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::thread;
use std::time::Duration;

use haystack_client_core::{Error, Usage};
use haystack_wire::Instant;
use haystack_wire::address::{Address, DEFAULT_PORT};

/// The minimum time between two lookups, the same as in the daemon.
const PAUSE: Duration = Duration::from_secs(10);

/// Looks up the addresses of a name with its port.
pub(crate) type Lookup = fn(&str) -> io::Result<Vec<SocketAddr>>;

/// A configured address, and the result of its latest successful lookup.
#[derive(Clone, Debug)]
struct Name {
    text: String,
    known: Vec<SocketAddr>,
}

/// All configured addresses.
#[derive(Debug)]
pub(crate) struct Names {
    all: Vec<Name>,
    lookup: Lookup,
    /// The earliest time of the next lookup.
    pub(crate) next: Instant,
    under_way: Option<Receiver<Vec<Name>>>,
}

impl Names {
    /// Resolves all names. Fails only if none of them resolves.
    pub(crate) fn look_up(texts: Vec<String>, lookup: Lookup) -> Result<Self, Error> {
        let mut failure = Error::from(Usage::NoAddress);
        let mut all = Vec::new();
        for text in texts {
            let known = lookup(&text).unwrap_or_else(|error| {
                let error = io::Error::new(error.kind(), format!("`{text}`: {error}"));
                failure = Error::io("looking up the daemons' addresses", &error);
                Vec::new()
            });
            all.push(Name { text, known });
        }
        let names = Self { all, lookup, next: super::now() + PAUSE, under_way: None };
        if names.addresses().is_empty() { Err(failure) } else { Ok(names) }
    }

    /// The latest known socket addresses.
    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.all.iter().flat_map(|name| name.known.iter().copied()).collect()
    }

    /// Starts another lookup if one is due. It runs in a thread, because DNS may block.
    pub(crate) fn look_again(&mut self, now: Instant) {
        let may_change = |name: &Name| !matches!(name.text.parse(), Ok(Address::Ip(_)));
        if self.under_way.is_some() || now < self.next || !self.all.iter().any(may_change) {
            return;
        }
        self.next = now + PAUSE;
        let (tell, told) = mpsc::sync_channel(1);
        let mut all = self.all.clone();
        let lookup = self.lookup;
        let look = move || {
            for name in &mut all {
                // If the lookup fails, keep the previous addresses.
                if let Some(found) = lookup(&name.text).ok().filter(|found| !found.is_empty()) {
                    name.known = found;
                }
            }
            // Sending fails only if the connection has been dropped.
            let _ = tell.send(all);
        };
        // If the thread cannot start, the lookup is retried later.
        if thread::Builder::new().name("haystack-names".into()).spawn(look).is_ok() {
            self.under_way = Some(told);
        }
    }

    /// Returns the old and the new addresses, once after each completed lookup.
    pub(crate) fn news(&mut self) -> Option<(Vec<SocketAddr>, Vec<SocketAddr>)> {
        let received = self.under_way.as_ref()?.try_recv();
        if matches!(received, Err(TryRecvError::Empty)) {
            return None;
        }
        self.under_way = None;
        let before = self.addresses();
        self.all = received.ok()?;
        Some((before, self.addresses()))
    }
}

/// Resolves `HOST` or `HOST:PORT` with the system's resolver.
pub(crate) fn on_this_host(name: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(ip) = name.trim_matches(['[', ']']).parse() {
        return Ok(vec![SocketAddr::new(ip, DEFAULT_PORT)]);
    }
    match name.rsplit_once(':').map(|(_, port)| port.parse::<u16>()) {
        Some(Ok(1..)) => name.to_socket_addrs().map(Iterator::collect),
        Some(_) => {
            let text = "use HOST or HOST:PORT, with a port from 1 to 65535";
            Err(io::Error::new(io::ErrorKind::InvalidInput, text))
        }
        None => (name, DEFAULT_PORT).to_socket_addrs().map(Iterator::collect),
    }
}
