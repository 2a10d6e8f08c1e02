//! Binary strings in JSON.

use base64::engine::DecodePaddingMode;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine as _, alphabet};
use bytes::Bytes;
use serde_json::{Value, json};

/// Base64 that is written with padding, and read with or without it.
pub const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// Encodes bytes as text if that is safe on a terminal and at most doubles their length.
pub(crate) fn string(bytes: &[u8]) -> Value {
    match str::from_utf8(bytes) {
        Ok(text) if !text.contains(|c: char| c.is_control() && !"\t\n\r".contains(c)) => text.into(),
        _ => json!({ "b64": BASE64.encode(bytes) }),
    }
}

pub(crate) fn bytes(value: &Value) -> Option<Bytes> {
    match value {
        Value::String(text) => Some(text.clone().into()),
        Value::Object(fields) if fields.len() == 1 => {
            Some(BASE64.decode(fields.get("b64")?.as_str()?).ok()?.into())
        }
        _ => None,
    }
}
