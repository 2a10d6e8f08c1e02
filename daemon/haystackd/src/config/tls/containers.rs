//! Recognizes key and certificate files that are not plain PEM, and suggests the command that converts each.

use pkcs8::der::Decode as _;
use pkcs8::der::asn1::AnyRef;

use super::certificate::Certificate;

/// Text that identifies a container, and the advice for it.
type Advice = &'static [(&'static str, &'static str)];

const FOR_CHAINS: Advice = &[
    ("BEGIN PKCS7", "it is a PKCS #7 bundle; convert it with `openssl pkcs7 -print_certs -in FILE -out NEW`"),
    (
        "BEGIN TRUSTED CERTIFICATE",
        "it has OpenSSL trust settings; remove them with `openssl x509 -in FILE -out NEW`",
    ),
    ("CERTIFICATE REQUEST", "it is a signing request; use the certificate that was issued for it"),
];
const FOR_KEYS: Advice = &[
    ("ENCRYPTED", "the key has a passphrase; remove it with `openssl pkey -in FILE -out NEW`"),
    ("BEGIN OPENSSH", "it is an SSH key; use the key that the certificate was issued for"),
    ("PUBLIC KEY", "expected a private key, found a public key"),
];

fn find(advice: Advice, text: &str) -> Option<&'static str> {
    advice.iter().find(|(mark, _)| text.contains(mark)).map(|(_, advice)| *advice)
}

/// Why this text has no readable certificate.
pub(super) fn explain_chain(text: &str) -> &'static str {
    find(FOR_CHAINS, text).unwrap_or("expected PEM certificates, the server's own first")
}

/// Why this text has no readable private key.
pub(super) fn explain_key(text: &str) -> &'static str {
    find(FOR_KEYS, text).unwrap_or("expected a PEM private key without a passphrase")
}

/// Advice for a binary file, if its format is known.
pub(in crate::config) fn explain_binary(bytes: &[u8]) -> Option<&'static str> {
    const PKCS12: &str = "it is a PKCS #12 key store; convert it with `openssl pkcs12 -nodes -in FILE -out NEW`, and \
                          use NEW as both certificate and key";
    let has_version_3 =
        |fields: Vec<AnyRef<'_>>| fields.first().is_some_and(|version| version.value() == [3]);
    Some(match bytes {
        [0xfe, 0xed, 0xfe, 0xed, ..] | [0xce, 0xce, 0xce, 0xce, ..] => {
            "it is a Java key store; convert it with `keytool -importkeystore -srckeystore FILE -destkeystore NEW.p12 \
             -deststoretype pkcs12` and `openssl pkcs12 -nodes -in NEW.p12 -out NEW`"
        }
        // An ASN.1 sequence of indefinite length (BER, not DER), followed by the PKCS#12 version.
        [0x30, 0x80, 2, 1, 3, ..] => PKCS12,
        // An ASN.1 sequence that starts with an object identifier.
        [0x30, 0x82, _, _, 6, ..] => {
            "it is a PKCS #7 bundle; convert it with `openssl pkcs7 -inform DER -print_certs -in FILE -out NEW`"
        }
        _ if Certificate::parse(bytes).is_some() => {
            "it is a DER certificate; convert it with `openssl x509 -inform DER -in FILE -out NEW`"
        }
        _ if has_version_3(Vec::from_der(bytes).ok()?) => PKCS12,
        _ => "it is DER, not PEM; convert a private key with `openssl pkey -inform DER -in FILE -out NEW`",
    })
}
