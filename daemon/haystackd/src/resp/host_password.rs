//! Follows the password that this host's variable or password file gives the user `default`.
//!
//! Logins use a fast hash of it, which stays in memory. `haystackctl` gets one with a random salt, and may store that in the
//! cluster, whose entry then overrides the host. This module notices when the host's password has been changed in vain.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use haystack_password::Credential;
use haystack_resp::Users;
use haystack_wire::message::health::{Concern, Finding};
use haystack_wire::message::shared::{SharedConfig, UserEntry};

use crate::config::resp::{Password, Resp};

#[derive(Default)]
pub(super) struct HostPassword {
    credential: Option<Credential>,
    /// The cluster's entry for the user, which overrides the password.
    entry: Option<UserEntry>,
    /// Whether the password has changed under that entry. Each change gets a new flag, so a late verdict is lost.
    is_ignored: Arc<AtomicBool>,
}

impl HostPassword {
    /// Takes the host's users and the cluster's. If the cluster has just taken over the user, returns the hash with which
    /// its connections have logged in.
    pub(super) fn follow(&mut self, own: &Resp, shared: &SharedConfig) -> Option<Credential> {
        let user = own.users.as_ref().and_then(Users::host_user);
        let entry = user.and_then(|user| shared.entry(&user.name));
        let earlier = std::mem::replace(&mut self.credential, user.map(|user| user.credential.clone()));
        let earlier_entry = std::mem::replace(&mut self.entry, entry.cloned());
        let is_new_entry = earlier_entry != self.entry;
        if is_new_entry || earlier != self.credential {
            self.is_ignored = Arc::default();
            if let Some((entry, password)) = entry.zip(own.password.as_ref()) {
                self.compare(entry, password, !is_new_entry);
            }
        }
        earlier.filter(|_| is_new_entry && earlier_entry.is_none())
    }

    /// Sets the flag if the entry accepts another password, although it is meant to have this host's.
    fn compare(&self, entry: &UserEntry, Password(password): &Password, is_edited: bool) {
        let hashes = entry.user.hashes.clone();
        // Two salted hashes cannot be compared.
        let is_copy = Credential::parse_salted(password.as_bytes()).is_none()
            && hashes.iter().any(|hash| entry.is_from_host(hash));
        if !is_copy && !is_edited {
            return;
        }
        let password = password.clone();
        let is_ignored = Arc::clone(&self.is_ignored);
        let accepts = move |hash: &String| {
            *hash == password || hash.parse().is_ok_and(|hash: Credential| hash.verify(password.as_bytes()))
        };
        // A salted hash takes too long for the event loop. Without a thread, only the warning is missing.
        let verify = move || is_ignored.store(!hashes.iter().any(accepts), Ordering::Relaxed);
        drop(thread::Builder::new().name("host-password".to_owned()).spawn(verify));
    }

    pub(super) fn finding(&self) -> Option<Finding> {
        self.is_ignored
            .load(Ordering::Relaxed)
            .then_some(Finding { concern: Concern::IgnoredUsers, amount: 1 })
    }
}
