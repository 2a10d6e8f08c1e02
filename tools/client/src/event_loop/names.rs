//! The addresses that a connection was given. Those that are names are looked up again while no daemon answers: all of them
//! may have moved, as a container does with every start, and the partition map that the client has names where they were.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::thread;
use std::time::Duration;

use haystack_wire::Instant;
use haystack_wire::address::{Address, DEFAULT_PORT};

use crate::error::{Error, Usage};

/// How long until names are looked up again, as the daemons do it.
const PAUSE: Duration = Duration::from_secs(10);

/// Looks up the addresses of a name with its port.
pub(crate) type Lookup = fn(&str) -> io::Result<Vec<SocketAddr>>;

/// An address as it was given, and what it stood for when that was last known.
#[derive(Clone, Debug)]
struct Name {
    text: String,
    known: Vec<SocketAddr>,
}

/// All of them.
#[derive(Debug)]
pub(crate) struct Names {
    all: Vec<Name>,
    lookup: Lookup,
    /// Not looked up again before.
    pub(crate) next: Instant,
    under_way: Option<Receiver<Vec<Name>>>,
}

impl Names {
    /// Looks all up. One that has no address is an error only if none has.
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
        let names = Self { all, lookup, next: Instant::ZERO + PAUSE, under_way: None };
        if names.addresses().is_empty() { Err(failure) } else { Ok(names) }
    }

    /// What they stand for, as far as is known.
    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.all.iter().flat_map(|name| name.known.iter().copied()).collect()
    }

    /// Begins to look again if the last time is long enough ago: in a thread, as a name server may take its time.
    pub(crate) fn look_again(&mut self, now: Instant) {
        let may_change = |name: &Name| !matches!(name.text.parse(), Ok(Address::Ip(_)));
        if self.under_way.is_some() || now < self.next || !self.all.iter().any(may_change) {
            return;
        }
        self.next = now + PAUSE;
        let (tell, told) = mpsc::sync_channel(1);
        let (mut all, lookup) = (self.all.clone(), self.lookup);
        let look = move || {
            for name in &mut all {
                // A name server that is silent says nothing about the name.
                if let Some(found) = lookup(&name.text).ok().filter(|found| !found.is_empty()) {
                    name.known = found;
                }
            }
            // Nobody listens any more if the connection is gone.
            let _ = tell.send(all);
        };
        // Without a thread there is no answer, and it is tried again.
        if thread::Builder::new().name("haystack-names".into()).spawn(look).is_ok() {
            self.under_way = Some(told);
        }
    }

    /// What they stood for and what they stand for now, once after each look.
    pub(crate) fn news(&mut self) -> Option<(Vec<SocketAddr>, Vec<SocketAddr>)> {
        match self.under_way.as_ref()?.try_recv() {
            Ok(all) => {
                let before = self.addresses();
                (self.all, self.under_way) = (all, None);
                Some((before, self.addresses()))
            }
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Disconnected) => {
                self.under_way = None;
                None
            }
        }
    }
}

/// Looks up an address as people write it, on this host.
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
