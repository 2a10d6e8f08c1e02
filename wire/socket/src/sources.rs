//! Source address selection for a socket that listens on all addresses.
//!
//! The kernel picks a source address by route, which is not always the right one. A reply must come from the address
//! that the request was sent to (RFC 1122, 4.1.3.5), and peers know a daemon by its advertised address.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};

/// The maximum number of remote addresses in each of the table's two generations, chosen to exceed the number of active
/// remotes. Both generations together take under 7 MB.
const GENERATION_MAX: usize = 32 * 1024;

/// The source address for each remote. `None` leaves the choice to the kernel.
#[derive(Debug)]
pub(crate) struct Sources {
    pub(crate) advertised: IpAddr,
    /// The remotes that need a source address other than the default. Empty while all remotes use the
    /// advertised address.
    recent: HashMap<SocketAddr, Option<IpAddr>>,
    /// The previous generation. A remote that is forgotten is learned again from its next datagram.
    older: HashMap<SocketAddr, Option<IpAddr>>,
}

impl Sources {
    pub(crate) fn new(advertised: IpAddr) -> Self {
        Self { advertised, recent: HashMap::new(), older: HashMap::new() }
    }

    pub(crate) fn get(&self, remote: SocketAddr) -> Option<IpAddr> {
        let exception = self.recent.get(&remote).or_else(|| self.older.get(&remote));
        exception.copied().unwrap_or_else(|| self.default_for(remote))
    }

    pub(crate) fn set(&mut self, remote: SocketAddr, source: Option<IpAddr>) {
        if self.get(remote) == source {
            return;
        }
        if self.recent.len() == GENERATION_MAX {
            self.older = std::mem::take(&mut self.recent);
        }
        self.recent.insert(remote, source);
    }

    /// The advertised address, if a datagram from it can reach `remote`.
    fn default_for(&self, remote: SocketAddr) -> Option<IpAddr> {
        let in_scope = !self.advertised.is_loopback() || remote.ip().is_loopback();
        (self.advertised.is_ipv4() == remote.is_ipv4() && in_scope).then_some(self.advertised)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advertised_address_is_the_default_within_its_family_and_scope() {
        let get = |advertised: &str, remote: &str| {
            Sources::new(advertised.parse().unwrap()).get(remote.parse().unwrap())
        };
        assert_eq!(get("10.0.0.1", "10.0.0.2:1"), Some([10, 0, 0, 1].into()));
        assert_eq!(get("10.0.0.1", "[fd00::2]:1"), None);
        assert_eq!(get("::1", "[fd00::2]:1"), None);
    }

    #[test]
    fn only_non_default_sources_are_stored_and_the_oldest_are_evicted() {
        let advertised = [10, 0, 0, 1].into();
        let other = [10, 0, 0, 2].into();
        let remote = |n: usize| SocketAddr::from(((n as u32).to_be_bytes(), 1));
        let mut sources = Sources::new(advertised);
        sources.set(remote(0), Some(advertised));
        assert!(sources.recent.is_empty());
        (0..3 * GENERATION_MAX).for_each(|n| sources.set(remote(n), Some(other)));
        assert_eq!(sources.recent.len() + sources.older.len(), 2 * GENERATION_MAX);
        assert_eq!(sources.get(remote(0)), Some(advertised));
        assert_eq!(sources.get(remote(GENERATION_MAX)), Some(other));
    }
}
