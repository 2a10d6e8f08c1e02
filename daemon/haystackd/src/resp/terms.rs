//! What would make this daemon's Redis port refuse a client that the other daemons accept
//! (daemon/membership/src/terms.rs).

use haystack_wire::message::health::{Concern, Term};
use haystack_wire::message::shared::User;
use rustls::pki_types::ServerName;
use webpki::EndEntityCert;
use xxhash_rust::xxh3::xxh3_64;

use crate::config::resp::Resp;
use crate::config::tls::Tls;

/// The names of a certificate are compared only if they are this few.
const NAMES_MAX: usize = 32;
/// The digest covers passwords, so it is no longer than it takes to notice a difference.
const USERS_BITS: u32 = 20;

/// A digest of the names, secrets and rights of all users.
pub(super) fn digest_of(users: &[&User]) -> u64 {
    let fingerprints: Vec<u8> = users.iter().flat_map(|user| user.fingerprint().to_be_bytes()).collect();
    xxh3_64(&fingerprints) >> (u64::BITS - USERS_BITS)
}

/// The terms of a port that takes this many `connections`, and to which Sentinel sends clients at `host`.
pub(super) fn of_port(config: &Resp, users: u64, connections: usize, host: &str) -> Vec<Term> {
    let mut terms = vec![
        (Concern::Users, users),
        (Concern::Tls, config.tls.is_some().into()),
        (Concern::Connections, connections as u64),
    ];
    let sentinel = &config.sentinel;
    if sentinel.addr.is_some() {
        let mut names = sentinel.names.clone();
        names.sort_unstable();
        let settings = format!("{} {} {}", sentinel.needs_auth, sentinel.needs_tls, names.join(" "));
        terms.push((Concern::Sentinel, xxh3_64(settings.as_bytes())));
    }
    terms.extend(config.tls.iter().flat_map(|tls| of_certificate(tls, host, config.cluster.is_some())));
    terms.into_iter().map(|(concern, value)| Term { concern, value }).collect()
}

fn of_certificate(tls: &Tls, host: &str, has_cluster_port: bool) -> Vec<(Concern, u64)> {
    let issuer = tls.issuer.iter().flat_map(|issuer| issuer.values());
    let mut terms = Vec::from_iter(issuer.map(|value| (Concern::CertificateIssuer, value)));
    let Some(own) = tls.chain.first().and_then(|own| EndEntityCert::try_from(own).ok()) else { return terms };
    let covers =
        ServerName::try_from(host).is_ok_and(|name| own.verify_is_valid_for_subject_name(&name).is_ok());
    terms.extend([covers, has_cluster_port].map(|it| (Concern::CertificateAddress, it.into())));
    // A wildcard may cover the names that other certificates list.
    let names: Vec<&str> = own.valid_dns_names().filter(|name| *name != "localhost").collect();
    if names.len() <= NAMES_MAX && !names.iter().any(|name| name.contains('*')) {
        terms.extend(
            names
                .iter()
                .map(|name| (Concern::CertificateName, xxh3_64(name.to_ascii_lowercase().as_bytes()))),
        );
    }
    terms
}
