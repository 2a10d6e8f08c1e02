//! Compares the settings on which clients depend with those of the peers.
//!
//! A daemon that no client uses yet can differ from the others unnoticed, until a failover. So each checkup carries the
//! node's *terms*: those settings, or digests of them.
//!
//! | Concern | Reported for the node that has |
//! |---|---|
//! | `keys`, `users`, `tls`, `sentinel` | Other cluster keys, users, use of TLS or Sentinel settings than most. In a tie, both sides are reported |
//! | `value_limit`, `connections` | A lower limit than a peer, or under half of its connections |
//! | `redis_port` | No Redis port that other hosts can reach, while all others have one |
//! | `certificate_issuer` | An earlier one of the cluster's CAs than a peer, in use or still listed, or else another authority than most |
//! | `certificate_name` | No entry for a name that all other certificates share |
//! | `certificate_address` | A certificate without the address that a Sentinel or cluster port gives for it, unlike a peer |
//!
//! The digest of the users has only 20 bits, and travels only between nodes. It covers the hashes in the users file, which
//! are salted. The same password therefore counts as a difference if it was set separately on two hosts.

mod issuer;

use std::collections::BTreeSet;

use haystack_wire::message::health::{Concern, Finding, IssuerFault, Term};

pub use issuer::{Issuer, LISTED_MAX};

/// The amount of a finding about users or TLS if more than half of the hosts agree on something else.
const OUTVOTED: u64 = 1;

/// What clients make of a daemon's certificate, users and use of TLS, from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Acceptance {
    /// Nothing is known against it.
    #[default]
    Accepted,
    /// It differs from its peers in something that clients check.
    Doubtful,
    /// Its certificate is not valid now, or its CA has been retired.
    Rejected,
}

impl Acceptance {
    /// The verdict on a daemon with these findings.
    pub fn of(findings: impl Iterator<Item = Finding>) -> Self {
        let verdict = |finding: Finding| match finding.concern {
            Concern::CertificateInvalid => Self::Rejected,
            Concern::CertificateIssuer => match IssuerFault::of(finding.amount) {
                // Clients trust both CAs during a rotation, so that moves none of them.
                IssuerFault::Superseded => Self::Accepted,
                IssuerFault::Foreign => Self::Doubtful,
                IssuerFault::Retired => Self::Rejected,
            },
            Concern::CertificateName | Concern::CertificateAddress => Self::Doubtful,
            // Without a majority, nothing tells which side the clients follow.
            Concern::Tls | Concern::Users if finding.amount == OUTVOTED => Self::Doubtful,
            _ => Self::Accepted,
        };
        findings.map(verdict).max().unwrap_or_default()
    }
}

/// The ways in which a client that works with the `peers` would fail on this node. A peer that lacks a term, as one
/// without TLS lacks those of a certificate, is left out of its comparison.
pub fn compare(own: &[Term], peers: &[&[Term]]) -> Vec<Finding> {
    let mut findings: Vec<Finding> = Vec::new();
    for &Term { concern, value } in own {
        let theirs: Vec<u64> = peers.iter().filter_map(|terms| values(terms, concern).next()).collect();
        let count = |wanted: u64| theirs.iter().filter(|it| **it == wanted).count();
        let rivals = theirs.iter().filter(|it| **it != value).map(|it| count(*it)).max().unwrap_or(0);
        let highest = theirs.iter().copied().max().unwrap_or(0);
        let (differs, amount) = match concern {
            _ if findings.iter().any(|finding| finding.concern == concern) => continue,
            Concern::ValueLimit => (value < highest, value),
            Concern::Connections => (value < highest / 2, value),
            Concern::CertificateAddress => (lacks_given_address(own, peers), 0),
            // Some clusters serve Redis clients on only a part of their nodes.
            Concern::RedisPort => (value == 0 && theirs.len() > 1 && count(0) == 0, 0),
            Concern::CertificateIssuer => issuer_fault(own, peers).map_or((false, 0), |it| (true, it as u64)),
            Concern::CertificateName => (lacks_shared_name(own, peers), 0),
            Concern::Tls | Concern::Users if 2 * rivals > theirs.len() + 1 => (true, OUTVOTED),
            // In a tie, nothing tells which side is right, so both are reported.
            _ => (rivals > count(value), 0),
        };
        findings.extend(differs.then_some(Finding { concern, amount }));
    }
    findings
}

fn values(terms: &[Term], concern: Concern) -> impl Iterator<Item = u64> {
    terms.iter().filter(move |term| term.concern == concern).map(|term| term.value)
}

fn issuer_fault(own: &[Term], peers: &[&[Term]]) -> Option<IssuerFault> {
    let issuer = |terms: &[Term]| Issuer::from_values(values(terms, Concern::CertificateIssuer));
    issuer(own)?.fault(&Vec::from_iter(peers.iter().filter_map(|terms| issuer(terms))))
}

/// The first value says whether the certificate has the host's address, and the second whether the host has a cluster port.
/// Clients check that address only if they are sent there: by such a port, or by the Sentinel port of any host.
fn lacks_given_address(own: &[Term], peers: &[&[Term]]) -> bool {
    let holds = |terms: &[Term], at| values(terms, Concern::CertificateAddress).nth(at) == Some(1);
    let has_sentinel = |terms: &[Term]| values(terms, Concern::Sentinel).next().is_some();
    let is_given = holds(own, 1) || has_sentinel(own) || peers.iter().any(|terms| has_sentinel(terms));
    // A certificate from another authority is no model: clients may reject it anyway.
    let issuer = |terms: &[Term]| values(terms, Concern::CertificateIssuer).next();
    is_given && !holds(own, 0) && peers.iter().any(|terms| holds(terms, 0) && issuer(terms) == issuer(own))
}

/// A name that different certificates have in common is not one host's own, so clients may use it for any host.
fn lacks_shared_name(own: &[Term], peers: &[&[Term]]) -> bool {
    let names = |terms: &[Term]| values(terms, Concern::CertificateName).collect::<BTreeSet<_>>();
    let certificates: BTreeSet<_> =
        peers.iter().map(|terms| names(terms)).filter(|it| !it.is_empty()).collect();
    let is_shared = |name: &u64| certificates.iter().all(|it| it.contains(name));
    certificates.len() > 1
        && certificates.first().is_some_and(|first| first.difference(&names(own)).any(is_shared))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The nodes that are reported, if each has the given values of one term.
    fn reported(concern: Concern, nodes: &[&[u64]]) -> Vec<usize> {
        let terms: Vec<Vec<Term>> = nodes
            .iter()
            .map(|own| own.iter().map(|value| Term { concern, value: *value }).collect())
            .collect();
        let is_reported = |at: &usize| {
            let mut peers: Vec<&[Term]> = terms.iter().map(Vec::as_slice).collect();
            let findings = compare(peers.remove(*at), &peers);
            assert!(findings.len() <= 1);
            !findings.is_empty()
        };
        (0..nodes.len()).filter(is_reported).collect()
    }

    #[test]
    fn equal_terms_are_never_reported() {
        for concern in Concern::ALL {
            for value in [0, 1, 900] {
                assert_eq!(reported(*concern, &[&[value], &[value], &[value], &[]]), [], "{concern:?}");
            }
        }
    }

    #[test]
    fn the_minority_is_reported_and_in_a_tie_everyone() {
        assert_eq!(reported(Concern::Users, &[&[1], &[2], &[1]]), [1]);
        assert_eq!(reported(Concern::Users, &[&[1], &[2], &[]]), [0, 1]);
        assert_eq!(reported(Concern::Keys, &[&[1], &[2], &[2], &[1], &[1]]), [1, 2]);
    }

    #[test]
    fn users_and_tls_move_clients_only_towards_a_majority() {
        use Acceptance::{Accepted, Doubtful};
        let verdict = |concern, others: &[u64]| {
            let peers = Vec::from_iter(others.iter().map(|&value| [Term { concern, value }]));
            let peers = Vec::from_iter(peers.iter().map(|it| &it[..]));
            Acceptance::of(compare(&[Term { concern, value: 0 }], &peers).into_iter())
        };
        for concern in [Concern::Users, Concern::Tls] {
            assert_eq!(verdict(concern, &[1, 1]), Doubtful);
            assert_eq!(verdict(concern, &[0, 1, 1, 1]), Doubtful);
            for others in [&[1][..], &[0, 1], &[1, 2], &[0, 1, 1], &[1, 1, 2, 3]] {
                assert_eq!(verdict(concern, others), Accepted, "{others:?}");
            }
        }
        assert_eq!(verdict(Concern::Sentinel, &[1, 1]), Accepted);
    }

    #[test]
    fn only_a_lower_limit_is_reported() {
        assert_eq!(reported(Concern::ValueLimit, &[&[8], &[9], &[8]]), [0, 2]);
        assert_eq!(reported(Concern::Connections, &[&[512], &[10_000], &[9_000]]), [0]);
    }

    #[test]
    fn a_retired_ca_is_reported_even_if_most_hosts_have_it() {
        let [old, new] = [&[1, 100][..], &[2, 200]];
        assert_eq!(reported(Concern::CertificateIssuer, &[old, new]), [0]);
        assert_eq!(reported(Concern::CertificateIssuer, &[old, old, new, old]), [0, 1, 3]);
    }

    #[test]
    fn an_address_counts_only_if_clients_are_sent_there() {
        let concern = Concern::CertificateAddress;
        assert_eq!(reported(concern, &[&[0, 0], &[1, 0], &[0, 0]]), []);
        assert_eq!(reported(concern, &[&[0, 1], &[1, 1], &[0, 0]]), [0]);
        assert_eq!(reported(concern, &[&[0, 1], &[0, 1]]), []);
        let [lacking, covering] = [0, 1].map(|value| Term { concern, value });
        let sentinel = Term { concern: Concern::Sentinel, value: 7 };
        assert_eq!(compare(&[lacking, sentinel], &[&[covering]]), [Finding::of(concern)]);
        assert_eq!(compare(&[lacking], &[&[covering], &[sentinel]]), [Finding::of(concern)]);
        let [ours, foreign] = [1, 2].map(|value| Term { concern: Concern::CertificateIssuer, value });
        assert_eq!(compare(&[lacking, sentinel, ours], &[&[covering, foreign]]), []);
    }

    #[test]
    fn deliberate_differences_are_not_reported() {
        assert_eq!(reported(Concern::RedisPort, &[&[1], &[0], &[0]]), []);
        assert_eq!(reported(Concern::RedisPort, &[&[1], &[0], &[1]]), [1]);
        assert_eq!(reported(Concern::CertificateIssuer, &[&[1], &[2], &[3]]), []);
        assert_eq!(reported(Concern::CertificateIssuer, &[&[1], &[2], &[2]]), [0]);
        assert_eq!(reported(Concern::CertificateName, &[&[1, 9], &[1, 9], &[2, 9]]), []);
        assert_eq!(reported(Concern::CertificateName, &[&[1, 9], &[2, 9], &[3, 4]]), [2]);
    }
}
