//! Finds and replaces a user in a daemon's configuration.

use haystack_wire::message::shared::{Change, Reading, User, UserEntry};

pub(crate) fn in_effect<'a>(reading: &'a Reading, name: &str) -> Option<&'a User> {
    reading.shared.users_over(local_users(reading)).into_iter().find(|user| user.name == name)
}

/// The change that sets a user, or with `None` leaves it to the hosts' files.
pub(crate) fn change_to(user: Option<User>, name: &str, reading: &Reading) -> Change {
    let replaces = local_users(reading).iter().find(|user| user.name == name).map(User::fingerprint);
    let new = user.map(|user| UserEntry { user, replaces });
    Change::User { name: name.to_owned(), expected: reading.shared.entry(name).cloned(), new }
}

pub(crate) fn existing(name: &str, user: Option<&User>) -> Result<User, String> {
    user.cloned().ok_or_else(|| format!("there is no user {name}: see `haystackctl user list`"))
}

pub(crate) fn local_users(reading: &Reading) -> &[User] {
    reading.local.users.as_deref().unwrap_or_default()
}
