//! `user`: the users of the Redis port and of native clients, for all nodes at once.

mod leftovers;
mod logins;

use std::io::{self, IsTerminal as _};

use bytes::Bytes;
use haystack_copy::{delete_libraries, has_libraries, libraries_remedy};
use haystack_password::Credential;
use haystack_status::{Levels, caches};
use haystack_wire::database::Database;
use haystack_wire::grant::Databases;
use haystack_wire::level::Feature;
use haystack_wire::message::shared::{Reading, User};
use rustix::fs::{FileType, fstat};
use schemars::JsonSchema;
use serde::Serialize;

use super::ask::refused;
use super::init::save_users;
use super::secret::{Secret, new_secret};
use super::shared::users::{change_to, existing, in_effect, local_users};
use super::shared::{CATCHES_UP, Editor};
use super::status;
use crate::cli::UserCommand;
use crate::context::{Context, confirm, say};
use crate::failure::{Exit, Failure};
use crate::output::{self, Column};
use logins::Logins;

/// Lists or changes users.
///
/// # Errors
/// If the change does not suit the user, is refused, or has an unknown outcome.
pub(crate) fn user(command: &UserCommand, context: &Context) -> Result<Exit, Failure> {
    match command {
        UserCommand::Add(asked) => {
            let name = &asked.user.name;
            let Secret { hash, token, .. } = new_secret(asked.password_file.as_deref())?;
            // They may be this user's, from a backup, or a former user's, which must not run with new rights.
            let inherits = !asked.keep_libraries
                && in_effect(&Editor::open(context)?.read()?, name).is_none()
                && has_libraries(name, context);
            apply(context, name, token, &|old| match old {
                Some(_) => Err(format!(
                    "user {name} exists already; `haystackctl user passwd {name}` gives it a new password"
                )),
                None if inherits => Err(format!(
                    "function libraries are stored under the name {name}. If they were restored for this user, add \
                     --keep-libraries. If a former user has left them, first run {}",
                    libraries_remedy(name)
                )),
                None => {
                    let prefixes = prefixes(&asked.prefix);
                    let user = User {
                        name: name.clone(),
                        hashes: vec![hash.clone()],
                        rights: asked.rights,
                        prefixes,
                        databases: asked.db,
                        ..User::default()
                    };
                    let done = format!("added {name} ({})", grants(&user));
                    Ok((Some(user), done))
                }
            })
        }
        UserCommand::Passwd(asked) => {
            let name = &asked.user.name;
            let Secret { clear, hash, token } = new_secret(asked.password_file.as_deref())?;
            apply(context, name, token, &|old| {
                let user = existing(name, old)?;
                if user
                    .hashes
                    .iter()
                    .filter_map(|it| it.parse().ok())
                    .any(|it: Credential| it.verify(clear.as_bytes()))
                {
                    return Err(format!("{name} has this password already: choose another"));
                }
                with_password(user, &hash, asked.revoke_old)
            })
        }
        UserCommand::Revoke(asked) if asked.key => apply(context, &asked.user.name, None, &|old| {
            let name = &asked.user.name;
            let mut user = existing(name, old)?;
            user.key.take().ok_or_else(|| format!("{name} has no key"))?;
            let done = format!(
                "the key of {name} is revoked; `haystackctl key client --user {name}` makes a new one"
            );
            Ok((Some(user), done))
        }),
        UserCommand::Revoke(asked) => apply(context, &asked.user.name, None, &|old| {
            without_password(existing(&asked.user.name, old)?, asked.new)
        }),
        UserCommand::Rights(asked) => apply(context, &asked.user.name, None, &|old| {
            let mut user = existing(&asked.user.name, old)?;
            user.rights = asked.rights.unwrap_or(user.rights);
            user.databases = asked.db.unwrap_or(user.databases);
            if asked.all_keys || !asked.prefix.is_empty() {
                user.prefixes = prefixes(&asked.prefix);
            }
            let done = format!("{} now has {}", user.name, grants(&user));
            Ok((Some(user), done))
        }),
        UserCommand::Suspend(asked) => {
            let view = status::ask(context)?;
            view.founded()?;
            // A daemon of the previous release could not decode the change, and would never answer.
            if !Levels::current(&view.base).has(Feature::SuspendedUsers) {
                return Err(refused(User::SUSPENSION_NEEDS_LEVEL));
            }
            let name = &asked.name;
            apply(context, name, None, &|old| {
                let user = User { is_suspended: true, ..existing(name, old)? };
                Ok((Some(user), format!("{name} is suspended until `haystackctl user resume {name}`")))
            })
        }
        UserCommand::Resume(asked) => apply(context, &asked.name, None, &|old| {
            let user = User { is_suspended: false, ..existing(&asked.name, old)? };
            Ok((Some(user), format!("{} may log in", asked.name)))
        }),
        UserCommand::Remove(asked) => apply(context, &asked.name, None, &|old| {
            let User { name, rights, .. } = existing(&asked.name, old)?;
            let user = User { name, rights, ..User::default() };
            Ok((Some(user), format!("removed {}", asked.name)))
        })
        .inspect(|_| delete_libraries(&asked.name, context)),
        UserCommand::Reset(asked) => {
            let name = &asked.user.name;
            if !asked.yes {
                confirm(&format!(
                    "{name} will be as each host's files define it, even if they have a password that was revoked"
                ))?;
            }
            apply(context, name, None, &|_| {
                Ok((
                    None,
                    format!(
                        "{name} is now as each host's files define it, and does not exist where they do not"
                    ),
                ))
            })
        }
        UserCommand::Save(asked) => save_users(&asked.dir, context),
        UserCommand::List => {
            let (mut editor, view) = Editor::open_with_view(context)?;
            list(&editor.read()?, &Logins::gather(editor.connection(), &view), context)
        }
    }
}

/// The user's new entry in the shared configuration and a description of the change, or why there is none.
type Edited = Result<(Option<User>, String), String>;

#[derive(Serialize, JsonSchema)]
pub(super) struct UserChangeJson<'a> {
    /// The name of the user.
    name: &'a str,
    /// The new token, if the command made one.
    token: Option<String>,
}

/// Replaces the user that is in effect, and prints its new `token`.
fn apply(
    context: &Context,
    name: &str,
    token: Option<String>,
    edit: &dyn Fn(Option<&User>) -> Edited,
) -> Result<Exit, Failure> {
    let (mut editor, view) = Editor::open_with_view(context)?;
    let reading = editor.read()?;
    if let Some(old) = in_effect(&reading, name)
        && let Ok((new, _)) = edit(Some(old))
    {
        let new = new.as_ref().or_else(|| local_users(&reading).iter().find(|user| user.name == name));
        let revoked =
            Vec::from_iter(old.hashes.iter().filter(|hash| new.is_none_or(|it| !it.hashes.contains(hash))));
        if !revoked.is_empty()
            && let Some(connections) = Logins::gather(editor.connection(), &view).describe(old, &revoked)
        {
            say(&connections);
        }
    }
    let mut description = String::new();
    let mut has_logins = true;
    let mut grants = (None, None);
    let changed = editor.change_latest(|reading| {
        has_logins = reading.local.users.is_some();
        let (user, done) = edit(in_effect(reading, name)).map_err(|problem| refused(&problem))?;
        if user.is_none() && reading.shared.entry(name).is_none() {
            return Err(refused(&format!("nothing is set for {name}: see `haystackctl user list`")));
        }
        description = done;
        let present = user.as_ref().filter(|user| !user.hashes.is_empty());
        grants = (in_effect(reading, name).map(User::grant), present.map(User::grant));
        Ok(change_to(user, name, reading))
    });
    if let Err(mut failure) = changed {
        if let Some(token) = token.filter(|_| failure.exit == Exit::Unknown) {
            failure.message += "\n`haystackctl user list` shows whether it was. If so, the token on standard output is valid";
            context.print(&token, &UserChangeJson { name, token: Some(token.clone()) })?;
        }
        return Err(failure);
    }
    editor.confirm(CATCHES_UP);
    say(&description);
    if !has_logins {
        say(
            "warning: this daemon has no Redis port that asks for a password. Passwords apply only where `resp_users` or a \
             password is set",
        );
    }
    if context.json {
        output::json(&UserChangeJson { name, token })?;
    } else if let Some(token) = token {
        if io::stdout().is_terminal() {
            say("this token is its password, and is shown only once:");
        } else if !is_output_saved() {
            say("its password is the token on standard output. Keep it, since it cannot be shown again");
        }
        output::line(&token)?;
    }
    // This may wait for an unavailable partition, so the token is printed first.
    if let (old, Some(new)) = &grants {
        leftovers::warn(name, old.as_ref(), new, &caches::rules(&view), context);
    }
    Ok(Exit::Done)
}

/// Whether standard output is a regular file.
fn is_output_saved() -> bool {
    fstat(io::stdout()).is_ok_and(|it| FileType::from_raw_mode(it.st_mode) == FileType::RegularFile)
}

fn with_password(mut user: User, hash: &str, revokes_old: bool) -> Edited {
    let name = user.name.clone();
    let done = if revokes_old {
        user.hashes.clear();
        format!("{name} has a new password, and the earlier ones are revoked")
    } else if user.hashes.len() > 1 {
        return Err(format!(
            "{name} has two passwords already, and both still work. If the newer one is lost, as when a redirection has just \
             emptied its file, run `haystackctl user revoke --new {name}`. If all applications use the newer one, run \
             `haystackctl user revoke {name}`. Then repeat this command"
        ));
    } else {
        format!(
            "{name} has a new password, and the old one still works. Once the applications have the new one, run \
             `haystackctl user revoke {name}`"
        )
    };
    user.hashes.push(hash.to_owned());
    Ok((Some(user), done))
}

fn without_password(mut user: User, is_newer: bool) -> Edited {
    let name = user.name.clone();
    if user.hashes.len() < 2 {
        let key = if user.key.is_some() { "Add --key to revoke its key. " } else { "" };
        return Err(format!(
            "{name} has only one password. {key}`haystackctl user passwd {name}` adds a new one, and `haystackctl user remove \
             {name}` removes the user"
        ));
    }
    user.hashes.remove(is_newer.into());
    Ok((Some(user), format!("the {} password of {name} is revoked", if is_newer { "new" } else { "old" })))
}

fn prefixes(texts: &[String]) -> Vec<Bytes> {
    texts.iter().cloned().map(Bytes::from).collect()
}

fn keys_of(user: &User) -> String {
    let quoted: Vec<String> = user.prefixes.iter().map(|prefix| output::quoted(prefix)).collect();
    let names = if quoted.is_empty() { "all keys".to_owned() } else { quoted.join(" ") };
    if user.databases == Databases::ALL { names } else { format!("{names} in db {}", user.databases) }
}

fn grants(user: &User) -> String {
    format!("{} on {}", user.rights.to_words(), keys_of(user))
}

#[derive(Serialize, JsonSchema)]
struct UserJson {
    /// The name of the user.
    name: String,
    /// Any of `read`, `write` and `admin`, with commas.
    rights: String,
    /// The prefixes of the keys that it may use; empty for all keys.
    prefixes: Vec<String>,
    /// The numbers of the databases that it may use.
    databases: Vec<u8>,
    /// Whether it has a key for native clients.
    has_key: bool,
    /// Whether it is suspended.
    suspended: bool,
    /// The number of its passwords; 0 for a removed user.
    passwords: usize,
    /// Where it is defined: `cluster` or `file`.
    source: &'static str,
    /// Whether the host's file has an edit of this user that has no effect.
    ignores_file: bool,
    /// The number of connections for each password, or null unless every node has answered.
    connections: Option<Vec<u64>>,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct UsersJson {
    /// The users.
    users: Vec<UserJson>,
}

fn list(reading: &Reading, logins: &Logins, context: &Context) -> Result<Exit, Failure> {
    let shared = &reading.shared;
    let local = local_users(reading);
    let removed = shared.users.iter().map(|entry| &entry.user).filter(|user| user.hashes.is_empty());
    let users: Vec<&User> = shared.users_over(local).into_iter().chain(removed).collect();
    let source = |user: &User| if shared.entry(&user.name).is_some() { "cluster" } else { "file" };
    let is_ignored = |user: &User| local.iter().any(|own| own.name == user.name && shared.ignores_user(own));
    let connections = |user: &User| Vec::from_iter(user.hashes.iter().map(|hash| logins.of(user, hash)));
    if context.json {
        let shape = |user: &&User| UserJson {
            name: user.name.clone(),
            rights: user.rights.to_words(),
            prefixes: user.prefixes.iter().map(|prefix| String::from_utf8_lossy(prefix).into()).collect(),
            databases: user.databases.iter().map(Database::number).collect(),
            has_key: user.key.is_some(),
            suspended: user.is_suspended,
            passwords: user.hashes.len(),
            source: source(user),
            ignores_file: is_ignored(user),
            connections: logins.is_complete().then(|| connections(user)),
        };
        return output::json(&UsersJson { users: users.iter().map(shape).collect() }).map(|()| Exit::Done);
    }
    let row = |user: &&User| {
        let note = if is_ignored(user) { "; the edit of this host's file is ignored" } else { "" };
        vec![
            user.name.clone(),
            format!("{}{}", user.rights.to_words(), if user.is_suspended { " (suspended)" } else { "" }),
            keys_of(user),
            format!("{}{}", user.hashes.len(), if user.key.is_some() { " and a key" } else { "" }),
            match connections(user)[..] {
                [old, new] => format!("{old} old, {new} new"),
                ref counts => counts.iter().sum::<u64>().to_string(),
            },
            format!("{}{note}", source(user)),
        ]
    };
    let columns = ["NAME", "RIGHTS", "KEYS", "PASSWORDS", "CONNECTIONS", "SOURCE"].map(Column::left);
    if !logins.is_complete() {
        say(&format!("warning: these are the connections{}", logins.caveat()));
    }
    let (removed, present): (Vec<&User>, Vec<&User>) =
        users.into_iter().partition(|user| user.hashes.is_empty());
    if !removed.is_empty() {
        let names = Vec::from_iter(removed.iter().map(|user| user.name.as_str())).join(", ");
        say(&format!("removed, whatever the hosts' files say, until `haystackctl user reset`: {names}"));
    }
    output::line(&output::table(&columns, present.iter().map(row))).map(|()| Exit::Done)
}
