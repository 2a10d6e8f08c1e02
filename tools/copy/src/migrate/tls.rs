//! The TLS settings of a connection to Redis, from the flags of `valkey-cli` and the URL options of redis-py.

mod verifier;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, DnsName, PrivateKeyDer, ServerName};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ClientConnection};

use super::Redis;
use super::url::{Address, Url};
use crate::failure::Failure;
use verifier::{Check, Verifier};

pub(super) struct Tls {
    config: Arc<ClientConfig>,
    sni: Option<String>,
}

impl Tls {
    /// Takes the TLS options from `url`, for the server at `address`. Returns `None` if nothing asks for TLS.
    pub(super) fn new(asked: &Redis, url: &mut Url, address: &Address) -> Result<Option<Self>, Failure> {
        let mut path = |flag: &Option<PathBuf>, name| flag.clone().or(url.take_path(name));
        let file = path(&asked.cacert, "ssl_ca_certs");
        let dir = path(&asked.cacertdir, "ssl_ca_path");
        let cert = path(&asked.cert, "ssl_certfile");
        let key = path(&asked.key, "ssl_keyfile");
        let data = url.take("ssl_ca_data");
        let mut word = |name| url.take(name).map(|it| String::from_utf8_lossy(&it).to_lowercase());
        let is_on = |word: String| !matches!(&*word, "0" | "f" | "false" | "n" | "no");
        let is_asked = word("ssl").is_some_and(is_on);
        let checks_name = word("ssl_check_hostname").map(is_on);
        let is_private = asked.cacert.is_some() || asked.cacertdir.is_some();
        let requirement = word("ssl_cert_reqs");
        let check = match requirement.as_deref().map(|it| it.trim_start_matches("cert_")) {
            _ if asked.insecure => Check::Nothing,
            Some("none" | "0") => Check::Nothing,
            None | Some("optional" | "required" | "1" | "2") => match checks_name {
                Some(false) => Check::Issuer,
                _ => Check::IssuerAndName,
            },
            Some(_) => return Err(Failure::usage("invalid ssl_cert_reqs in the URL: use required or none")),
        };
        // Whoever names a certificate or asks for its check does not expect the password to travel in the clear.
        let has_files = [&file, &dir, &cert, &key].iter().any(|it| it.is_some()) || data.is_some();
        let is_asked =
            is_asked || checks_name == Some(true) || requirement.is_some() && check != Check::Nothing;
        if !(url.is_tls || asked.tls || is_asked || has_files || asked.insecure || asked.sni.is_some()) {
            return Ok(None);
        }

        let mut trusted = Vec::new();
        trusted.extend(file.as_deref().map(certificates_in).transpose()?.into_iter().flatten());
        trusted.extend(dir.as_deref().map(certificates_under).transpose()?.into_iter().flatten());
        trusted.extend(data.iter().flat_map(|pem| CertificateDer::pem_slice_iter(pem).flatten()));
        // redis-py adds its authorities to the system's, whereas those of `valkey-cli` replace them.
        if !is_private && check != Check::Nothing {
            trusted.extend(rustls_native_certs::load_native_certs().certs);
        }
        #[expect(deprecated, reason = "ring lacks post-quantum key exchange, but the links use it already")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let service = match (address, &asked.sni) {
            (Address::Tcp(host, _), None) => DnsName::try_from(host.clone()).ok(),
            _ => None,
        };
        let verifier = Verifier::new(trusted, check, service, provider.signature_verification_algorithms);
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(|error| Failure::usage(format!("cannot set up TLS: {error}")))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let config = match (&cert, &key) {
            (Some(cert), key) => {
                let identity = identity(cert, key.as_ref().unwrap_or(cert), &provider)?;
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))
            }
            (None, None) => builder.with_no_client_auth(),
            (None, Some(_)) => {
                return Err(Failure::usage(
                    "--key is the private key of a TLS client certificate, and needs --cert. The cluster's key is --key-file",
                ));
            }
        };
        Ok(Some(Self { config: Arc::new(config), sni: asked.sni.clone() }))
    }

    /// Begins a session with `host`.
    pub(super) fn session(&self, host: &str) -> io::Result<ClientConnection> {
        let name = ServerName::try_from(self.sni.as_deref().unwrap_or(host).to_owned())
            .map_err(|_| io::Error::other("no certificate can have this host name"))?;
        ClientConnection::new(Arc::clone(&self.config), name).map_err(io::Error::other)
    }
}

fn read(path: &Path) -> Result<String, Failure> {
    haystack_input::text::read_file(path)
        .map_err(|error| Failure::usage(format!("cannot read the PEM file {}: {error}", path.display())))
}

fn certificates_in(path: &Path) -> Result<Vec<CertificateDer<'static>>, Failure> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(read(path)?.as_bytes()).collect();
    all.ok().filter(|all| !all.is_empty()).ok_or_else(|| {
        Failure::usage(format!("{} must hold PEM certificates: look for BEGIN CERTIFICATE", path.display()))
    })
}

fn certificates_under(dir: &Path) -> Result<Vec<CertificateDer<'static>>, Failure> {
    let all = rustls_native_certs::load_certs_from_paths(None, Some(dir)).certs;
    let none =
        || Failure::usage(format!("{} must be a directory with readable PEM certificates", dir.display()));
    if all.is_empty() { Err(none()) } else { Ok(all) }
}

fn identity(cert: &Path, key: &Path, provider: &CryptoProvider) -> Result<CertifiedKey, Failure> {
    let chain = certificates_in(cert)?;
    let text = read(key)?;
    let wrong = |problem: &str| Failure::usage(format!("{}: {problem}", key.display()));
    if text.contains("ENCRYPTED") {
        return Err(wrong("the key has a passphrase: remove that with `openssl pkey -in FILE -out NEW`"));
    }
    let der = PrivateKeyDer::from_pem_slice(text.as_bytes())
        .map_err(|_| wrong("found no private key: pass its PEM file as --key"))?;
    let signer = provider.key_provider.load_private_key(der).map_err(|_| {
        wrong("the key is not supported: use ECDSA P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits")
    })?;
    let identity = CertifiedKey::new(chain, signer);
    // Other errors only mean that rustls cannot parse the certificate, as with X.509 version 1. The server can.
    match identity.keys_match() {
        Err(rustls::Error::InconsistentKeys(_)) => Err(wrong("the key does not belong to --cert")),
        _ => Ok(identity),
    }
}
