//! Names of daemons, and the addresses that they stand for: looked up at the start, and again while the daemon runs.

use std::net::SocketAddr;

use super::dns::{self, Answers};
use super::resolve::Host;

/// What may have another address later. Only what is well-formed is in here.
#[derive(Clone, Debug, Default)]
pub(crate) struct Names {
    /// The founders.
    pub(crate) founders: Vec<String>,
    /// The seeds.
    pub(crate) seeds: Vec<String>,
    /// This daemon, if `advertise` is set.
    pub(crate) advertise: Option<String>,
    /// What each seed stood for when it was last known.
    pub(crate) known: Vec<Vec<SocketAddr>>,
    /// The address that is listened on, which decides between IPv4 and IPv6.
    pub(crate) listen: Option<SocketAddr>,
}

/// What names stand for now.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Looked {
    /// One address for each founder; empty unless all have one.
    pub(crate) founders: Vec<SocketAddr>,
    /// All addresses of all seeds that have any, or had: of a name that cannot be looked up now, those that it had. Those of
    /// the founders too, if not all of them have one.
    pub(crate) seeds: Vec<SocketAddr>,
    /// This daemon's own.
    pub(crate) advertise: Option<SocketAddr>,
}

impl Names {
    /// Whether anything can change at all: addresses in numbers stay as they are.
    pub(crate) fn may_change(&self) -> bool {
        self.all().any(|text| dns::is_name(text))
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

    /// This daemon's address, chosen as at the start.
    fn own(&self, host: &Host, answers: &Answers, founders: &[SocketAddr]) -> Option<SocketAddr> {
        let listen = self.listen.filter(|_| self.may_move())?;
        let own = if let Some(name) = &self.advertise {
            answers.address(name, self.listen)?
        } else {
            let mut local =
                founders.iter().filter(|addr| addr.port() == listen.port() && (host.owns)(addr.ip()));
            *local.next().filter(|_| local.next().is_none())?
        };
        // A founder's address must equal its entry in the list.
        let own = if self.founders.is_empty() { host.facing(own, listen, &self.known.concat()) } else { own };
        (!own.ip().is_unspecified() && !own.ip().is_multicast()).then_some(own)
    }

    fn all(&self) -> impl Iterator<Item = &String> {
        self.founders.iter().chain(&self.seeds).chain(&self.advertise)
    }

    /// Looks up all names. Blocks for at most [`dns::TIMEOUT`].
    pub(crate) fn look_up(&mut self) -> Looked {
        self.look_up_on(&Host::this())
    }

    pub(super) fn look_up_on(&mut self, host: &Host) -> Looked {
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
        // One may be gone for good: the others still know the cluster.
        let is_whole = founders.len() == self.founders.len();
        let (founders, others) = if is_whole { (founders, Vec::new()) } else { (Vec::new(), founders) };
        Looked { founders, seeds: [self.known.concat(), others].concat(), advertise }
    }
}
