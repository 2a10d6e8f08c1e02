//! Concurrent name lookups with one deadline, so that an unresponsive DNS server costs one timeout, not one per name.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, LazyLock, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use haystack_wire::address::{Address, canonical};
use haystack_wire::message::directory::FOUNDERS_LIMIT;

/// The time limit for resolving all names of a configuration. It lets the resolver fail over between servers (5 s
/// each). `systemctl reload` resolves the names twice, which still fits systemd's default timeout of 90 s.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of lookup threads, enough to resolve the largest configuration twice at once. A lookup cannot be
/// cancelled, so its thread may outlive the deadline.
const THREADS_MAX: usize = 2 * (2 * FOUNDERS_LIMIT + 1);

/// Counts the running lookup threads: each holds a clone of this `Arc`.
static THREADS: LazyLock<Arc<()>> = LazyLock::new(Arc::default);

/// Looks up the addresses of a name. May block.
pub(super) type Lookup = fn(&str, u16) -> io::Result<Vec<SocketAddr>>;

/// The results of one round of lookups, by name and port.
pub(super) struct Answers(BTreeMap<(String, u16), Vec<SocketAddr>>);

impl Answers {
    /// Looks up the names among `texts`. A name whose lookup fails, times out or cannot start has no addresses.
    #[expect(clippy::disallowed_methods, reason = "the system resolver runs in real time")]
    pub(super) fn fetch<'a>(
        lookup: Lookup,
        texts: impl Iterator<Item = &'a String>,
        timeout: Duration,
    ) -> Self {
        let started = Instant::now();
        let names = texts.filter_map(|text| match text.parse() {
            Ok(Address::Name(name, port)) => Some((name, port)),
            _ => None,
        });
        let names: BTreeSet<(String, u16)> = names.collect();
        let (sender, receiver) = mpsc::sync_channel(names.len());
        for (name, port) in names.into_iter().take_while(|_| Arc::strong_count(&THREADS) <= THREADS_MAX) {
            let sender = sender.clone();
            let permit = Arc::clone(&THREADS);
            let _ = thread::Builder::new().name("dns".to_owned()).spawn(move || {
                let found = lookup(&name, port).unwrap_or_default();
                drop(permit);
                // Sending fails only after the deadline, when the receiver is gone.
                let _ = sender.send(((name, port), found));
            });
        }
        drop(sender);
        let next = || receiver.recv_timeout(timeout.saturating_sub(started.elapsed())).ok();
        Self(std::iter::from_fn(next).collect())
    }

    /// The addresses of `text` that a socket bound to `listen` can reach, in ascending order.
    pub(super) fn addresses(&self, text: &str, listen: Option<SocketAddr>) -> Vec<SocketAddr> {
        let found = match text.parse() {
            Err(_) => Vec::new(),
            Ok(Address::Ip(addr)) => vec![addr],
            Ok(Address::Name(name, port)) => self.0.get(&(name, port)).cloned().unwrap_or_default(),
        };
        let reachable = |addr: &SocketAddr| {
            listen.is_none_or(|listen| {
                listen.is_ipv4() == addr.is_ipv4() || listen.ip() == Ipv6Addr::UNSPECIFIED
            })
        };
        let mut found: Vec<SocketAddr> = found.into_iter().map(canonical).filter(reachable).collect();
        found.sort_unstable();
        found.dedup();
        found
    }

    /// Picks a node's lowest address, so that all hosts agree. Host-local addresses come last, unless the cluster runs
    /// on loopback.
    pub(super) fn address(&self, text: &str, listen: Option<SocketAddr>) -> Option<SocketAddr> {
        let is_networked = listen.is_none_or(|listen| !listen.ip().is_loopback());
        let is_private =
            |ip: IpAddr| ip.is_loopback() || matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        self.addresses(text, listen)
            .into_iter()
            .min_by_key(|addr| (is_networked && is_private(addr.ip()), *addr))
    }
}

/// Whether `text` is a host name, whose addresses may change.
pub(super) fn is_name(text: &str) -> bool {
    matches!(text.parse(), Ok(Address::Name(..)))
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn names_are_looked_up_concurrently() {
        static ALL_STARTED: Barrier = Barrier::new(3);
        let lookup: Lookup = |_, port| {
            ALL_STARTED.wait();
            Ok(vec![SocketAddr::from(([127, 0, 0, 1], port))])
        };
        let names = ["a", "b", "c"].map(str::to_owned);
        let answers = Answers::fetch(lookup, names.iter(), TIMEOUT);
        assert!(names.iter().all(|name| answers.addresses(name, None).len() == 1));
    }

    #[test]
    fn a_lookup_that_hangs_is_abandoned() {
        static RELEASE: Barrier = Barrier::new(2);
        let lookup: Lookup = |_, port| {
            RELEASE.wait();
            Ok(vec![SocketAddr::from(([127, 0, 0, 1], port))])
        };
        let answers = Answers::fetch(lookup, ["a".to_owned()].iter(), Duration::from_millis(10));
        assert_eq!(answers.addresses("a", None), []);
        RELEASE.wait();
    }
}
