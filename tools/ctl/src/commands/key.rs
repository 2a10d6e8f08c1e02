//! `key`: creates and rotates keys.

mod file;
mod ring;
mod rotate;

use std::io::IsTerminal as _;

use haystack_wire::keys::new_cluster_key;
use serde_json::json;

use crate::cli::{KeyClient, KeyCommand};
use crate::context::{Context, read_keys, say};
use crate::failure::{Exit, Failure};
use crate::output;
use ring::Step;

/// Makes a key, rotates the cluster's, or changes a key file.
///
/// # Errors
/// If the cluster key is invalid, or the system's random source fails.
pub(crate) fn key(command: &KeyCommand, context: &Context) -> Result<Exit, Failure> {
    let text = match command {
        KeyCommand::New(_) => new_cluster_key(random()?),
        KeyCommand::Client(asked) => client_key(asked)?,
        KeyCommand::Rotate(asked) => return rotate::rotate(asked, random()?, context),
        KeyCommand::Add(asked) => return ring::change(Step::Add, asked, context),
        KeyCommand::Use(asked) => return ring::change(Step::Use, asked, context),
        KeyCommand::Remove(asked) => return ring::change(Step::Remove, asked, context),
    };
    if context.json {
        output::json(&json!({
            // JSON of `key new`, `key client`.
            // (string) The key, as a line of a key file.
            "key": text.trim_end(),
        }))?;
    } else {
        output::write(text.as_bytes())?;
    }
    if std::io::stdout().is_terminal() {
        say("this key is a secret: store it in a file that only its owner can read (umask 077)");
    }
    Ok(Exit::Done)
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

fn client_key(asked: &KeyClient) -> Result<String, Failure> {
    let keys = read_keys(&asked.from)?;
    keys.client_key(asked.rights).ok_or_else(|| {
        let file = asked.from.display();
        Failure::usage(format!(
            "key file {file}: contains a client key, but keys can only be derived from the cluster key"
        ))
    })
}
