//! The certificate of the Redis port.

use std::sync::Arc;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{Error, InconsistentKeys, ServerConfig};

/// What is wrong with one of the two files.
pub(super) enum Invalid {
    Certificate(String),
    Key(String),
}

/// The server's settings, from the PEM text of its certificate chain and of its private key.
pub(super) fn server_config(chain: &str, key: &str) -> Result<Arc<ServerConfig>, Invalid> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(chain.as_bytes()).collect();
    let chain = chain.ok().filter(|chain| !chain.is_empty());
    let chain = chain.ok_or_else(|| {
        Invalid::Certificate("expected PEM certificates, the server's own first".to_owned())
    })?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
        .map_err(|_| Invalid::Key("expected a PEM private key without a passphrase".to_owned()))?;
    #[expect(
        deprecated,
        reason = "ring lacks post-quantum key exchange, but the links use it already (docs/security.md)"
    )]
    let builder = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions();
    let config = builder.and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key));
    config.map(Arc::new).map_err(|error| match error {
        Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
            Invalid::Key("it is not the key of the first certificate in `resp_tls_cert`".to_owned())
        }
        Error::InvalidCertificate(problem) => {
            Invalid::Certificate(format!("invalid certificate ({problem}): use X.509 version 3"))
        }
        error => Invalid::Key(format!("{error}: use RSA, ECDSA (P-256 or P-384) or Ed25519")),
    })
}
