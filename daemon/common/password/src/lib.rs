//! The secrets of the Redis port's users (docs/security.md#passwords).
//!
//! # Contract
//!
//! [`token`] makes a random token, and [`check`] validates a chosen password. A [`Credential`] is the hash of either.
//!
//! # Invariants
//!
//! - The caller supplies all randomness, and only [`read_file`] does I/O.
//! - No error repeats a secret.
//!
//! # Where to start
//!
//! `credential.rs`.

mod credential;
mod input;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;

pub use credential::Credential;
pub use input::{PASSWORD_BYTES_MAX, check, read_file};

/// Makes a token from cryptographically secure random bytes. It needs no escaping in a URL or a shell.
pub fn token(random: [u8; 32]) -> String {
    // The prefix keeps tokens from starting with `-`, and makes leaked tokens easy to recognize.
    format!("hsr_{}", BASE64_URL_SAFE_NO_PAD.encode(random))
}
