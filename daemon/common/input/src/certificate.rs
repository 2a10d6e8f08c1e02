//! Finds the fields of an X.509 certificate of any version (RFC 5280, section 4.1).
//!
//! The parser of rustls accepts only version 3, whereas `openssl x509 -req` of OpenSSL 3.0 writes version 1.

use std::time::Duration;

use pkcs8::der::asn1::{AnyRef, GeneralizedTime, UtcTime};
use pkcs8::der::{Decode as _, Tagged as _};

/// The fields of a certificate. Nothing is verified.
pub struct Fields<'a> {
    /// The part that the issuer has signed.
    pub body: AnyRef<'a>,
    /// The algorithm of the issuer's signature.
    pub algorithm: AnyRef<'a>,
    /// The issuer's signature.
    pub signature: AnyRef<'a>,
    /// False for version 1.
    pub has_version: bool,
    /// The issuer's name.
    pub issuer: AnyRef<'a>,
    /// The first and last time, since 1970. `None` for a time that is earlier or malformed.
    pub validity: [Option<Duration>; 2],
    /// The subject's name.
    pub subject: AnyRef<'a>,
    /// The subject's public key, with its algorithm.
    pub key: AnyRef<'a>,
}

impl<'a> Fields<'a> {
    /// Splits a certificate in DER.
    pub fn of(der: &'a [u8]) -> Option<Self> {
        let [body, algorithm, signature] = *Vec::<AnyRef<'a>>::from_der(der).ok()?.first_chunk()?;
        let fields: Vec<AnyRef<'a>> = body.decode_as().ok()?;
        let has_version = fields.first()?.tag().is_context_specific();
        let [_serial, _algorithm, issuer, validity, subject, key] =
            *fields[has_version.into()..].first_chunk()?;
        let validity = validity.decode_as::<Vec<AnyRef<'a>>>().ok()?.first_chunk()?.map(|time| {
            let short = time.decode_as().map(|time: UtcTime| time.to_unix_duration());
            short.or_else(|_| time.decode_as().map(|time: GeneralizedTime| time.to_unix_duration())).ok()
        });
        Some(Self { body, algorithm, signature, has_version, issuer, validity, subject, key })
    }
}
