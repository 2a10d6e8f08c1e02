//! Verifies a server's certificate.
//!
//! webpki decides, except for three kinds that it refuses, but that OpenSSL makes by default and Redis clients accept: a
//! self-signed authority that is its own server, X.509 version 1, and a host that appears only as the common name.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{
    CertificateDer, DnsName, ServerName, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use webpki::{EndEntityCert, RawPublicKeyEntity};
use x509_parser::certificate::X509Certificate;
use x509_parser::parse_x509_certificate;
use x509_parser::x509::X509Version;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Check {
    Nothing,
    Issuer,
    IssuerAndName,
}

#[derive(Debug)]
pub(super) struct Verifier {
    trusted: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
    check: Check,
    /// The host name that the user gave. The nodes of a Redis Cluster often announce IP addresses, and share a certificate
    /// with only this name.
    service: Option<DnsName<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    pub(super) fn new(
        trusted: Vec<CertificateDer<'static>>,
        check: Check,
        service: Option<DnsName<'static>>,
        algorithms: WebPkiSupportedAlgorithms,
    ) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        Self { trusted, roots, check, service, algorithms }
    }

    fn check_issuer(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let own = parse(der)?;
        let all = self.algorithms.all;
        // A signature holds only under the algorithm that made it, so all supported ones may be tried.
        let has_issued = |issuer: X509Certificate<'_>| {
            issuer.subject.as_raw() == own.issuer.as_raw()
                && has_signed(&issuer, all.iter(), own.tbs_certificate.as_ref(), &own.signature_value.data)
        };
        if !self.trusted.iter().any(|trusted| trusted == der) {
            if own.version != X509Version::V1 {
                let parsed = ParsedCertificate::try_from(der)?;
                return verify_server_cert_signed_by_trust_anchor(
                    &parsed,
                    &self.roots,
                    intermediates,
                    now,
                    all,
                );
            }
            // Version 1 has no extensions, so the signature and the dates are all that there is to check.
            if !self.trusted.iter().flat_map(|it| parse(it)).any(has_issued) {
                return Err(CertificateError::UnknownIssuer.into());
            }
        }
        match now.as_secs().cast_signed() {
            now if now < own.validity.not_before.timestamp() => Err(CertificateError::NotValidYet.into()),
            now if now > own.validity.not_after.timestamp() => Err(CertificateError::Expired.into()),
            _ => Ok(()),
        }
    }
}

fn check_name(der: &CertificateDer<'_>, name: &ServerName<'_>) -> Result<(), Error> {
    let presented = match ParsedCertificate::try_from(der).map(|parsed| verify_server_name(&parsed, name)) {
        Ok(Err(Error::InvalidCertificate(CertificateError::NotValidForNameContext {
            presented, ..
        }))) => presented,
        Ok(verdict) => return verdict,
        // Version 1 has no alternative names.
        Err(_) => Vec::new(),
    };
    // The common name counts only in the absence of alternative names that could have matched (RFC 6125, section 6.4.4).
    let has_alternatives = match name {
        ServerName::DnsName(_) => {
            EndEntityCert::try_from(der).is_ok_and(|own| own.valid_dns_names().next().is_some())
        }
        _ => !presented.is_empty(),
    };
    let own = parse(der)?;
    let common = own.subject.iter_common_name().next().filter(|_| !has_alternatives);
    let common = common.map(|common| String::from_utf8_lossy(common.as_slice()));
    if common.as_ref().is_some_and(|common| covers(common, name)) {
        return Ok(());
    }
    let presented =
        presented.into_iter().chain(common.map(|common| format!("CommonName({common:?})"))).collect();
    Err(CertificateError::NotValidForNameContext { expected: name.to_owned(), presented }.into())
}

/// Whether a common name is `name`, or a wildcard for its first label.
fn covers(common: &str, name: &ServerName<'_>) -> bool {
    match (common.strip_prefix("*."), name) {
        (Some(domain), ServerName::DnsName(name)) => {
            name.as_ref().split_once('.').is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(domain))
        }
        _ => common.eq_ignore_ascii_case(&name.to_str()),
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.check != Check::Nothing {
            self.check_issuer(der, intermediates, now)?;
        }
        let is_of_service =
            |service: &DnsName<'_>| check_name(der, &ServerName::DnsName(service.borrow())).is_ok();
        if self.check == Check::IssuerAndName && !self.service.as_ref().is_some_and(is_of_service) {
            check_name(der, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let fitting = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        if has_signed(&parse(der)?, fitting.flat_map(|(_, all)| *all), message, signed.signature()) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = SubjectPublicKeyInfoDer::from(parse(der)?.tbs_certificate.subject_pki.raw);
        verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, CertificateError> {
    parse_x509_certificate(der).map(|(_, certificate)| certificate).map_err(|_| CertificateError::BadEncoding)
}

/// Whether the key of `signer` has made the signature, with one of the algorithms.
fn has_signed<'a>(
    signer: &X509Certificate<'_>,
    mut algorithms: impl Iterator<Item = &'a &'static dyn SignatureVerificationAlgorithm>,
    message: &[u8],
    signature: &[u8],
) -> bool {
    RawPublicKeyEntity::try_from(&SubjectPublicKeyInfoDer::from(signer.public_key().raw))
        .is_ok_and(|key| algorithms.any(|it| key.verify_signature(*it, message, signature).is_ok()))
}
