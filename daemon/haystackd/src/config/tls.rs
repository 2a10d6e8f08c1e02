//! The certificate of the Redis port.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error, InconsistentKeys, RootCertStore, ServerConfig};

/// A certificate with its key.
#[derive(Clone, Debug)]
pub(crate) struct Tls {
    pub(crate) config: Arc<ServerConfig>,
    pub(crate) expiry: Option<SystemTime>,
}

/// What is wrong with one of the two files.
pub(super) enum Invalid {
    Certificate(String),
    Key(String),
}

/// rustls reveals the end of a certificate's validity only in the error of a verification after it.
fn expiry(certificate: &CertificateDer<'_>) -> Option<SystemTime> {
    let (parsed, never) =
        (ParsedCertificate::try_from(certificate).ok()?, UnixTime::since_unix_epoch(Duration::MAX));
    match verify_server_cert_signed_by_trust_anchor(&parsed, &RootCertStore::empty(), &[], never, &[]) {
        Err(Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. })) => {
            SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(not_after.as_secs()))
        }
        _ => None,
    }
}

/// The server's settings, from the PEM text of its certificate chain and of its private key.
pub(super) fn server_config(chain: &str, key: &str) -> Result<Tls, Invalid> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(chain.as_bytes()).collect();
    let chain = chain.ok().filter(|chain| !chain.is_empty());
    let chain = chain.ok_or_else(|| {
        Invalid::Certificate("expected PEM certificates, the server's own first".to_owned())
    })?;
    let expiry = chain.first().and_then(expiry);
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
        .map_err(|_| Invalid::Key("expected a PEM private key without a passphrase".to_owned()))?;
    #[expect(
        deprecated,
        reason = "ring lacks post-quantum key exchange, but the links use it already (docs/security.md)"
    )]
    let builder = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions();
    let config = builder.and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key));
    config.map(|config| Tls { config: Arc::new(config), expiry }).map_err(|error| match error {
        Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
            Invalid::Key("it is not the key of the first certificate in `resp_tls_cert`".to_owned())
        }
        Error::InvalidCertificate(problem) => {
            Invalid::Certificate(format!(
                "invalid certificate ({problem}): it must be X.509 version 3, which openssl writes if it is given an \
                 extension such as subjectAltName"
            ))
        }
        error => Invalid::Key(format!("{error}: use RSA, ECDSA (P-256 or P-384) or Ed25519")),
    })
}
