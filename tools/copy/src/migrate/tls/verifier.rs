//! Verifies a server's certificate.
//!
//! webpki decides, except for three kinds that it refuses, but that OpenSSL makes by default and Redis clients accept: a
//! self-signed authority that is its own server, X.509 version 1, and a host that appears only as the common name.

use std::time::Duration;

use haystack_input::certificate::Fields;
use pkcs8::ObjectIdentifier;
use pkcs8::der::asn1::{AnyRef, BitStringRef};
use pkcs8::der::{Decode as _, Encode as _};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{
    CertificateDer, DnsName, ServerName, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use webpki::{EndEntityCert, RawPublicKeyEntity};

const COMMON_NAME: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.3");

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
        let own = Certificate::parse(der)?;
        let all = self.algorithms.all;
        let has_signed = |issuer: Certificate<'_>| {
            let fitting = all.iter().filter(|it| *it.signature_alg_id() == *own.fields.algorithm.value());
            issuer.fields.subject == own.fields.issuer && issuer.has_signed(fitting, &own.body, own.signature)
        };
        if !self.trusted.iter().any(|trusted| trusted == der) {
            if own.fields.has_version {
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
            if !self.trusted.iter().flat_map(|it| Certificate::parse(it)).any(has_signed) {
                return Err(CertificateError::UnknownIssuer.into());
            }
        }
        match Duration::from_secs(now.as_secs()) {
            now if now < own.validity[0] => Err(CertificateError::NotValidYet.into()),
            now if now > own.validity[1] => Err(CertificateError::Expired.into()),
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
    let common =
        Certificate::parse(der)?.common_name().filter(|_| !has_alternatives).map(String::from_utf8_lossy);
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
        if Certificate::parse(der)?.has_signed(fitting.flat_map(|(_, all)| *all), message, signed.signature())
        {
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
        verify_tls13_signature_with_raw_key(message, &Certificate::parse(der)?.key, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// A certificate whose signature and dates are well-formed.
struct Certificate<'a> {
    fields: Fields<'a>,
    /// The bytes that the issuer has signed.
    body: Vec<u8>,
    signature: &'a [u8],
    /// The first and last time, since 1970.
    validity: [Duration; 2],
    key: SubjectPublicKeyInfoDer<'static>,
}

impl<'a> Certificate<'a> {
    fn parse(der: &'a [u8]) -> Result<Self, CertificateError> {
        Self::decode(der).ok_or(CertificateError::BadEncoding)
    }

    fn decode(der: &'a [u8]) -> Option<Self> {
        let fields = Fields::of(der)?;
        Some(Self {
            body: fields.body.to_der().ok()?,
            signature: fields.signature.decode_as::<BitStringRef<'a>>().ok()?.as_bytes()?,
            validity: [fields.validity[0]?, fields.validity[1]?],
            key: fields.key.to_der().ok()?.into(),
            fields,
        })
    }

    fn common_name(&self) -> Option<&'a [u8]> {
        self.fields.subject.decode_as::<Vec<AnyRef<'a>>>().ok()?.into_iter().find_map(|set| {
            let [kind, value] = *Vec::<AnyRef<'a>>::from_der(set.value()).ok()?.first_chunk()?;
            (kind.value() == COMMON_NAME.as_bytes()).then(|| value.value())
        })
    }

    /// Whether this certificate's key has made the signature, with one of the algorithms.
    fn has_signed<'b>(
        &self,
        mut algorithms: impl Iterator<Item = &'b &'static dyn SignatureVerificationAlgorithm>,
        message: &[u8],
        signature: &[u8],
    ) -> bool {
        RawPublicKeyEntity::try_from(&self.key)
            .is_ok_and(|key| algorithms.any(|it| key.verify_signature(*it, message, signature).is_ok()))
    }
}
