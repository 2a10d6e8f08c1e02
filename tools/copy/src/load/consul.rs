//! Admin partitions and namespaces of Consul Enterprise. Each combination of partition and namespace is a separate key
//! space.

use std::fmt;

use bytes::Bytes;
use serde::Deserialize;

/// The key space of an exported record. Consul's community edition omits both fields.
#[derive(Clone, Debug, Default, Deserialize)]
pub(super) struct Scope {
    pub(super) partition: Option<String>,
    pub(super) namespace: Option<String>,
}

impl Scope {
    fn names(&self) -> [&str; 2] {
        [&self.partition, &self.namespace]
            .map(|name| name.as_deref().filter(|name| !name.is_empty()).unwrap_or("default"))
    }

    pub(super) fn is_default(&self) -> bool {
        self.names() == Self::default().names()
    }

    /// Returns `PARTITION/NAMESPACE/KEY`.
    pub(super) fn qualify(&self, key: &[u8]) -> Result<Bytes, String> {
        let [partition, namespace] = self.names();
        if partition.contains('/') || namespace.contains('/') {
            return Err(format!("invalid {self}: the names cannot contain `/`"));
        }
        Ok([partition.as_bytes(), namespace.as_bytes(), key].join(&b'/').into())
    }

    /// Fails if `other` is a different scope, because keys with the same name in both scopes would overwrite each
    /// other.
    pub(super) fn require_same(&self, other: &Self) -> Result<(), String> {
        if self.names() == other.names() {
            return Ok(());
        }
        Err(format!(
            "it has keys of both {self} and {other}, which could overwrite each other. Use --format consul-namespaces \
             to load them as PARTITION/NAMESPACE/KEY, or export one namespace"
        ))
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [partition, namespace] = self.names().map(str::escape_debug);
        write!(f, "Consul namespace `{namespace}` in partition `{partition}`")
    }
}

/// Rejects mixed scopes in the start of a document, before anything is written. Syntax errors are left to the parser.
pub(super) fn check_sample(mut sample: &[u8]) -> Result<(), String> {
    let mut first = None;
    while let Some(start) = sample.iter().position(|byte| *byte == b'{') {
        let mut objects = serde_json::Deserializer::from_slice(&sample[start..]).into_iter::<Scope>();
        let Some(Ok(scope)) = objects.next() else { break };
        first.get_or_insert_with(|| scope.clone()).require_same(&scope)?;
        sample = &sample[start + objects.byte_offset()..];
    }
    Ok(())
}
