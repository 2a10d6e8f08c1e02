//! `haystackd user`: edits the users file of the Redis port, and keeps its comments, owner and mode.

use std::fs::{self, File, Permissions};
use std::io::{self, IsTerminal as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::Path;

use haystack_password::Credential;
use haystack_resp::{User, Users};
use haystack_wire::grant::Grant;

use crate::cli;
use crate::config::resp::read_users;
use crate::error::{Failure, Problem, Problems};
use crate::{random, report};

const HEADER: &str = "# Users of the Redis port: NAME HASH RIGHTS [PREFIX...]\n";
const RELOAD: &str = "Copy the file to every host, and reload the daemons (`systemctl reload haystackd`, or SIGHUP). \
    `haystackctl user` changes a running cluster in one step, and takes precedence over the file.";

fn invalid(problem: String) -> Failure {
    Failure::Config(Problems(vec![Problem { place: "--file".to_owned(), text: problem }]))
}

fn print(text: &str) -> Result<(), Failure> {
    report::try_print(text).map_err(Failure::system("write to standard output"))
}

pub(crate) fn run(command: cli::User) -> Result<(), Failure> {
    match command {
        cli::User::Add { name, file, rights, db, prefix, password_file } => {
            if prefix.iter().any(String::is_empty) {
                return Err(Failure::Usage("--prefix is empty: omit it to allow all keys".to_owned()));
            }
            if let Some(pattern) = prefix.iter().find(|prefix| prefix.ends_with('*')) {
                return Err(Failure::Usage(format!(
                    "--prefix {pattern}: a prefix is not a pattern; omit the *"
                )));
            }
            let (credential, token) = new_secret(password_file.as_deref())?;
            let prefixes = prefix.into_iter().map(Into::into).collect();
            let user =
                User::new(&name, credential, Grant::new(rights, db, prefixes)).map_err(Failure::Usage)?;
            edit(&file, true, |lines, users| {
                if find(users, &name, &file).is_ok() {
                    return Err(format!(
                        "user {name} exists already; `haystackd user passwd {name}` replaces its password or token"
                    ));
                }
                lines.push(user.to_string());
                Ok(())
            })?;
            announce(&format!("Added {name} ({}) to", user.grants()), &name, &file, token)
        }
        cli::User::Passwd { name, file, password_file, new_token } => {
            // Report a wrong name before asking for the password.
            find(&read_users(&file).map_err(invalid)?.1, &name, &file).map_err(Failure::Usage)?;
            let source = password_file.as_deref().unwrap_or(Path::new("-"));
            let (credential, token) = new_secret((!new_token).then_some(source))?;
            edit(&file, false, |lines, users| {
                let (line, user) = find(users, &name, &file)?;
                lines[line - 1] = User { credential, ..user.clone() }.to_string();
                Ok(())
            })?;
            announce(&format!("Changed the password of {name} in"), &name, &file, token)
        }
        cli::User::Remove { name, file } => {
            edit(&file, false, |lines, users| {
                let (line, _) = find(users, &name, &file)?;
                lines.remove(line - 1);
                Ok(())
            })?;
            print(&format!("Removed {name}. {RELOAD}"))
        }
        cli::User::List { file } => {
            let (_, users) = read_users(&file).map_err(invalid)?;
            users.iter().try_for_each(|(_, user)| print(&format!("{} {}", user.name, user.grants())))
        }
    }
}

/// A user and its line number.
fn find<'a>(users: &'a Users, name: &str, file: &Path) -> Result<(usize, &'a User), String> {
    users
        .iter()
        .find(|(_, user)| user.name == name)
        .ok_or_else(|| format!("{} has no user {name}", file.display()))
}

/// The hash of the password in this file, or else a new token with its hash.
fn new_secret(password_file: Option<&Path>) -> Result<(Credential, Option<String>), Failure> {
    let Some(path) = password_file else {
        let token = haystack_password::token(random::bytes()?);
        return Ok((Credential::of_token(token.as_bytes()), Some(token)));
    };
    let password = haystack_password::read_file(path)
        .map_err(|problem| Failure::Usage(format!("--password-file: {problem}")))?;
    Ok((Credential::of_password(password.as_bytes(), random::bytes()?), None))
}

/// Reports a user's new secret. Standard output gets only the token.
fn announce(change: &str, name: &str, file: &Path, token: Option<String>) -> Result<(), Failure> {
    let shown = file.display();
    let note = if token.is_some() && !io::stdout().is_terminal() {
        "\nIts password is the token on standard output. Keep it, since it cannot be shown again.".to_owned()
    } else if token.is_some() {
        format!(
            "\nThis token is its password, as in `redis-cli --user {name} --askpass`, and is shown only once:"
        )
    } else if fs::metadata(file).is_ok_and(|it| it.mode() & 0o004 != 0) {
        // Only the operator knows the daemon's group, and a wrong guess would keep the daemon from starting.
        format!(
            "\nAll users of this host can read the file, and try passwords against it. For the service, run \
             `chgrp haystack {shown}` and `chmod 640 {shown}`."
        )
    } else {
        String::new()
    };
    let _ = writeln!(io::stderr(), "{change} {shown}. {RELOAD}{note}");
    token.map_or(Ok(()), |token| print(&token))
}

/// Replaces the file atomically, under a lock on its directory.
fn edit(
    path: &Path,
    creates: bool,
    change: impl FnOnce(&mut Vec<String>, &Users) -> Result<(), String>,
) -> Result<(), Failure> {
    let failed = |error: io::Error| invalid(format!("cannot write {}: {error}", path.display()));
    // Resolve symbolic links, so that the target is replaced and the link is kept.
    let target = path.canonicalize().or_else(|_| std::path::absolute(path)).map_err(failed)?;
    let parent = target.parent().unwrap_or(&target);
    let dir = File::open(parent).and_then(|dir| dir.lock().map(|()| dir)).map_err(failed)?;
    let old = fs::metadata(&target).ok();
    let (text, users) = match old {
        None if creates => (HEADER.to_owned(), Users::default()),
        _ => read_users(path).map_err(invalid)?,
    };
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    change(&mut lines, &users).map_err(Failure::Usage)?;
    let write = || {
        let mut new = tempfile::NamedTempFile::new_in(parent)?;
        lines.iter().try_for_each(|line| writeln!(new, "{line}"))?;
        old.as_ref().map_or(Ok(()), |old| fchown(&new, Some(old.uid()), Some(old.gid())))?;
        new.as_file().set_permissions(old.map_or(Permissions::from_mode(0o644), |old| old.permissions()))?;
        new.as_file().sync_all()?;
        new.persist(&target)?;
        dir.sync_all()
    };
    write().map_err(failed)
}
