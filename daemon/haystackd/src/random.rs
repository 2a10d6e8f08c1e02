//! The only place that draws randomness from the system.

use crate::error::Failure;

/// Returns `N` cryptographically secure random bytes.
///
/// # Errors
/// If the system's random source fails.
pub(crate) fn bytes<const N: usize>() -> Result<[u8; N], Failure> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes)
        .map_err(|error| Failure::System { what: "generate random bytes", source: error.into() })?;
    Ok(bytes)
}
