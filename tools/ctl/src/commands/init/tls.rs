//! Certificates for the Redis port: issued by the cluster's own authority, or supplied by the operator and checked.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;
use time::OffsetDateTime;
use webpki::{EndEntityCert, KeyUsage};
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;
use xxhash_rust::xxh3::xxh3_64;

use super::files::{self, CA_CERT, CA_KEY};
use crate::cli::OwnCertificate;
use crate::clock;
use crate::failure::Failure;

const DAY: Duration = Duration::from_secs(86_400);
/// Apple's clients reject a server certificate that lasts longer than 825 days.
const CERTIFICATE_DAYS: u32 = 730;
/// A certificate is renewed once it has this long left. Expiry stops all applications at once, so the margin is wide.
const RENEWAL_DAYS: u32 = 365;
/// Replacing the authority means changing every application.
const AUTHORITY_DAYS: u32 = 36_530;
/// 2026-01-01. Every first authority is valid from this date, so that one from a stray `init` passes for no successor.
const FIRST_AUTHORITY_DATE: Duration = Duration::from_secs(1_767_225_600);
const AUTHORITY_NAME: &str = "stormy-haystack CA";

/// The cluster's certificate authority, as PEM. During a rotation the texts have two entries, and the first key signs.
pub(super) struct Authority {
    pub(super) certificate: String,
    pub(super) key: String,
}

impl Authority {
    pub(super) fn generate() -> Result<Self, Failure> {
        Self::of_key(&generate_key()?, None)
    }

    /// A new authority to replace this one.
    pub(super) fn successor(&self) -> Result<Self, Failure> {
        Self::of_key(&generate_key()?, Some(self))
    }

    fn of_key(key: &KeyPair, predecessor: Option<&Self>) -> Result<Self, Failure> {
        let mut params = authority_params(key);
        // Hosts tell the later of two authorities by this time, so a rotation must raise it whatever the clock says.
        params.not_before = match predecessor.and_then(|it| created(&it.certificate)) {
            Some(earlier) => {
                params.not_before.max(OffsetDateTime::UNIX_EPOCH + earlier + Duration::from_secs(1))
            }
            None => params.not_before.min(OffsetDateTime::UNIX_EPOCH + FIRST_AUTHORITY_DATE),
        };
        let certificate = params.self_signed(key).map_err(cannot_issue)?;
        Ok(Self {
            certificate: pem("CERTIFICATE", certificate.der()),
            key: pem("PRIVATE KEY", key.serialized_der()),
        })
    }

    /// Issues a certificate with a new key for these host names and IP addresses.
    pub(super) fn issue(&self, names: Vec<String>) -> Result<Identity, Failure> {
        let signer = PrivateKeyDer::from_pem_slice(self.key.as_bytes()).map_err(|_| foreign())?;
        let signer = KeyPair::try_from(&signer).map_err(|_| foreign())?;
        // Python 3.13 verifies strictly: it requires the key usage and the authority's key identifier.
        let mut params = params("stormy-haystack node", CERTIFICATE_DAYS);
        params.subject_alt_names = CertificateParams::new(names).map_err(cannot_issue)?.subject_alt_names;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;
        let key = generate_key()?;
        let issuer = Issuer::new(authority_params(&signer), signer);
        let certificate = params.signed_by(&key, &issuer).map_err(cannot_issue)?;
        let identity = Identity {
            chain: vec![certificate.into()],
            key: PrivateKeyDer::Pkcs8(key.serialize_der().into()),
        };
        if self.has_issued(&identity.to_pem()) { Ok(identity) } else { Err(foreign()) }
    }

    /// A successor with the same names, if this authority has issued the `served` certificate and it is due at `now`.
    pub(super) fn renew(&self, served: &str, now: Duration) -> Result<Option<Identity>, Failure> {
        // A clock from before the authority is wrong, and would issue a certificate that has expired.
        let is_plausible = validity(&self.certificate).is_some_and(|[first, _]| first <= now);
        if !is_plausible || !self.has_issued(served) || !is_due(served, now) {
            return Ok(None);
        }
        self.issue(names(served).ok_or_else(unreadable)?).map(Some)
    }

    /// A certificate with the names of both the `served` and the `wanted` one, unless the former has them all and is from
    /// the signing key.
    pub(super) fn take_over(&self, served: &str, wanted: &str) -> Result<Option<Identity>, Failure> {
        let own = names(served).ok_or_else(unreadable)?;
        let mut added = names(wanted).ok_or_else(unreadable)?;
        added.retain(|name| !own.contains(name));
        if added.is_empty() && self.pairs()?[0].has_issued(served) {
            return Ok(None);
        }
        self.issue([own, added].concat()).map(Some)
    }

    /// Each key with its certificate, beginning with the signing one. A later key gets a certificate if it has none.
    pub(super) fn pairs(&self) -> Result<Vec<Self>, Failure> {
        let mut pairs = Vec::new();
        for key in PrivateKeyDer::pem_slice_iter(self.key.as_bytes()) {
            let key = key.ok().and_then(|key| KeyPair::try_from(&key).ok()).ok_or_else(foreign)?;
            let mut pair = Self::of_key(&key, Some(self))?;
            match self.certificates().find(|listed| is_issuer(listed, &pair.certificate)) {
                Some(listed) => pair.certificate = listed,
                None if pairs.is_empty() => return Err(foreign()),
                None => {}
            }
            pairs.push(pair);
        }
        if pairs.is_empty() { Err(foreign()) } else { Ok(pairs) }
    }

    /// Whether this authority signs with a key from before that of `other`, and does not know the later one.
    pub(super) fn predates(&self, other: &Self) -> bool {
        !self.has_issued(&other.certificate) && created(&self.certificate) < created(&other.certificate)
    }

    /// Whether this lists an authority that `other` has retired. One that `other` has yet to add is later than its own.
    pub(super) fn revives_retired(&self, other: &Self) -> bool {
        self.certificates().any(|listed| {
            is_from_init(&listed)
                && !other.has_issued(&listed)
                && created(&listed) < created(&other.certificate)
        })
    }

    /// The certificates that belong to none of these pairs.
    pub(super) fn others(&self, pairs: &[Self]) -> Vec<String> {
        self.certificates().filter(|listed| !pairs.iter().any(|pair| pair.has_issued(listed))).collect()
    }

    fn certificates(&self) -> impl Iterator<Item = String> {
        let all = CertificateDer::pem_slice_iter(self.certificate.as_bytes());
        all.map_while(Result::ok).map(|der| pem("CERTIFICATE", &der))
    }

    /// Whether the first certificate in this PEM text is from this authority, before or after its rotation.
    pub(super) fn has_issued(&self, text: &str) -> bool {
        // The operator may have appended the issuer of a certificate of their own.
        is_issuer(&self.certificate, text)
            || is_from_init(text) && self.certificates().any(|listed| is_issuer(&listed, text))
    }
}

fn foreign() -> Failure {
    Failure::usage(format!(
        "{CA_CERT} and {CA_KEY} are not the pair that `haystackctl init` made: copy both from another host"
    ))
}

fn unreadable() -> Failure {
    Failure::usage("cannot read the certificate's names: run `haystackctl certificate`")
}

/// Whether the first certificate in the PEM text `issued` names the first one in `issuer`.
fn is_issuer(issuer: &str, issued: &str) -> bool {
    let compare = || {
        let issuer = CertificateDer::from_pem_slice(issuer.as_bytes()).ok()?;
        let issued = CertificateDer::from_pem_slice(issued.as_bytes()).ok()?;
        Some(
            EndEntityCert::try_from(&issuer).ok()?.subject()
                == EndEntityCert::try_from(&issued).ok()?.issuer(),
        )
    };
    compare() == Some(true)
}

/// Whether the issuer of the first certificate in a PEM text is an authority that `init` has made.
pub(super) fn is_from_init(text: &str) -> bool {
    let has_name =
        |issuer: &[u8]| issuer.windows(AUTHORITY_NAME.len()).any(|it| it == AUTHORITY_NAME.as_bytes());
    CertificateDer::from_pem_slice(text.as_bytes())
        .is_ok_and(|der| EndEntityCert::try_from(&der).is_ok_and(|it| has_name(it.issuer())))
}

/// Whether the certificate `new` has every name of the `served` one.
pub(super) fn has_names_of(new: &str, served: &str) -> bool {
    names(new).zip(names(served)).is_some_and(|(new, served)| served.iter().all(|name| new.contains(name)))
}

/// The first and last time of the first certificate in a PEM text, since 1970.
fn validity(text: &str) -> Option<[Duration; 2]> {
    let der = CertificateDer::from_pem_slice(text.as_bytes()).ok()?;
    let (_, certificate) = parse_x509_certificate(&der).ok()?;
    let [first, last] = [certificate.validity.not_before, certificate.validity.not_after]
        .map(|time| time.timestamp().try_into().ok().map(Duration::from_secs));
    Some([first?, last?])
}

fn created(text: &str) -> Option<Duration> {
    validity(text).map(|[first, _]| first)
}

/// Whether a certificate expires soon, is not valid yet, or has the longer lifetime of an earlier release.
fn is_due(text: &str, now: Duration) -> bool {
    validity(text).is_none_or(|[first, last]| {
        now < first || last < now + RENEWAL_DAYS * DAY || last > first + (CERTIFICATE_DAYS + 1) * DAY
    })
}

/// The host names and IP addresses of the first certificate in a PEM text (RFC 5280, section 4.2.1.6).
fn names(text: &str) -> Option<Vec<String>> {
    let der = CertificateDer::from_pem_slice(text.as_bytes()).ok()?;
    let (_, certificate) = parse_x509_certificate(&der).ok()?;
    let name = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let ip = <[u8; 4]>::try_from(bytes)
                .map(IpAddr::from)
                .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
            ip.ok().map(|ip| ip.to_string())
        }
        _ => None,
    };
    certificate.subject_alternative_name().ok()??.value.general_names.iter().map(name).collect()
}

/// The name follows from the key, so that an application can trust several clusters, and issuing needs only the key.
/// Existing authorities stop working if it changes.
fn authority_params(key: &KeyPair) -> CertificateParams {
    let mut params =
        params(&format!("{AUTHORITY_NAME} {:016x}", xxh3_64(key.public_key_raw())), AUTHORITY_DAYS);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// After a failover, all clients reconnect at once, and each handshake signs. P-384 would cost four times as much.
fn generate_key() -> Result<KeyPair, Failure> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(cannot_issue)
}

fn params(name: &str, days: u32) -> CertificateParams {
    let mut params = CertificateParams::default();
    let now = OffsetDateTime::from(clock::wall());
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    // A client's clock may be behind.
    params.not_before = now - DAY;
    params.not_after = now + days * DAY;
    params
}

fn cannot_issue(error: rcgen::Error) -> Failure {
    Failure::usage(format!("cannot create a certificate: {error}"))
}

/// A server's certificate chain, which is not empty, and its private key.
pub(super) struct Identity {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

impl Identity {
    /// Reads the files of `--tls-cert` and `--tls-key`, if they are given.
    pub(super) fn supplied(asked: &OwnCertificate) -> Result<Option<Self>, Failure> {
        let Some(chain) = &asked.tls_cert else { return Ok(None) };
        let read = |path: &Path| match haystack_input::text::read_file(path) {
            Err(error) if error.kind() == ErrorKind::InvalidData => Err(Failure::usage(format!(
                "{} is not PEM: convert DER with `openssl x509` or `openssl pkey`, and PKCS #12 with `openssl pkcs12 -nodes`",
                path.display()
            ))),
            read => read.map_err(|error| files::cannot("read", path, &error)),
        };
        let chain_text = read(chain)?;
        let key_text = asked.tls_key.as_deref().map(read).transpose()?;
        let parsed = Self::parse(&chain_text, key_text.as_ref().unwrap_or(&chain_text));
        parsed.map(Some).map_err(|failure| failure.prefixed(&chain.display().to_string()))
    }

    /// Parses PEM texts, and checks that a server can use them now.
    pub(super) fn parse(chain: &str, key: &str) -> Result<Self, Failure> {
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(chain.as_bytes()).collect();
        let chain = chain.ok().filter(|chain| !chain.is_empty());
        let chain =
            chain.ok_or_else(|| Failure::usage("expected PEM certificates, the server's own first"))?;
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|_| {
            Failure::usage(if key.contains("ENCRYPTED") {
                "its key has a passphrase: remove that with `openssl pkey -in FILE -out NEW`"
            } else {
                "found no private key for it: pass its PEM file as --tls-key"
            })
        })?;
        let identity = Self { chain, key };
        identity.check().map_err(Failure::usage)?;
        Ok(identity)
    }

    fn check(&self) -> Result<(), &'static str> {
        let own = EndEntityCert::try_from(&self.chain[0]).map_err(
            |_| "the first certificate is not valid X.509 version 3: issue one with the hosts as subjectAltName",
        )?;
        #[expect(deprecated, reason = "ring lacks post-quantum key exchange, but the links use it already")]
        let provider = rustls::crypto::ring::default_provider();
        match CertifiedKey::from_der(self.chain.clone(), self.key.clone_key(), &provider) {
            Ok(_) => {}
            Err(rustls::Error::InconsistentKeys(_)) => {
                return Err(
                    "the key does not belong to the first certificate: put the server's own first, and pass its key",
                );
            }
            Err(_) => {
                return Err(
                    "its key is not supported: use ECDSA (P-256 or P-384) with its public point, Ed25519, or \
                            RSA with 2048, 3072 or 4096 bits",
                );
            }
        }
        // Only the applications know which issuers they trust. The certificate's own fields are checked before its issuer.
        let now = UnixTime::since_unix_epoch(Duration::from_millis(clock::unix_ms()));
        match own.verify_for_usage(&[], &[], &[], now, KeyUsage::server_auth(), None, None) {
            Err(webpki::Error::CertExpired { .. }) => Err("the certificate has expired: renew it"),
            Err(webpki::Error::CertNotValidYet { .. }) => {
                Err("the certificate is not valid yet: check this host's clock")
            }
            Err(webpki::Error::RequiredEkuNotFoundContext(_)) => {
                Err("the certificate is not for servers: issue one with extendedKeyUsage=serverAuth")
            }
            _ => Ok(()),
        }
    }

    /// Whether clients accept the certificate for this host name or IP address.
    pub(super) fn covers(&self, name: &str) -> bool {
        let both = EndEntityCert::try_from(&self.chain[0]).ok().zip(ServerName::try_from(bare(name)).ok());
        both.is_some_and(|(own, name)| own.verify_is_valid_for_subject_name(&name).is_ok())
    }

    /// Fails with `remedy` unless the certificate covers `name`.
    pub(super) fn require(&self, name: &str, remedy: &str) -> Result<(), Failure> {
        if self.covers(name) {
            return Ok(());
        }
        let own = EndEntityCert::try_from(&self.chain[0]);
        let known: Vec<&str> = own.iter().flat_map(|own| own.valid_dns_names()).collect();
        let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
        Err(Failure::usage(format!(
            "the certificate's subjectAltName lacks `{name}`, so clients would reject that host (its DNS names: \
             {known}). {remedy}"
        )))
    }

    pub(super) fn to_pem(&self) -> String {
        let label = match self.key {
            PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
            PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
            _ => "PRIVATE KEY",
        };
        self.chain
            .iter()
            .map(|der| pem("CERTIFICATE", der))
            .chain([pem(label, self.key.secret_der())])
            .collect()
    }
}

/// The form of a host name or IP address in a certificate, if it has one.
pub(super) fn subject_name(name: &str) -> Option<String> {
    ServerName::try_from(bare(name)).is_ok().then(|| bare(name).to_owned())
}

/// Certificates omit the final dot of a fully qualified name.
fn bare(name: &str) -> &str {
    name.trim_end_matches('.')
}

fn pem(label: &str, der: &[u8]) -> String {
    let lines: String = der.chunks(48).map(|line| STANDARD.encode(line) + "\n").collect();
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_renewed_after_a_year_with_the_same_names() {
        let authority = Authority::generate().unwrap();
        let listed = ["n1.example", "abcd", "10.0.0.1", "::1"].map(str::to_owned).to_vec();
        let served = authority.issue(listed.clone()).unwrap().to_pem();
        let [first, last] = validity(&served).unwrap();
        assert!(last - first <= 825 * DAY);
        let renewed =
            |authority: &Authority, now| authority.renew(&served, now).unwrap().map(|it| it.to_pem());
        assert_eq!(renewed(&authority, first + 365 * DAY), None);
        for now in [first + 367 * DAY, last + DAY] {
            assert_eq!(names(&renewed(&authority, now).unwrap()), Some(listed.clone()));
        }
        assert_eq!(renewed(&authority, Duration::ZERO), None);
        assert_eq!(renewed(&Authority::generate().unwrap(), last), None);
    }

    #[test]
    fn an_authority_predates_only_a_later_one_that_it_does_not_list() {
        let key = generate_key().unwrap();
        let mut params = authority_params(&key);
        params.not_before -= DAY;
        let certificate = pem("CERTIFICATE", params.self_signed(&key).unwrap().der());
        let mut old = Authority { certificate, key: String::new() };
        let new = Authority::generate().unwrap().successor().unwrap();
        assert!(old.predates(&new) && !new.predates(&old) && !old.predates(&old));
        old.certificate += &new.certificate;
        assert!(!old.predates(&new));
    }

    #[test]
    fn an_authority_from_a_later_init_succeeds_no_other() {
        let rotated = Authority::generate().unwrap().successor().unwrap();
        let stray = Authority::generate().unwrap();
        assert_eq!(created(&stray.certificate), Some(FIRST_AUTHORITY_DATE));
        assert!(!rotated.predates(&stray));
    }

    #[test]
    fn an_authority_predates_a_successor_of_the_same_second() {
        let old = Authority::generate().unwrap();
        assert!(old.predates(&old.successor().unwrap()));
    }

    #[test]
    fn only_an_earlier_authority_that_a_host_has_dropped_is_revived() {
        let old = Authority::generate().unwrap();
        let new = old.successor().unwrap();
        let [added, used] = [[&old, &new], [&new, &old]].map(|both| Authority {
            certificate: both.map(|it| &*it.certificate).concat(),
            key: String::new(),
        });
        let steps = [&old, &added, &used, &new];
        for (at, bundled) in steps.iter().enumerate() {
            let revives = steps.map(|own| bundled.revives_retired(own));
            assert_eq!(revives, [false, false, false, at < 3], "{at}");
        }
    }

    #[test]
    fn a_successor_must_have_every_name() {
        let authority = Authority::generate().unwrap();
        let [one, both] = ["a", "a b"]
            .map(|it| authority.issue(it.split(' ').map(str::to_owned).collect()).unwrap().to_pem());
        assert!(has_names_of(&both, &one) && !has_names_of(&one, &both));
    }

    #[test]
    fn a_ten_year_certificate_is_due_at_once() {
        let certificate = params("node", 3653).self_signed(&generate_key().unwrap()).unwrap();
        assert!(is_due(&pem("CERTIFICATE", certificate.der()), Duration::from_millis(clock::unix_ms())));
    }
}
