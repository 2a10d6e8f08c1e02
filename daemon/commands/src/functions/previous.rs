//! The upgrade from 0.7.0, in which each confined user owned a registry, and gateways trusted their copies for a time.

use std::time::Duration;

use bytes::Bytes;

use super::REGISTRY_PREFIX;

/// No gateway of 0.7.0 uses a copy of a registry for longer than this after the registry has changed.
pub const LEASE: Duration = Duration::from_millis(500);

/// The key of the registry that a confined user has below feature level 10.
pub fn user_key(user: &str) -> Bytes {
    format!("{REGISTRY_PREFIX}{user}").into()
}
