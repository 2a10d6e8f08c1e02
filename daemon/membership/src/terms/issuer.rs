//! Compares the issuer of a daemon's certificate with those of its peers.

use haystack_wire::message::health::IssuerFault;

/// The most CAs that a daemon lists beside its issuer. A rotation needs one.
pub const LISTED_MAX: usize = 3;

/// The authority from which a daemon has its certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Issuer {
    /// A digest of its name.
    pub digest: u64,
    /// When it was created, in seconds since 1970, if it is one of the cluster's own CAs.
    pub created: Option<u64>,
    /// With `created`: the digests of the cluster's earlier CAs that the host has not retired.
    pub listed: Vec<u64>,
}

impl Issuer {
    /// The values of its terms.
    pub fn values(&self) -> impl Iterator<Item = u64> {
        [self.digest].into_iter().chain(self.created).chain(self.listed.iter().copied())
    }

    pub(super) fn from_values(mut values: impl Iterator<Item = u64>) -> Option<Self> {
        Some(Self { digest: values.next()?, created: values.next(), listed: values.collect() })
    }

    fn precedes(&self, other: &Self) -> bool {
        self.digest != other.digest && self.created.zip(other.created).is_some_and(|(own, other)| own < other)
    }

    /// Whether `other` has the same CA, and has retired an earlier one that this host still lists.
    fn missed_retirement(&self, other: &Self) -> bool {
        // A host that gives no time of creation says nothing about its list.
        self.digest == other.digest
            && other.created.is_some()
            && self.listed.iter().any(|earlier| !other.listed.contains(earlier))
    }

    /// What is wrong with this issuer. Among the cluster's own CAs, age decides, since most hosts may have missed a rotation.
    pub(super) fn fault(&self, peers: &[Self]) -> Option<IssuerFault> {
        let successors = || peers.iter().filter(|peer| self.precedes(peer));
        if successors().any(|peer| !peer.listed.contains(&self.digest)) {
            return Some(IssuerFault::Retired);
        }
        if successors().next().is_some() || peers.iter().any(|peer| self.missed_retirement(peer)) {
            return Some(IssuerFault::Superseded);
        }
        let is_outdated = |digest| peers.iter().any(|peer| peer.digest == digest && peer.precedes(self));
        let count = |digest| peers.iter().filter(|peer| peer.digest == digest).count();
        let rivals =
            peers.iter().map(|peer| peer.digest).filter(|it| *it != self.digest && !is_outdated(*it));
        // Where each daemon has a certificate of its own making, clients trust no common authority.
        rivals.map(count).any(|rivals| rivals > 1 + count(self.digest)).then_some(IssuerFault::Foreign)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_superseded_during_a_rotation_and_retired_after_it() {
        let issuer = |values: &[u64]| Issuer::from_values(values.iter().copied()).unwrap();
        let [old, used, new, undated, foreign] =
            [&[1, 100][..], &[2, 200, 1], &[2, 200], &[2], &[3]].map(issuer);
        assert_eq!(Vec::from_iter(used.values()), [2, 200, 1]);
        let fault = |own: &Issuer, peers: [&Issuer; 2]| own.fault(&peers.map(Issuer::clone));
        assert_eq!(fault(&old, [&old, &old]), None);
        assert_eq!(fault(&old, [&used, &used]), Some(IssuerFault::Superseded));
        assert_eq!(fault(&old, [&used, &new]), Some(IssuerFault::Retired));
        assert_eq!(fault(&used, [&old, &used]), None);
        assert_eq!(fault(&used, [&used, &new]), Some(IssuerFault::Superseded));
        assert_eq!(fault(&used, [&undated, &undated]), None);
        assert_eq!(fault(&new, [&used, &used]), None);
        assert_eq!(fault(&foreign, [&new, &used]), Some(IssuerFault::Foreign));
        assert_eq!(fault(&new, [&foreign, &foreign]), Some(IssuerFault::Foreign));
    }
}
