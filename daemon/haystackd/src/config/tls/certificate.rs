//! Parses a certificate's public key and expiry time. Clients validate the other fields.

use std::time::SystemTime;

use pkcs8::der::asn1::UintRef;
use pkcs8::der::{Decode as _, Encode as _};
use pkcs8::{ObjectIdentifier, SubjectPublicKeyInfoRef};
use rustls::sign::SigningKey;
use x509_parser::parse_x509_certificate;

const RSA: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.1.1");
const RSA_PSS: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.1.10");
const DSA: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10040.4.1");
const EC: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.2.1");
const P256: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.3.1.7");
const P384: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.132.0.34");
const P521: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.132.0.35");
const ED25519: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.101.112");
const ED448: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.101.113");
/// The first byte of an elliptic curve point that has both coordinates.
const UNCOMPRESSED: u8 = 4;

pub(super) struct Certificate<'a> {
    key: SubjectPublicKeyInfoRef<'a>,
    /// `None` before 1970.
    pub(super) expiry: Option<SystemTime>,
}

impl<'a> Certificate<'a> {
    /// Parses a DER certificate (RFC 5280, section 4.1).
    pub(super) fn parse(der: &'a [u8]) -> Option<Self> {
        let (_, certificate) = parse_x509_certificate(der).ok()?;
        let key = SubjectPublicKeyInfoRef::from_der(certificate.tbs_certificate.subject_pki.raw).ok()?;
        let end = SystemTime::from(certificate.validity.not_after.to_datetime());
        Some(Self { key, expiry: (end >= SystemTime::UNIX_EPOCH).then_some(end) })
    }

    pub(super) fn public_key(&self) -> &'a [u8] {
        self.key.subject_public_key.raw_bytes()
    }

    pub(super) fn belongs_to(&self, key: &dyn SigningKey) -> bool {
        key.public_key().zip(self.key.to_der().ok()).is_some_and(|(theirs, ours)| *theirs == *ours)
    }

    /// Describes the certificate's key type if ring cannot sign with it. Returns `None` for a supported key.
    pub(super) fn unsupported_key(&self) -> Option<String> {
        Some(match (self.key.algorithm.oid, self.key.algorithm.parameters_oid()) {
            (ED25519, _) => return None,
            (RSA, _) => return self.unsupported_rsa_key(),
            (EC, Ok(P256 | P384)) if self.public_key().starts_with(&[UNCOMPRESSED]) => return None,
            (EC, Ok(P256 | P384)) => "ECDSA with a compressed point".to_owned(),
            (EC, Ok(P521)) => "ECDSA P-521".to_owned(),
            (EC, Ok(curve)) => format!("ECDSA on the curve {curve}"),
            (EC, Err(_)) => "ECDSA with explicit curve parameters".to_owned(),
            (RSA_PSS, _) => "RSA-PSS".to_owned(),
            (DSA, _) => "DSA".to_owned(),
            (ED448, _) => "Ed448".to_owned(),
            (algorithm, _) => format!("algorithm {algorithm}"),
        })
    }

    fn unsupported_rsa_key(&self) -> Option<String> {
        let [modulus, exponent] = *Vec::<UintRef<'_>>::from_der(self.public_key()).ok()?.first_chunk()?;
        match modulus.as_bytes().len() * 8 {
            2048 | 3072 | 4096 => {
                (exponent.as_bytes().len() < 3).then(|| "RSA with an exponent below 65537".to_owned())
            }
            bits => Some(format!("RSA with {bits} bits")),
        }
    }
}
