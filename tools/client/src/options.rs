//! Connection options.

use std::path::Path;
use std::time::Duration;

use haystack_client_core::Error;
use haystack_wire::ids::{DEFAULT_CLUSTER_NAME, NetworkId};
use haystack_wire::keys::KeyRing;

use crate::core::{Config, Limits, Timeouts};
use crate::event_loop::keys::KeySource;
use crate::event_loop::names::{self, Lookup, Names};
use crate::key_file;
use crate::send_errors::SendErrors;

/// The default timeout of a call, several times as long as a leader change.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// Connection options.
///
/// ```
/// use std::time::Duration;
/// use haystack_client::{KeyRing, Options};
///
/// let options = Options::new(["store-1.example", "store-2.example:7401", "[2001:db8::3]:7400"])
///     .cluster("orders")
///     .timeout(Duration::from_secs(2))
///     .keys(KeyRing::empty());
/// assert_eq!(options.addresses().len(), 3);
/// ```
#[derive(Clone, Debug)]
pub struct Options {
    addresses: Vec<String>,
    cluster: String,
    keys: KeyRing,
    timeout: Duration,
    limits: Limits,
    timeouts: Timeouts,
    pub(crate) send_errors: SendErrors,
    pub(crate) key_source: Option<KeySource>,
}

impl Options {
    /// Takes the nodes to contact, as `HOST:PORT` or `HOST`. One reachable node is enough to discover the others. Names
    /// are resolved again while no node responds.
    pub fn new<A: Into<String>>(addresses: impl IntoIterator<Item = A>) -> Self {
        Self {
            addresses: addresses.into_iter().map(Into::into).collect(),
            cluster: DEFAULT_CLUSTER_NAME.to_owned(),
            keys: KeyRing::empty(),
            timeout: DEFAULT_TIMEOUT,
            limits: Limits::default(),
            timeouts: Timeouts::default(),
            send_errors: SendErrors::default(),
            key_source: None,
        }
    }

    /// Sets the cluster name. The default is `haystack`.
    #[must_use]
    pub fn cluster(mut self, name: impl Into<String>) -> Self {
        self.cluster = name.into();
        self
    }

    /// Sets a fixed key, from [`KeyRing::from_file_text`]. It replaces an earlier [`key_file`](Self::key_file).
    #[must_use]
    pub fn keys(mut self, keys: KeyRing) -> Self {
        self.keys = keys;
        self.key_source = None;
        self
    }

    /// Reads the client's key from a file, and follows a rotation: a connection reads the file again twice a second, and
    /// changes to a new key once a daemon has accepted it. No operation is lost or repeated.
    ///
    /// The connection keeps its key while the file is missing or invalid, or has a key that is wrong or has other rights.
    /// It reads the file on its I/O thread, so use a local file system.
    ///
    /// # Errors
    /// [`Error::Io`] if the file cannot be read now, or holds no valid key.
    pub fn key_file(self, path: impl AsRef<Path>) -> Result<Self, Error> {
        let (keys, source) = key_file::open(path.as_ref())?;
        Ok(self.keys(keys).key_source(Some(source)))
    }

    /// Sets where a running connection finds the successors of its [keys](Self::keys), for `haystackctl`.
    #[doc(hidden)]
    #[must_use]
    pub fn key_source(mut self, source: Option<KeySource>) -> Self {
        self.key_source = source;
        self
    }

    /// Sets the timeout of each call. The default is 5 s.
    #[must_use]
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets the client's resource limits.
    #[must_use]
    pub const fn limits(mut self, limits: Limits) -> Self {
        self.limits = limits;
        self
    }

    /// Sets the retry timeouts.
    #[must_use]
    pub const fn timeouts(mut self, timeouts: Timeouts) -> Self {
        self.timeouts = timeouts;
        self
    }

    /// Sets where local send errors, such as a missing route, are recorded.
    #[must_use]
    pub fn send_errors(mut self, errors: &SendErrors) -> Self {
        self.send_errors = errors.clone();
        self
    }

    /// The addresses as they were given.
    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// Resolves the addresses. Fails only if none of them resolves.
    pub(crate) fn resolve(self) -> Result<(Duration, Config, Names), Error> {
        self.resolve_by(names::on_this_host)
    }

    pub(crate) fn resolve_by(self, lookup: Lookup) -> Result<(Duration, Config, Names), Error> {
        let names = Names::look_up(self.addresses, lookup)?;
        let mut config = Config::new(names.addresses());
        config.network = NetworkId::of_cluster(&self.cluster);
        config.keys = self.keys;
        config.limits = self.limits;
        config.timeouts = self.timeouts;
        Ok((self.timeout, config, names))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::io;
    use std::net::SocketAddr;

    use super::*;
    use haystack_client_core::Usage;

    fn resolved(addresses: &[&str]) -> Result<Vec<SocketAddr>, Error> {
        Options::new(addresses.iter().copied()).resolve().map(|(_, config, _)| config.addresses)
    }

    #[test]
    fn ipv4_and_ipv6_addresses_resolve_with_an_explicit_or_default_port() {
        let found = resolved(&["127.0.0.1:7401", "127.0.0.2", "[::1]:7402", "::1", "[::1]"]).unwrap();
        let expected = ["127.0.0.1:7401", "127.0.0.2:7400", "[::1]:7402", "[::1]:7400", "[::1]:7400"];
        assert_eq!(found, expected.map(|addr| addr.parse().unwrap()));
    }

    #[test]
    fn no_address_is_a_usage_error_and_a_failed_lookup_is_explained() {
        assert_eq!(resolved(&[]), Err(Error::Usage(Usage::NoAddress)));
        for text in ["256.0.0.1:x:y", "127.0.0.1:99999", "h:0", "http://h"] {
            let error = resolved(&[text]).unwrap_err();
            assert_matches!(error, Error::Io { kind: io::ErrorKind::InvalidInput, .. }, "{error}");
            let said = error.to_string();
            assert!(said.starts_with("looking up the daemons' addresses: ") && said.contains(text), "{said}");
        }
    }
}
