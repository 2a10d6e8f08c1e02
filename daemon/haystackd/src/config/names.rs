//! Resolves the configured host names again while the daemon runs.

use std::net::SocketAddr;

use super::dns::{self, Answers};
use super::resolve::Host;

/// The configured addresses, all syntactically valid. Host names among them may resolve differently later.
#[derive(Clone, Debug, Default)]
pub(crate) struct Names {
    pub(crate) founders: Vec<String>,
    pub(crate) seeds: Vec<String>,
    pub(crate) advertise: Option<String>,
    /// The last known addresses of each seed.
    pub(crate) known: Vec<Vec<SocketAddr>>,
    /// The address that is listened on, which decides between IPv4 and IPv6.
    pub(crate) listen: Option<SocketAddr>,
}

/// The result of one round of lookups.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Addresses {
    /// One address for each initial member, or empty if any of their names does not resolve.
    pub(crate) founders: Vec<SocketAddr>,
    /// The current or last known addresses of the seeds. Includes the initial members if only some of those resolve.
    pub(crate) seeds: Vec<SocketAddr>,
    /// This daemon's address.
    pub(crate) advertise: Option<SocketAddr>,
}

impl Names {
    /// Whether any address is a host name rather than an IP literal.
    pub(crate) fn may_change(&self) -> bool {
        self.count() > 0
    }

    /// The number of host names to look up.
    pub(crate) fn count(&self) -> usize {
        self.all().filter(|text| dns::is_name(text)).count()
    }

    /// Whether this daemon's own address comes from a name.
    pub(crate) fn may_move(&self) -> bool {
        match &self.advertise {
            Some(text) => dns::is_name(text),
            None => {
                self.listen.is_some_and(|listen| listen.ip().is_unspecified())
                    && self.founders.iter().any(|text| dns::is_name(text))
            }
        }
    }

    /// The address that this daemon should now advertise, chosen by the same rules as at startup.
    fn own(&self, host: &Host, answers: &Answers, founders: &[SocketAddr]) -> Option<SocketAddr> {
        let listen = self.listen.filter(|_| self.may_move())?;
        let own = if let Some(name) = &self.advertise {
            answers.address(name, self.listen)?
        } else {
            let mut local =
                founders.iter().filter(|addr| addr.port() == listen.port() && (host.owns)(addr.ip()));
            *local.next().filter(|_| local.next().is_none())?
        };
        // Replace a loopback address only on a joining node. An initial member must advertise exactly its entry in
        // `founders`.
        let own = if self.founders.is_empty() { host.facing(own, listen, &self.known.concat()) } else { own };
        (!own.ip().is_unspecified() && !own.ip().is_multicast()).then_some(own)
    }

    fn all(&self) -> impl Iterator<Item = &String> {
        self.founders.iter().chain(&self.seeds).chain(&self.advertise)
    }

    /// Looks up all names. Blocks for at most [`dns::TIMEOUT`].
    pub(crate) fn look_up(&mut self) -> Addresses {
        self.look_up_on(&Host::this())
    }

    pub(super) fn look_up_on(&mut self, host: &Host) -> Addresses {
        let answers = Answers::fetch(host.lookup, self.all(), dns::TIMEOUT);
        self.known.resize(self.seeds.len(), Vec::new());
        for (text, known) in self.seeds.iter().zip(&mut self.known) {
            let found = answers.addresses(text, self.listen);
            if !found.is_empty() {
                *known = found;
            }
        }
        let one = |text: &String| answers.address(text, self.listen);
        let founders: Vec<SocketAddr> = self.founders.iter().filter_map(one).collect();
        let advertise = self.own(host, &answers, &founders);
        // If an initial member does not resolve, it may have been removed permanently. Use the others as seeds.
        let is_whole = founders.len() == self.founders.len();
        let (founders, others) = if is_whole { (founders, Vec::new()) } else { (Vec::new(), founders) };
        Addresses { founders, seeds: [self.known.concat(), others].concat(), advertise }
    }
}
