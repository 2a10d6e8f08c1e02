//! `AUTH`, and the `AUTH` option of `HELLO`. A request that must wait for a slow hash is held, and is then run again from
//! its start. It is therefore judged by the users of that moment, whatever a reload has changed meanwhile.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use bytes::Bytes;
use haystack_password::{Credential, PASSWORD_BYTES_MAX};
use haystack_wire::message::shared::USER_NAME_LIMIT;

use super::session::{Login, Session};
use super::shared::{Port, Shared};
use super::verifier::{Attempt, Key};
use crate::limits::PASSWORDS_WAITING_MAX;
use crate::protocol::limit::Limit;
use crate::protocol::reply::{OK, Reply, SYNTAX};

impl Session {
    /// Whether this is a connection to a Sentinel port that needs no user.
    pub(super) fn is_public(&self, shared: &Shared) -> bool {
        self.port == Port::Sentinel && !shared.config.sentinel_auth
    }

    /// Answers `AUTH`, unless it must wait.
    pub(super) fn auth(&mut self, shared: &mut Shared, words: &[Bytes]) -> Result<Option<Reply>, Reply> {
        match &words[1..] {
            [_] if shared.config.users.is_none() && !self.is_public(shared) => Err(Reply::error(
                "ERR AUTH <password> called without any password configured for the default user. Are you sure your \
                 configuration is correct?",
            )),
            [secret] => self.authenticate(shared, b"default", secret),
            [name, secret] => self.authenticate(shared, name, secret),
            _ => Err(SYNTAX),
        }
    }

    /// Changes the session's user. Returns no reply if the request must wait.
    pub(super) fn authenticate(
        &mut self,
        shared: &mut Shared,
        name: &[u8],
        secret: &[u8],
    ) -> Result<Option<Reply>, Reply> {
        if !self.is_public(shared) {
            return self.log_in(shared, name, secret);
        }
        // Applications keep sending the password of their former Sentinels.
        let is_possible = name.len() <= USER_NAME_LIMIT && secret.len() <= PASSWORD_BYTES_MAX;
        self.listener.get_or_insert_default().offered = is_possible.then(|| [name.to_vec(), secret.to_vec()]);
        self.user = None;
        Ok(Some(OK))
    }

    /// Checks that the client of the Sentinel port is an administrator. Returns no reply if the request must wait.
    pub(super) fn require_admin(&mut self, shared: &mut Shared) -> Result<Option<Reply>, Reply> {
        if shared.config.users.is_none() {
            // Only the Sentinel port may be open to other hosts without users.
            let is_local = self.client.addresses.1.ip().to_canonical().is_loopback();
            let refusal =
                || Reply::error("NOPERM without `resp_users`, SENTINEL FAILOVER works only over loopback");
            return is_local.then_some(Some(OK)).ok_or_else(refusal);
        }
        if self.user.is_none() {
            let offered = self.listener.as_ref().and_then(|it| it.offered.clone());
            let refusal = || {
                Reply::error("NOAUTH SENTINEL FAILOVER needs a user with the right `admin`: send AUTH first")
            };
            let [name, secret] = offered.ok_or_else(refusal)?;
            if self.log_in(shared, &name, &secret)?.is_none() {
                return Ok(None);
            }
        }
        let user = self.user()?;
        user.check_right(user.rights.admin, "sentinel|failover").map(|()| Some(OK))
    }

    fn log_in(&mut self, shared: &mut Shared, name: &[u8], secret: &[u8]) -> Result<Option<Reply>, Reply> {
        let earlier = self.login.take().map(|login| login.key);
        let user = match &shared.config.users {
            None => (name == b"default").then(|| Arc::clone(&shared.anyone)),
            Some(users) => {
                let (slow, fast): (Vec<_>, Vec<_>) =
                    users.named(name).partition(|user| user.credential.is_slow());
                let mut found = fast.into_iter().find(|user| user.credential.verify(secret));
                // An unknown name and a wrong token wait like a wrong password, or they would show which users exist.
                let decoy = users.decoy().filter(|_| slow.is_empty()).map(|decoy| (decoy, None));
                for (credential, user) in slow.iter().map(|user| (&user.credential, Some(*user))).chain(decoy)
                {
                    if found.is_some() {
                        break;
                    }
                    let Some(is_right) = self.verify(shared, earlier, (name, secret), credential)? else {
                        shared.has_attempts = true;
                        return Ok(None);
                    };
                    found = user.filter(|_| is_right);
                }
                found.cloned()
            }
        };
        if user.is_none() {
            shared.stats.auth_failures += 1;
            shared.refused = Some(self.client.addresses.1);
            let hint = if name == b"default" { " Without a user name, the user is `default`." } else { "" };
            return Err(Reply::error(format!(
                "WRONGPASS invalid username-password pair or user is disabled.{hint}"
            )));
        }
        self.user = user;
        Ok(Some(OK))
    }

    /// Whether the password matches the slow credential, unless the request must wait for that.
    fn verify(
        &mut self,
        shared: &Shared,
        earlier: Option<Key>,
        (name, password): (&[u8], &[u8]),
        credential: &Credential,
    ) -> Result<Option<bool>, Reply> {
        if name.len() > USER_NAME_LIMIT || password.len() > PASSWORD_BYTES_MAX {
            return Ok(Some(false));
        }
        let attempt = Attempt::new(self.client.addresses.1.ip(), name, credential, password);
        let key = attempt.key;
        let mut verifier = shared.pool.verifier.write();
        if let Some(is_right) = verifier.verdict(&key) {
            return Ok(Some(is_right));
        }
        // A displaced attempt does not queue again, which bounds the wait.
        if earlier == Some(key) || !verifier.submit(attempt) {
            // Before the first login, no other command of the pipeline can write, so the client may resend all of it.
            let code = if self.user.is_none() { "TRYAGAIN" } else { "NOTAPPLIED" };
            return Err(Limit::Connections.error(format!(
                "{code} too many logins: {PASSWORDS_WAITING_MAX} other passwords are waiting to be verified; \
                 retry later, or use a token"
            )));
        }
        self.login = Some(Box::new(Login { key, is_pending: true }));
        Ok(None)
    }
}
