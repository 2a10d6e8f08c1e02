//! The certificate of the Redis port.

mod authorities;
mod certificate;
mod containers;
mod validity;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use haystack_core::membership::terms::Issuer;
use haystack_wire::message::health::Finding;
use pkcs8::PrivateKeyInfoRef;
use pkcs8::der::asn1::AnyRef;
use pkcs8::der::{Decode as _, Encode as _, Tag, Tagged as _};
use rustls::ServerConfig;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SigningKey, SingleCertAndKey};
use sec1::EcPrivateKey;
use x509_parser::parse_x509_certificate;

use certificate::Certificate;
pub(super) use containers::explain_binary;

/// A certificate with its key.
#[derive(Clone, Debug)]
pub(crate) struct Tls {
    pub(crate) config: Arc<ServerConfig>,
    pub(crate) expiry: Option<SystemTime>,
    /// The certificates, beginning with the server's own.
    pub(crate) chain: Vec<CertificateDer<'static>>,
    /// The issuer of the last one.
    pub(crate) issuer: Option<Issuer>,
}

impl Tls {
    /// The finding that the certificate is invalid at this time since 1970, or that its renewal is late.
    pub(crate) fn validity(&self, now: Duration) -> Option<Finding> {
        let (_, certificate) = parse_x509_certificate(self.chain.first()?).ok()?;
        let [start, end] = [certificate.validity.not_before, certificate.validity.not_after]
            .map(|time| SystemTime::from(time.to_datetime()));
        validity::judge_period(start, end, SystemTime::UNIX_EPOCH + now)
    }
}

/// A problem with the certificate file or the key file.
pub(super) enum Invalid {
    Certificate(String),
    Key(String),
}

/// The server's settings, from the PEM text of its certificate chain, which is at `path`, and of its private key.
pub(super) fn server_config(path: &Path, chain_text: &str, key_text: &str) -> Result<Tls, Invalid> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(chain_text.as_bytes()).collect();
    let chain = chain.ok().filter(|chain| !chain.is_empty());
    let chain =
        chain.ok_or_else(|| Invalid::Certificate(containers::explain_chain(chain_text).to_owned()))?;
    let own = Certificate::parse(&chain[0]).ok_or_else(|| {
        Invalid::Certificate("the first certificate is not valid X.509; copy or export it again".to_owned())
    })?;
    let key = PrivateKeyDer::from_pem_slice(key_text.as_bytes()).map_err(|_| {
        unsupported(&own).unwrap_or_else(|| Invalid::Key(containers::explain_key(key_text).to_owned()))
    })?;
    #[expect(
        deprecated,
        reason = "ring lacks post-quantum key exchange, but the links use it already (docs/security.md)"
    )]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let key =
        signing_key(&key, &own, &provider).ok_or_else(|| explain_mismatch(&key, &own, &chain, &provider))?;
    let expiry = own.expiry;
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain.clone(), key))));
    let issuer = chain.last().and_then(|last| authorities::issuer_of(last, path));
    Ok(Tls { config: Arc::new(config), expiry, chain, issuer })
}

/// Loads the key if it is supported and belongs to the certificate.
fn signing_key(
    key: &PrivateKeyDer<'_>,
    certificate: &Certificate<'_>,
    provider: &CryptoProvider,
) -> Option<Arc<dyn SigningKey>> {
    let load = |key| provider.key_provider.load_private_key(key).ok();
    load(key.clone_key())
        .or_else(|| load(complete_ec_key(ec_scalar(key)?, certificate.public_key())?))
        .filter(|key| certificate.belongs_to(&**key))
}

/// The secret number of an elliptic curve key (RFC 5915).
fn ec_scalar<'a>(key: &'a PrivateKeyDer<'_>) -> Option<&'a [u8]> {
    let der = key.secret_der();
    let der = PrivateKeyInfoRef::from_der(der).map_or(der, |info| info.private_key.as_bytes());
    let scalar = *Vec::<AnyRef<'a>>::from_der(der).ok()?.get(1)?;
    (scalar.tag() == Tag::OctetString).then(|| scalar.value())
}

/// Re-encodes an elliptic curve key in the form that ring requires. It adds the public point, which Java omits, and
/// resizes the scalar to the width of a coordinate, since GnuTLS may prepend a zero byte. Taking the point from the
/// certificate is safe, because ring checks it against the scalar.
fn complete_ec_key(scalar: &[u8], point: &[u8]) -> Option<PrivateKeyDer<'static>> {
    let scalar = &scalar[scalar.iter().position(|byte| *byte != 0)?..];
    let mut padded = vec![0; (point.len() / 2).checked_sub(scalar.len())?];
    padded.extend_from_slice(scalar);
    let key = EcPrivateKey { private_key: &padded, parameters: None, public_key: Some(point) };
    Some(PrivateKeyDer::Sec1(key.to_der().ok()?.into()))
}

fn unsupported(certificate: &Certificate<'_>) -> Option<Invalid> {
    Some(Invalid::Certificate(format!(
        "the first certificate has an unsupported key ({}). Issue one for a new key, such as that of `openssl genpkey \
         -algorithm EC -pkeyopt ec_paramgen_curve:P-256`; P-384, Ed25519 and plain RSA with 2048, 3072 or 4096 bits also work",
        certificate.unsupported_key()?
    )))
}

/// Why the key cannot be used with the first certificate, `own`.
fn explain_mismatch(
    key: &PrivateKeyDer<'_>,
    own: &Certificate<'_>,
    chain: &[CertificateDer<'_>],
    provider: &CryptoProvider,
) -> Invalid {
    let fits = |der: &CertificateDer<'_>| {
        Certificate::parse(der).is_some_and(|certificate| signing_key(key, &certificate, provider).is_some())
    };
    if let Some(index) = chain.iter().position(fits) {
        return Invalid::Certificate(format!(
            "`resp_tls_key` is not the key of the first certificate, but of number {}; put the server's own \
             certificate first, and use its key",
            index + 1
        ));
    }
    let is_readable =
        ec_scalar(key).is_some() || provider.key_provider.load_private_key(key.clone_key()).is_ok();
    let other_causes =
        if is_readable { "" } else { ", is damaged, or is an RSA key with more than two primes" };
    unsupported(own).unwrap_or_else(|| {
        Invalid::Key(format!("it is not the key of the first certificate in `resp_tls_cert`{other_causes}"))
    })
}
