//! The users that have a key for native clients (docs/operations/access.md#keys-for-native-clients).

use std::collections::BTreeMap;
use std::sync::Arc;

use haystack_wire::grant::Grant;
use haystack_wire::keys::{Rights, UserKey};
use haystack_wire::message::access::{Caller, Principal};
use haystack_wire::message::client::{Refusal, Request};
use haystack_wire::message::shared::UserEntry;

use crate::group::confine;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Account {
    key: UserKey,
    name: String,
    grant: Grant,
}

pub(super) type Accounts = BTreeMap<UserKey, Arc<Account>>;

/// The accounts of the users that have a key, and may log in.
pub(super) fn accounts_of(entries: &[UserEntry]) -> Accounts {
    let users = entries.iter().map(|entry| &entry.user).filter(|user| user.may_log_in());
    users
        .filter_map(|user| {
            let key = user.key?;
            Some((key, Arc::new(Account { key, name: user.name.clone(), grant: user.grant() })))
        })
        .collect()
}

/// What the client on a link may do.
#[derive(Clone, Debug)]
pub(super) enum Access {
    /// It has the key that all clients with these rights share.
    Shared(Rights),
    User(Arc<Account>),
}

impl Access {
    /// Whether a link with this access may stay open.
    pub(super) fn is_current(&self, accounts: &Accounts) -> bool {
        match self {
            Self::Shared(_) => true,
            Self::User(account) => accounts.get(&account.key) == Some(account),
        }
    }

    /// Checks a user's request against its grant. Returns the rights that remain to be checked, and the caller.
    #[inline]
    pub(super) fn admit(&self, request: &Request) -> Result<(Rights, Caller), Refusal> {
        Ok(match self {
            Self::Shared(rights) => {
                (*rights, Caller { principal: Principal::Shared(*rights), database: None })
            }
            Self::User(account) => {
                let database = confine(&account.grant, request)?;
                (Rights::ALL, Caller { principal: Principal::User(account.key), database })
            }
        })
    }

    /// The rights for messages about the whole cluster. With `read` they show any key's name, and with `admin` they affect
    /// all users. `write` only adds to the audit trail.
    pub(super) fn cluster_rights(&self) -> Rights {
        match self {
            Self::Shared(rights) => *rights,
            Self::User(it) if it.grant.is_confined() => {
                Rights { write: it.grant.rights.write, ..Rights::NONE }
            }
            Self::User(account) => account.grant.rights,
        }
    }

    /// The client's grant, if some database or name lies outside it.
    pub(super) fn confinement(&self) -> Option<&Grant> {
        match self {
            Self::Shared(_) => None,
            Self::User(account) => Some(&account.grant).filter(|grant| grant.is_confined()),
        }
    }

    /// The client as the audit trail names it.
    pub(super) fn actor(&self) -> String {
        match self {
            Self::Shared(rights) => format!("key {}", rights.to_words()),
            Self::User(account) => format!("key of {}", account.name),
        }
    }
}
