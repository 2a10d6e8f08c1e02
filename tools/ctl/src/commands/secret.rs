//! Makes the password of a Redis user, and its hash.

use std::path::Path;

use haystack_password::Credential;

use super::key::random;
use crate::failure::Failure;

pub(super) struct Secret {
    pub(super) clear: String,
    pub(super) hash: String,
    /// The same as `clear`, unless the operator has chosen it.
    pub(super) token: Option<String>,
}

/// The password in this file, or else a new token.
pub(super) fn new_secret(password_file: Option<&Path>) -> Result<Secret, Failure> {
    let random = random()?;
    let Some(file) = password_file else {
        let token = haystack_password::token(random);
        let hash = Credential::of_token(token.as_bytes()).to_string();
        return Ok(Secret { clear: token.clone(), hash, token: Some(token) });
    };
    let password = haystack_password::read_file(file)
        .map_err(|problem| Failure::usage(problem).prefixed("--password-file"))?;
    let salt = *random.first_chunk().expect("a salt is shorter than a token");
    Ok(Secret {
        hash: Credential::of_password(password.as_bytes(), salt).to_string(),
        clear: password,
        token: None,
    })
}
