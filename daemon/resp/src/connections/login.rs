//! `AUTH` and `HELLO`. A request that must wait for a slow hash is held, and is then run again from
//! its start. It is therefore judged by the users of that moment, whatever a reload has changed meanwhile.

#[cfg(test)]
mod tests;
mod verifier;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use haystack_commands::context::integer;
use haystack_commands::limits::PASSWORDS_WAITING_MAX;
use haystack_commands::locked::Locked;
use haystack_commands::protocol::{Limit, OK, Protocol, Reply, SYNTAX, echoed, lowercase};
use haystack_password::{Credential, PASSWORD_BYTES_MAX};
use haystack_wire::message::shared::USER_NAME_LIMIT;

use self::verifier::Key;
pub(super) use self::verifier::Verifier;
pub use self::verifier::{Attempt, Verdict};
use super::clients::{User, Users};
use super::config::{Port, REDIS_VERSION};
use super::session::{Session, label};

/// The version that `HELLO 3` reports. redis-py refuses to cache below it.
const RESP3_VERSION: &str = "7.4.0";

/// A reply or an error, or `None` if the request must wait for its password to be verified.
pub(super) type Response = Result<Option<Reply>, Reply>;

/// A gateway's users, and what its driver must learn about their logins.
pub(super) struct Logins {
    users: Option<Users>,
    /// The unrestricted user, for a port without a users file.
    anyone: Arc<User>,
    sentinel_auth: bool,
    verifier: Locked<Verifier>,
    /// Whether a login has begun to wait since the driver last asked.
    has_attempts: bool,
    /// The latest client that has failed to authenticate.
    refused: Option<SocketAddr>,
    failures: u64,
}

/// A connection's unfinished login.
#[derive(Debug, Default)]
pub(super) struct Login {
    submitted: Option<Box<Submitted>>,
    /// On a port that needs no user, the name and secret of the latest `AUTH`. Only `SENTINEL FAILOVER` checks them.
    offered: Option<Box<[Vec<u8>; 2]>>,
}

/// The password that the held request has submitted.
#[derive(Debug)]
struct Submitted {
    key: Key,
    /// False once the attempt has its verdict, or was displaced.
    is_pending: bool,
}

impl Logins {
    pub(super) fn new(users: Option<Users>, sentinel_auth: bool, verifier: Locked<Verifier>) -> Self {
        let anyone = Arc::new(User::unrestricted());
        Self { users, anyone, sentinel_auth, verifier, has_attempts: false, refused: None, failures: 0 }
    }

    pub(super) const fn users(&self) -> Option<&Users> {
        self.users.as_ref()
    }

    pub(super) fn set_users(&mut self, users: Users) {
        self.users = Some(users);
    }

    pub(super) const fn failures(&self) -> u64 {
        self.failures
    }

    pub(super) const fn poll_refused(&mut self) -> Option<SocketAddr> {
        self.refused.take()
    }

    pub(super) fn poll_has_attempts(&mut self) -> bool {
        std::mem::take(&mut self.has_attempts)
    }

    /// Whether this is a Sentinel port that needs no user.
    pub(super) fn is_public(&self, port: Port) -> bool {
        port == Port::Sentinel && !self.sentinel_auth
    }

    /// The user of a connection that has not authenticated.
    pub(super) fn default_user(&self, port: Port) -> Option<Arc<User>> {
        (self.users.is_none() && port != Port::Sentinel).then(|| Arc::clone(&self.anyone))
    }
}

impl Login {
    /// If the held request has submitted a password, whether that still waits for its verdict.
    pub(super) fn is_pending(&self) -> Option<bool> {
        self.submitted.as_ref().map(|it| it.is_pending)
    }

    /// Returns whether the held request may run again, because its password is no longer among the `pending` ones.
    pub(super) fn resume(&mut self, pending: &BTreeSet<Key>) -> bool {
        let Some(submitted) = self.submitted.as_mut().filter(|it| !pending.contains(&it.key)) else {
            return false;
        };
        submitted.is_pending = false;
        true
    }

    /// Answers `AUTH`, unless it must wait.
    pub(super) fn auth(&mut self, logins: &mut Logins, session: &mut Session, words: &[Bytes]) -> Response {
        match &words[1..] {
            [_] if logins.users.is_none() && !logins.is_public(session.port) => Err(Reply::error(
                "ERR AUTH <password> called without any password configured for the default user. Are you sure your \
                 configuration is correct?",
            )),
            [secret] => self.authenticate(logins, session, b"default", secret),
            [name, secret] => self.authenticate(logins, session, name, secret),
            _ => Err(SYNTAX),
        }
    }

    /// Changes the session's user. Returns no reply if the request must wait.
    fn authenticate(
        &mut self,
        logins: &mut Logins,
        session: &mut Session,
        name: &[u8],
        secret: &[u8],
    ) -> Response {
        if !logins.is_public(session.port) {
            return self.log_in(logins, session, name, secret);
        }
        // Applications keep sending the password of their former Sentinels.
        let is_possible = name.len() <= USER_NAME_LIMIT && secret.len() <= PASSWORD_BYTES_MAX;
        self.offered = is_possible.then(|| Box::new([name.to_vec(), secret.to_vec()]));
        session.user = None;
        Ok(Some(OK))
    }

    /// Checks that the client of the Sentinel port is an administrator. Returns no reply if the request must wait.
    pub(super) fn require_admin(&mut self, logins: &mut Logins, session: &mut Session) -> Response {
        if logins.users.is_none() {
            // Only the Sentinel port may be open to other hosts without users.
            let is_local = session.client.addresses.1.ip().is_loopback();
            let refusal =
                || Reply::error("NOPERM without `resp_users`, SENTINEL FAILOVER works only over loopback");
            return is_local.then_some(Some(OK)).ok_or_else(refusal);
        }
        if session.user.is_none() {
            let offered = self.offered.as_deref().cloned();
            let refusal = || {
                Reply::error("NOAUTH SENTINEL FAILOVER needs a user with the right `admin`: send AUTH first")
            };
            let [name, secret] = offered.ok_or_else(refusal)?;
            if self.log_in(logins, session, &name, &secret)?.is_none() {
                return Ok(None);
            }
        }
        let user = session.user()?;
        user.check_cluster_admin("sentinel|failover").map(|()| Some(OK))
    }

    fn log_in(&mut self, logins: &mut Logins, session: &mut Session, name: &[u8], secret: &[u8]) -> Response {
        let earlier = self.submitted.take().map(|login| login.key);
        let user = match &logins.users {
            None => (name == b"default").then(|| Arc::clone(&logins.anyone)),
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
                    let Some(is_right) = self.verify(logins, session, earlier, (name, secret), credential)?
                    else {
                        logins.has_attempts = true;
                        return Ok(None);
                    };
                    found = user.filter(|_| is_right);
                }
                found.cloned()
            }
        };
        if user.is_none() {
            logins.failures += 1;
            logins.refused = Some(session.client.addresses.1);
            let hint = if name == b"default" { " Without a user name, the user is `default`." } else { "" };
            return Err(Reply::error(format!(
                "WRONGPASS invalid username-password pair or user is disabled.{hint}"
            )));
        }
        session.user = user;
        Ok(Some(OK))
    }

    /// Whether the password matches the slow credential, unless the request must wait for that.
    fn verify(
        &mut self,
        logins: &Logins,
        session: &Session,
        earlier: Option<Key>,
        (name, password): (&[u8], &[u8]),
        credential: &Credential,
    ) -> Result<Option<bool>, Reply> {
        if name.len() > USER_NAME_LIMIT || password.len() > PASSWORD_BYTES_MAX {
            return Ok(Some(false));
        }
        let attempt = Attempt::new(session.client.addresses.1.ip(), name, credential, password);
        let key = attempt.key;
        let mut verifier = logins.verifier.write();
        if let Some(is_right) = verifier.verdict(&key) {
            return Ok(Some(is_right));
        }
        // A displaced attempt does not queue again, which bounds the wait.
        if earlier == Some(key) || !verifier.submit(attempt) {
            // Before the first login, no other command of the pipeline can write, so the client may resend all of it.
            let code = if session.user.is_none() { "TRYAGAIN" } else { "NOTAPPLIED" };
            return Err(Limit::Connections.error(format!(
                "{code} too many logins: {PASSWORDS_WAITING_MAX} other passwords are waiting to be verified; \
                 retry later, or use a token"
            )));
        }
        self.submitted = Some(Box::new(Submitted { key, is_pending: true }));
        Ok(None)
    }

    /// Answers `HELLO`, unless it must wait for its password to be verified.
    pub(super) fn hello(
        &mut self,
        logins: &mut Logins,
        session: &mut Session,
        words: &[Bytes],
        is_replica: bool,
    ) -> Response {
        let protocol = match words.get(1).map(|word| integer(word)) {
            None => session.protocol,
            Some(Ok(2)) => Protocol::V2,
            Some(Ok(3)) => Protocol::V3,
            Some(Ok(_)) => return Err(Reply::error("NOPROTO unsupported protocol version")),
            Some(Err(_)) => {
                return Err(Reply::error("ERR Protocol version is not an integer or out of range"));
            }
        };
        let mut rest = words.get(2..).unwrap_or_default();
        let mut credentials = None;
        let mut name = None;
        while let [option, tail @ ..] = rest {
            match (&*lowercase(option), tail) {
                (b"auth", [user, secret, tail @ ..]) => {
                    credentials = Some((user, secret));
                    rest = tail;
                }
                (b"setname", [word, tail @ ..]) => {
                    name = Some(label(word, "Client names")?);
                    rest = tail;
                }
                _ => {
                    return Err(Reply::error(format!(
                        "ERR Syntax error in HELLO option '{}'",
                        echoed(option)
                    )));
                }
            }
        }
        if let Some((user, secret)) = credentials
            && self.authenticate(logins, session, user, secret)?.is_none()
        {
            return Ok(None);
        }
        if session.user.is_none() && !logins.is_public(session.port) {
            return Err(Reply::error(
                "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> \
                 <pass> option can be used to authenticate the client and select the RESP protocol version at the same time",
            ));
        }
        session.protocol = protocol;
        name.into_iter().for_each(|name| session.name = name);
        let version = if protocol == Protocol::V3 { RESP3_VERSION } else { REDIS_VERSION };
        Ok(Some(Reply::fields([
            ("server", Reply::bulk("redis")),
            ("version", Reply::bulk(version)),
            ("proto", Reply::Integer(session.protocol_number())),
            ("id", Reply::Integer(session.client.number.cast_signed())),
            ("mode", Reply::bulk(session.mode())),
            ("role", Reply::bulk(if is_replica { "replica" } else { "master" })),
            ("modules", Reply::Array(Vec::new())),
        ])))
    }
}
