//! `key add`, `key use` and `key remove`: the steps of a key rotation in a daemon's key file. Each is idempotent.

use std::path::Path;

use haystack_wire::keys::{KeyId, KeyRing};

use super::file::replace;
use crate::cli::KeyChange;
use crate::context::{Context, read_key_file, say};
use crate::failure::{Exit, Failure};

/// A step of a key rotation.
#[derive(Clone, Copy)]
pub(super) enum Step {
    Add,
    Use,
    Remove,
}

/// Applies a rotation step, and prints the resulting state of the key file.
///
/// # Errors
/// If a file is unusable, or the step is out of order.
pub(super) fn change(step: Step, asked: &KeyChange, context: &Context) -> Result<Exit, Failure> {
    let about = |file: &Path, exit, problem: &str| {
        Failure::new(exit, format!("key file {}: {problem}", file.display()))
    };
    let (_, given) = read_key_file(&asked.key)?;
    let (_, text) = read_key_file(&asked.ring)?;
    let given: Vec<&str> = given.lines().collect();
    let [(line, key)] = keys(&given)[..] else {
        return Err(about(
            &asked.key,
            Exit::Usage,
            "expected exactly one cluster key, as created by `key new`",
        ));
    };
    let mut lines: Vec<&str> = text.lines().collect();
    let before = keys(&lines);
    let refused = |problem| Err(about(&asked.ring, Exit::Refused, problem));
    match (step, before.iter().position(|(_, id)| *id == key)) {
        _ if before.is_empty() => {
            return Err(about(
                &asked.ring,
                Exit::Usage,
                "contains a client key: set --ring to the daemon's `key_file`",
            ));
        }
        (Step::Remove, None) if before.len() > 1 => {
            return refused("neither of its two keys matches: pass the file with the key to remove");
        }
        (Step::Add, Some(_)) | (Step::Use, Some(0)) | (Step::Remove, None) => {}
        (Step::Add, None) if before.len() > 1 => {
            return refused("already contains two keys: finish that rotation with `key remove` first");
        }
        (Step::Add, None) => lines.push(given[line]),
        (Step::Use, None) => return refused("does not contain this key: run `key add` on all hosts first"),
        (Step::Use, Some(at)) => lines.swap(before[0].0, before[at].0),
        (Step::Remove, Some(0)) => {
            return refused(
                "cannot remove the primary key: run `key use` with another key on all hosts first",
            );
        }
        (Step::Remove, Some(at)) => _ = lines.remove(before[at].0),
    }
    let after = keys(&lines);
    let changed = after != before;
    if changed {
        let written = replace(&asked.ring, &(lines.join("\n") + "\n"));
        written
            .map_err(|error| about(&asked.ring, Exit::Usage, &format!("cannot rewrite the file: {error}")))?;
    }
    super::print_keys(after.iter().map(|(_, id)| *id), changed, context)?;
    if !context.json {
        say(match step {
            Step::Add | Step::Use => "every daemon must be reloaded with this change before the next step",
            Step::Remove => "the old key works until every daemon is reloaded with this change",
        });
    }
    Ok(Exit::Done)
}

/// The line index and ID of each cluster key.
fn keys(lines: &[&str]) -> Vec<(usize, KeyId)> {
    let id = |line| KeyRing::from_file_text(line).ok()?.cluster_keys().next();
    lines.iter().enumerate().filter_map(|(at, line)| Some((at, id(line)?))).collect()
}
