//! Writes the changes of `haystackctl user` into a users file.

use std::path::Path;

use haystack_wire::message::shared::{SharedConfig, User};

use super::bundle::installed_configs;
use super::files::{self, BUNDLE, CLUSTER_KEY, USERS};
use super::{refresh, report};
use crate::commands::ask::refused;
use crate::commands::shared::Editor;
use crate::context::{Context, read_keys};
use crate::failure::{Exit, Failure};

/// `user save`. The cluster overrides a revoked password, but its hash stays in the file. From there it would reach bundles
/// and backups, and work again after `user reset` or in a cluster that starts anew.
///
/// # Errors
/// If a password change is unfinished, the directory is another cluster's, or the file cannot be written.
pub(crate) fn save_users(dir: &Path, context: &Context) -> Result<Exit, Failure> {
    installed_configs(dir)?;
    let reading = Editor::open(context)?.read()?;
    if !read_keys(&dir.join(CLUSTER_KEY))?.cluster_keys().any(|key| reading.keys.contains(&key)) {
        return Err(Failure::usage(format!(
            "{} lacks the key of the cluster that answers: check --dir and --connect, or run `haystackctl refresh`",
            dir.display()
        )));
    }
    if let Some(entry) = reading.shared.users.iter().find(|entry| entry.user.hashes.len() > 1) {
        let name = &entry.user.name;
        return Err(refused(&format!(
            "{name} still has two passwords: run `haystackctl user revoke {name}` first"
        )));
    }
    files::check_no_links(dir, [USERS])?;
    let mut written = Vec::new();
    let _lock = files::lock(dir)?;
    let text = users_in_effect(&files::read(&dir.join(USERS))?, &reading.shared);
    if !has_user(&text) {
        return Err(refused("all users are removed: run `haystackctl user add` first"));
    }
    refresh::request_reload(dir)?;
    refresh::update(dir, USERS, &text, &mut written)?;
    refresh::follow_change(dir, &mut written)?;
    let (text, json) = files::written(dir, written);
    let next =
        format!("Run `haystackctl bundle`, and on each other host: haystackctl install --replace {BUNDLE}");
    report(context, &format!("{text}\n{next}"), &json)
}

pub(super) fn has_user(file: &str) -> bool {
    file.lines().map(str::trim).any(|line| !line.is_empty() && !line.starts_with('#'))
}

/// The users file with the changes that `haystackctl user` had made, so that no daemon ever accepts a revoked password.
pub(super) fn users_in_effect(file: &str, shared: &SharedConfig) -> String {
    let is_replaced = |line: &&str| {
        line.split_whitespace()
            .next()
            .is_some_and(|name| shared.entry(name.trim_matches(['"', '\''])).is_some())
    };
    let kept = file.lines().filter(|line| !is_replaced(line)).map(str::to_owned);
    kept.chain(shared.users.iter().filter_map(|entry| line(&entry.user))).map(|line| line + "\n").collect()
}

/// A line holds one password. If a user has two, `restore` adds the older one. A line cannot suspend a user, so such a
/// user gets none, and `restore` adds it too.
fn line(user: &User) -> Option<String> {
    let escape = |byte: &u8| match *byte {
        byte if byte.is_ascii_alphanumeric() || b"-_.:/".contains(&byte) => char::from(byte).to_string(),
        byte => format!("\\x{byte:02x}"),
    };
    let quote = |prefix: &bytes::Bytes| format!(" \"{}\"", prefix.iter().map(escape).collect::<String>());
    let prefixes: String = user.prefixes.iter().filter(|prefix| !prefix.is_empty()).map(quote).collect();
    let hash = user.hashes.last().filter(|_| !user.is_suspended)?;
    Some(format!("{} {hash} {}{prefixes}", user.name, user.grant().to_words()))
}

#[cfg(test)]
mod tests {
    use haystack_wire::keys::Rights;
    use haystack_wire::message::shared::UserEntry;

    use super::*;

    #[test]
    fn changed_removed_and_suspended_users_do_not_return() {
        let entry = |name: &str, hashes: &[&str]| {
            let hashes = hashes.iter().map(|hash| (*hash).to_owned()).collect();
            let prefixes = vec!["a #".into()];
            let databases = "1,2".parse().unwrap();
            let user = User {
                name: name.to_owned(),
                hashes,
                rights: Rights::ALL,
                prefixes,
                databases,
                key: None,
                is_suspended: name == "suspended",
            };
            UserEntry { user, replaces: None }
        };
        let users = vec![entry("changed", &["H2", "H3"]), entry("removed", &[]), entry("suspended", &["H1"])];
        let file = "# Users.\n changed H1 read\n\"removed\" H1 read\nkept H1 read\nsuspended H1 read\n";
        assert_eq!(
            users_in_effect(file, &SharedConfig { users, ..SharedConfig::default() }),
            "# Users.\nkept H1 read\nchanged H3 read,write,admin,db=1,db=2 \"a\\x20\\x23\"\n"
        );
    }
}
