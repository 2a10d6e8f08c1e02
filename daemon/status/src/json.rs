//! The encoding of JSON output. Each output is a type that derives `Serialize` and `JsonSchema`, and the documentation of
//! its fields becomes `docs/reference/json.md`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use haystack_wire::ids::NodeId;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;

/// Arbitrary bytes as the value of a field.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub enum Bytes {
    /// Bytes that are not UTF-8. [`to_value`] moves the tag to the end of the field's name, as in `key_b64`.
    #[serde(rename = "_b64")]
    Base64(String),
    /// Valid UTF-8.
    #[serde(untagged)]
    Text(String),
}

impl Bytes {
    /// Chooses the encoding.
    pub fn new(bytes: &[u8]) -> Self {
        str::from_utf8(bytes)
            .map_or_else(|_| Self::Base64(STANDARD.encode(bytes)), |text| Self::Text(text.into()))
    }
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct NodeName {
    /// The ID of the node.
    id: String,
    /// The name of the node.
    name: Option<String>,
}

impl NodeName {
    pub(crate) fn new(node: NodeId, name: Option<&str>) -> Self {
        Self { id: node.to_string(), name: name.map(str::to_owned) }
    }
}

/// Converts an output to JSON, with its fields sorted by name.
pub fn to_value(output: &impl Serialize) -> Value {
    rename_base64(serde_json::to_value(output).expect("the keys of all maps are strings"))
}

fn rename_base64(value: Value) -> Value {
    let field = |(name, mut value): (String, Value)| match value.get_mut("_b64") {
        Some(encoded) => (name + "_b64", encoded.take()),
        None => (name, rename_base64(value)),
    };
    match value {
        Value::Object(fields) => fields.into_iter().map(field).collect(),
        Value::Array(elements) => elements.into_iter().map(rename_base64).collect(),
        other => other,
    }
}
