//! Follows the password that this host's variable or password file gives the user `default`.
//!
//! Logins use a fast hash of it, which stays in memory. `haystackctl` gets one with a random salt, and may store that in the
//! cluster. The two cannot be compared, so this module notes their relation when either changes.

use haystack_password::Credential;
use haystack_resp::Users;
use haystack_wire::message::health::{Concern, Finding};
use haystack_wire::message::shared::{SharedConfig, UserEntry};

#[derive(Default)]
pub(super) struct HostPassword {
    credential: Option<Credential>,
    /// The cluster's entry for the user, which overrides the password.
    entry: Option<UserEntry>,
    /// Whether the password has changed, in vain, under that entry.
    is_ignored: bool,
}

impl HostPassword {
    /// Takes the host's users and the cluster's. If the cluster has just taken over the user, returns the hash with which
    /// its connections have logged in.
    pub(super) fn follow(&mut self, own: Option<&Users>, shared: &SharedConfig) -> Option<Credential> {
        let user = own.and_then(Users::host_user);
        let entry = user.and_then(|user| shared.entry(&user.name));
        let credential = user.map(|user| &user.credential);
        let earlier = std::mem::replace(&mut self.credential, credential.cloned());
        if self.entry.as_ref() != entry {
            self.is_ignored = false;
            let had_entry = std::mem::replace(&mut self.entry, entry.cloned()).is_some();
            return earlier.filter(|_| !had_entry);
        }
        if let Some((entry, credential)) = entry.zip(credential).filter(|_| earlier != self.credential) {
            self.is_ignored = !entry.user.hashes.contains(&credential.to_string());
        }
        None
    }

    pub(super) fn finding(&self) -> Option<Finding> {
        self.is_ignored.then_some(Finding { concern: Concern::IgnoredUsers, amount: 1 })
    }
}
