//! Names of daemons, and the addresses that they stand for: looked up at the start, and again when nobody answers.

use std::net::SocketAddr;

use super::dns::{self, Answers, Lookup};

/// What may have another address later. Only what is well-formed is in here.
#[derive(Clone, Debug, Default)]
pub(crate) struct Names {
    /// The founders.
    pub(crate) founders: Vec<String>,
    /// The seeds.
    pub(crate) seeds: Vec<String>,
    /// This daemon, if `advertise` is a name.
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

    fn all(&self) -> impl Iterator<Item = &String> {
        self.founders.iter().chain(&self.seeds).chain(&self.advertise)
    }

    /// Looks up all names. Blocks for at most [`dns::TIMEOUT`].
    pub(crate) fn look_up(&mut self) -> Looked {
        self.look_up_by(super::resolve::Host::this().lookup)
    }

    pub(super) fn look_up_by(&mut self, lookup: Lookup) -> Looked {
        let answers = Answers::fetch(lookup, self.all(), dns::TIMEOUT);
        self.known.resize(self.seeds.len(), Vec::new());
        for (text, known) in self.seeds.iter().zip(&mut self.known) {
            let found = answers.addresses(text, self.listen);
            if !found.is_empty() {
                *known = found;
            }
        }
        let one = |text: &String| answers.addresses(text, self.listen).into_iter().min();
        let founders: Vec<SocketAddr> = self.founders.iter().filter_map(one).collect();
        // One may be gone for good: the others still know the cluster.
        let is_whole = founders.len() == self.founders.len();
        let (founders, others) = if is_whole { (founders, Vec::new()) } else { (Vec::new(), founders) };
        Looked {
            founders,
            seeds: [self.known.concat(), others].concat(),
            advertise: self.advertise.as_ref().and_then(one),
        }
    }
}
