//! `key rotate`: takes a running cluster through the three steps of a key rotation. The cluster records the progress, and
//! its coordinator checks every node before each step, so the command can be interrupted and repeated on any host.

use std::path::Path;

use haystack_wire::keys::{KeyId, KeyRing};
use haystack_wire::message::shared::{Change, Reading, Rotation};

use super::file::replace;
use crate::cli::KeyRotate;
use crate::commands::ask::refused;
use crate::commands::shared::Editor;
use crate::context::{Context, confirm, read_key_file, say};
use crate::failure::{Exit, Failure};
use crate::output;

/// Rotates the cluster key, or completes an unfinished rotation. `seed` must be random.
///
/// # Errors
/// If the key file is unsuitable, a step is refused, or its outcome is unknown.
pub(super) fn rotate(asked: &KeyRotate, seed: [u8; 32], context: &Context) -> Result<Exit, Failure> {
    let file = context.key_file().ok_or_else(|| {
        Failure::usage("pass the cluster key as --key-file. A cluster without a key has none to rotate")
    })?;
    let (mut keys, text) = read_key_file(file)?;
    if !keys.is_cluster() {
        return Err(Failure::usage(format!(
            "{} has a client key: pass the cluster key as --key-file",
            file.display()
        )));
    }
    // Find out now whether the file can be written, since it will be the operator's way into the cluster.
    write(file, &text)?;
    if !asked.yes && !asked.keep_old {
        confirm(
            "the keys of all native clients will stop working, since they derive from the cluster key. Redis clients are \
             not affected. To replace the clients' keys first, use --keep-old",
        )?;
    }
    let mut new_key = None;
    loop {
        let mut editor = Editor::open(&context.with_keys(keys.clone()))?;
        let reading = editor.read()?;
        let rotation = rotation_of(&reading);
        let current = keys_in_effect(&keys, &reading)?;
        if current.cluster_keys().ne(keys.cluster_keys()) {
            // Connect again, so that removing the old key does not close the connection.
            write(file, &current.cluster_lines().collect::<String>())?;
            keys = current;
            continue;
        }
        let step = match rotation {
            None if new_key == reading.keys.first().copied() => return report(&reading.keys, file, context),
            None => "every node accepts the new key",
            Some(Rotation { is_promoted: false, .. }) => "every node uses the new key",
            Some(_) if asked.keep_old => return report(&reading.keys, file, context),
            Some(_) => "no node accepts the old key",
        };
        new_key = rotation.map(|it| reading.keys[usize::from(!it.is_promoted)]).or(new_key);
        let change = Change::Rotate { expected: reading.keys.clone(), seed, skips_absent: asked.skip_absent };
        let is_taken = editor.change(|newer| Ok((newer.keys == reading.keys).then(|| change.clone())));
        if is_taken.map_err(|failure| unfinished(failure, rotation.is_some()))? {
            editor.confirm("Before such a node returns, copy the new key file to it");
            say(&format!("step {} of 3: {step}", rotation.map_or(1, |it| 2 + u8::from(it.is_promoted))));
        }
    }
}

fn rotation_of(reading: &Reading) -> Option<Rotation> {
    reading.shared.ring.as_ref()?.rotation.filter(|_| reading.keys.len() == 2)
}

/// The daemon's keys, from those that are `known` and the seed of the rotation.
fn keys_in_effect(known: &KeyRing, reading: &Reading) -> Result<KeyRing, Failure> {
    let parse = |text: &str| KeyRing::from_file_text(text).ok();
    let mut lines: Vec<String> = known.cluster_lines().collect();
    if let Some(Rotation { seed, .. }) = rotation_of(reading) {
        lines.extend(known.cluster_lines().filter_map(|line| parse(&line)?.next_cluster_key(&seed)));
    }
    let line_of = |id: &KeyId| {
        lines.iter().find(|line| parse(line).is_some_and(|it| it.cluster_keys().eq([*id]))).cloned()
    };
    reading.keys.iter().map(line_of).collect::<Option<String>>().and_then(|text| parse(&text)).ok_or_else(|| {
        refused("the daemon accepts a key that the key file lacks: use the `key_file` of the daemon as --key-file")
    })
}

fn write(file: &Path, text: &str) -> Result<(), Failure> {
    replace(file, text).map_err(|error| {
        Failure::usage(format!(
            "cannot rewrite {}: {error}. Run this as root. If the key is in a mounted secret, rotate it there with \
             `key add`, `key use` and `key remove`",
            file.display()
        ))
    })
}

fn unfinished(mut failure: Failure, has_begun: bool) -> Failure {
    if has_begun || failure.exit == Exit::Unknown {
        failure.message +=
            "\nThe rotation is unfinished, which harms no node. Repeat this command to complete it";
    }
    failure
}

fn report(keys: &[KeyId], file: &Path, context: &Context) -> Result<Exit, Failure> {
    let issue = format!(
        "`haystackctl key client --from {} --rights RIGHTS` (or `--user NAME`)",
        output::shell_word(&file.to_string_lossy())
    );
    say(&if keys.len() > 1 {
        format!(
            "the old key still works. Give native clients new keys from {issue}, and then run `haystackctl key rotate`"
        )
    } else {
        format!(
            "earlier client keys and copies of the bundle no longer work. Native clients need a key from {issue}"
        )
    });
    say(
        "on hosts without the package's service, run `haystackctl refresh` to update their key files and bundle",
    );
    super::print_keys(keys.iter().copied(), true, context)
}
