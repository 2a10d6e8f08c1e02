//! `key`: creates and rotates keys.

mod file;
mod ring;
mod rotate;

use std::io::IsTerminal as _;
use std::path::Path;

use haystack_wire::keys::{KeyId, UserKey, new_cluster_key};
use haystack_wire::message::shared::User;
use schemars::JsonSchema;
use serde::Serialize;

use super::ask::refused;
use super::shared::users::{change_to, existing, in_effect};
use super::shared::{CATCHES_UP, Editor};
use crate::cli::{KeyClient, KeyCommand};
use crate::context::{Context, read_keys, say};
use crate::failure::{Exit, Failure};
use crate::output;
use ring::Step;

#[derive(Serialize, JsonSchema)]
pub(super) struct NewKeyJson<'a> {
    /// The key, as a line of a key file.
    key: &'a str,
}

/// Makes a key, rotates the cluster's, or changes a key file.
///
/// # Errors
/// If the cluster key is invalid, or the system's random source fails.
pub(crate) fn key(command: &KeyCommand, context: &Context) -> Result<Exit, Failure> {
    let text = match command {
        KeyCommand::New => new_cluster_key(random()?),
        KeyCommand::Client(asked) => client_key(asked, context)?,
        KeyCommand::Rotate(asked) => return rotate::rotate(asked, random()?, context),
        KeyCommand::Add(asked) => return ring::change(Step::Add, asked, context),
        KeyCommand::Use(asked) => return ring::change(Step::Use, asked, context),
        KeyCommand::Remove(asked) => return ring::change(Step::Remove, asked, context),
    };
    if context.json {
        output::json(&NewKeyJson { key: text.trim_end() })?;
    } else {
        output::write(text.as_bytes())?;
    }
    if std::io::stdout().is_terminal() {
        say("this key is a secret: store it in a file that only its owner can read (umask 077)");
    }
    Ok(Exit::Done)
}

/// The cluster keys after a step of a rotation.
#[derive(Serialize, JsonSchema)]
pub(super) struct KeyRingJson<'a> {
    /// Whether the key file changed. Always true for `key rotate`.
    changed: bool,
    /// The ID of the primary key.
    speaks: &'a str,
    /// The IDs of all accepted keys.
    hears: &'a [String],
}

/// Prints the accepted keys, of which the first is the primary one.
fn print_keys(keys: impl Iterator<Item = KeyId>, changed: bool, context: &Context) -> Result<Exit, Failure> {
    let ids = Vec::from_iter(keys.map(|id| id.to_string()));
    let note = if changed { "" } else { " (unchanged)" };
    let text = format!("primary key {}, accepted keys {}{note}", ids[0], ids.join(" "));
    context.print(&text, &KeyRingJson { changed, speaks: &ids[0], hears: &ids }).map(|()| Exit::Done)
}

/// Random bytes for a key.
///
/// # Errors
/// If the system's random source fails.
pub(super) fn random() -> Result<[u8; 32], Failure> {
    let mut random = [0; 32];
    getrandom::fill(&mut random)
        .map_err(|error| Failure::usage(format!("cannot generate random bytes: {error}")))?;
    Ok(random)
}

fn client_key(asked: &KeyClient, context: &Context) -> Result<String, Failure> {
    let from = asked.from.as_deref().unwrap_or(Path::new("/etc/haystack/cluster.key"));
    let keys = read_keys(from).map_err(|failure| match asked.from {
        Some(_) => failure,
        None => Failure::usage(format!("{}. Name the cluster key's file with --from", failure.message)),
    })?;
    let file = from.display();
    let text = match &asked.user {
        Some(name) if let Some(primary) = keys.cluster_keys().next() => {
            let unused = UserKey::new(*random()?.first_chunk().expect("a key is longer"));
            keys.user_key(give_key(name, unused, (from, primary), context)?)
        }
        _ => asked.rights.and_then(|rights| keys.client_key(rights)),
    };
    text.ok_or_else(|| {
        Failure::usage(format!(
            "key file {file}: contains a client key, but keys can only be derived from the cluster key"
        ))
    })
}

/// Returns a user's key, after giving it the `unused` one if it has none. The caller derives the secret from the `primary` key
/// of a `file`.
///
/// # Errors
/// If the user does not exist, the cluster does not accept the file's key, or the change fails.
fn give_key(
    name: &str,
    unused: UserKey,
    (file, primary): (&Path, KeyId),
    context: &Context,
) -> Result<UserKey, Failure> {
    let mut editor = Editor::open(context)?;
    let mut key = unused;
    let mut is_from_file = false;
    editor.change(|reading| {
        if !reading.keys.contains(&primary) {
            return Err(Failure::usage(format!(
                "{} lacks the key of the cluster that answers: check --from and --connect, or run `haystackctl refresh`",
                file.display()
            )));
        }
        let user = existing(name, in_effect(reading, name)).map_err(|problem| refused(&problem))?;
        key = user.key.unwrap_or(unused);
        is_from_file = reading.shared.entry(name).is_none();
        Ok(user.key.is_none().then(|| change_to(Some(User { key: Some(key), ..user }), name, reading)))
    })?;
    editor.confirm(CATCHES_UP);
    if is_from_file {
        say(&format!(
            "{name} was defined in the hosts' files, and is now a user of the cluster. Editing those files no longer changes or \
             revokes it: use `haystackctl user`, as in `haystackctl user remove {name}`"
        ));
    }
    Ok(key)
}
