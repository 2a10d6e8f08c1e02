//! `haystackd storage`: commands that work on the files of a stopped node.

mod salvage;
mod source;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use haystack_core::storage::{self, Claim, DATA, Disk as _};
use haystack_wire::message::directory::NodeState;
use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

use crate::advice::locate;
use crate::cli::Storage;
use crate::disk::FileDisk;
use crate::error::Failure;
use crate::{identity_file, report};
use source::Source;

pub(crate) fn run(command: Storage) -> Result<(), Failure> {
    match command {
        Storage::Inspect { paths } => inspect(&paths),
        Storage::Salvage { paths } => salvage::salvage(&paths),
        Storage::Discard { accept_data_loss, dir } => discard(&dir, accept_data_loss),
        Storage::Purge { accept_data_loss, dir } => purge(&dir, accept_data_loss),
        Storage::Fork { dirs } => fork(&dirs),
        Storage::Claim { moved, copy, dir } => {
            claim(&dir, if moved && !copy { Claim::Moved } else { Claim::Copy })
        }
    }
}

fn inspect(paths: &[PathBuf]) -> Result<(), Failure> {
    let mut damaged = Vec::new();
    source::read_all(paths, &mut |source: Source| {
        if !source.damage.is_empty() {
            damaged.push(source.path.display().to_string());
        }
        report::try_print(&source).map_err(Failure::system("write to standard output"))
    })?;
    if damaged.is_empty() {
        return Ok(());
    }
    Err(Failure::Damaged(format!(
        "found damage in {}. A node repairs itself from its peers when it starts; if no majority is intact, extract \
         the readable records with `haystackd storage salvage`",
        damaged.join(", ")
    )))
}

/// Locks a durable node's state directory.
fn open_locked(dir: &Path) -> Result<(FileDisk, File), Failure> {
    let mut disk = FileDisk::new(dir);
    if !storage::has_data(&mut disk).map_err(Failure::storage(dir))? {
        return Err(Failure::Usage(format!(
            "{}: not the state directory of a durable node, which holds `life` and `data`",
            dir.display()
        )));
    }
    Ok((disk, lock(dir)?))
}

/// Like [`open_locked`], but also switches to the user who owns the data directory.
fn open_for_writing(dir: &Path) -> Result<(FileDisk, File), Failure> {
    let (disk, lock) = open_locked(dir)?;
    become_owner(&dir.join(DATA)).map_err(Failure::system("switch to the owner of the state directory"))?;
    Ok((disk, lock))
}

fn discard(dir: &Path, accept_data_loss: bool) -> Result<(), Failure> {
    let (mut disk, _lock) = open_for_writing(dir)?;
    let contents = storage::inspect(&mut disk, DATA, &source::config());
    let contents = contents.and_then(|mut contents| contents.damage.take().map_or(Ok(contents), Err));
    let contents = contents.map_err(|error| match error {
        storage::Error::Damaged { .. } => Failure::Damaged(format!(
            "{}. That affects all replicas, so none can be discarded alone; see `haystackd storage salvage`",
            locate(dir, &error)
        )),
        error => Failure::storage(dir)(error),
    })?;
    let lost: Vec<_> = contents.irreplaceable().collect();
    if lost.is_empty() {
        report::print(format_args!(
            "nothing to discard in {}: each replica is intact, or has peers that repair it",
            dir.display()
        ));
        return Ok(());
    }
    for (view, error) in &lost {
        report::print(format_args!("group {}: {}", view.group, locate(dir, error)));
    }
    if !accept_data_loss {
        return Err(Failure::Usage(
            "nothing was changed. Pass --accept-data-loss to discard these replicas".to_owned(),
        ));
    }
    lost.iter()
        .try_for_each(|(view, _)| storage::discard(&mut disk, view.group))
        .map_err(Failure::storage(dir))?;
    report::print(
        "the next start discards these replicas. Then run `haystackctl recover` to recreate their groups",
    );
    Ok(())
}

/// Deletes the quarantine, as `rm` would on a host that has it. A running daemon does not write there, so no lock is needed.
fn purge(dir: &Path, accept_data_loss: bool) -> Result<(), Failure> {
    let mut disk = FileDisk::new(dir);
    // List first: a fork that starts after the check below then loses nothing.
    let mut names = disk.list("").map_err(|source| Failure::StateDir { dir: dir.to_owned(), source })?;
    names.retain(|name| name.starts_with("quarantine-"));
    if storage::pending_fork(&mut disk).map_err(Failure::storage(dir))?.is_some() {
        return Err(Failure::Usage(format!(
            "{}: a fork still needs these files. Try again once `haystackctl status` is ok",
            dir.display()
        )));
    }
    if names.is_empty() {
        report::print(format_args!("nothing is in quarantine in {}", dir.display()));
    } else if !accept_data_loss {
        let names = names.join(", ");
        return Err(Failure::Usage(format!(
            "nothing was changed. Pass --accept-data-loss to delete {names}"
        )));
    }
    for path in names.iter().map(|name| dir.join(name)) {
        let removed = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        removed.map_err(|source| Failure::StateDir { dir: dir.to_owned(), source })?;
        report::print(format_args!("deleted {}", path.display()));
    }
    Ok(())
}

/// Marks copied state directories so that they start as a new, separate cluster. Validates all of them before it marks
/// any.
fn fork(dirs: &[PathBuf]) -> Result<(), Failure> {
    let mut copies = Vec::new();
    let mut nodes = BTreeSet::new();
    for dir in dirs {
        let (mut disk, lock) = open_locked(dir)?;
        let map = match storage::inspect(&mut disk, DATA, &source::config()) {
            Ok(contents) => {
                let damage = contents.damage.iter().chain(contents.lost.iter().map(|(_, error)| error));
                for error in damage {
                    report::print(format_args!(
                        "warning: {}. Other copies may make up for it",
                        locate(dir, error)
                    ));
                }
                contents.metadata.map
            }
            Err(storage::Error::Damaged { .. }) => None,
            Err(error) => return Err(Failure::storage(dir)(error)),
        };
        let records = map.iter().flat_map(|map| &map.nodes).filter(|record| record.state != NodeState::Gone);
        nodes.extend(records.map(|record| record.info.name.escape_debug().to_string()));
        let cluster = identity_file::peek(dir)
            .map_or(map.map(|map| map.cluster), |persisted| persisted.grant.cluster());
        let problem = match (cluster, storage::pending_fork(&mut disk).map_err(Failure::storage(dir))?) {
            (_, Some(origin)) if cluster != Some(origin) => {
                "its fork has already begun. Start the daemon to complete it"
            }
            (None, _) => "it belongs to no cluster, or is too damaged to tell. Leave it out",
            (Some(origin), _) if copies.iter().any(|(_, _, _, other)| *other != origin) => {
                "it is from another cluster than the directories before it"
            }
            (Some(origin), _) => {
                copies.push((dir, disk, lock, origin));
                continue;
            }
        };
        return Err(Failure::Usage(format!("{}: {problem}. Nothing was changed", dir.display())));
    }
    for (dir, mut disk, _lock, origin) in copies {
        storage::fork(&mut disk, origin).map_err(Failure::storage(dir))?;
        report::print(format_args!(
            "{} leaves cluster {} at its next start. Until then, deleting `fork-{origin}` in it undoes this",
            dir.display(),
            origin.short()
        ));
    }
    if nodes.len() > dirs.len() {
        report::print(format_args!("Fork the copies of all nodes: {}", Vec::from_iter(nodes).join(", ")));
    }
    report::print("Start the copies with `founders` that list all of them and nothing else");
    Ok(())
}

fn claim(dir: &Path, claim: Claim) -> Result<(), Failure> {
    let (mut disk, _lock) = open_for_writing(dir)?;
    if claim == Claim::Moved && storage::pending_fork(&mut disk).map_err(Failure::storage(dir))?.is_some() {
        return Err(Failure::Usage(format!(
            "{}: this directory was forked, and needs no claim. To cancel the fork and rejoin the original cluster as \
             an empty node, use --copy",
            dir.display()
        )));
    }
    if claim == Claim::Copy && identity_file::peek(dir).is_some_and(|persisted| persisted.is_alone()) {
        return Err(Failure::Usage(format!(
            "{}: this is the only node of its cluster, so under a new id it would have no data. Use --moved, or `haystackd storage fork`",
            dir.display()
        )));
    }
    let keeps_id = storage::claim(&mut disk, claim).map_err(|error| match error {
        storage::Error::Damaged { .. } => Failure::Damaged(format!(
            "{}. Copy the directory again, or start the daemon to have its peers repair it",
            locate(dir, &error)
        )),
        error => Failure::storage(dir)(error),
    })?;
    let outcome = match claim {
        Claim::Moved if !keeps_id => {
            "had already given up its id: it moves this data into quarantine, and joins under a new one"
        }
        Claim::Moved => "keeps its id and its data. Never start a daemon on the original again",
        Claim::Copy => "moves this data into quarantine at its next start, and joins under a new id",
    };
    report::print(format_args!("the node in {} {outcome}", dir.display()));
    Ok(())
}

/// Locks an existing state directory, so that no daemon can change its files.
fn lock(dir: &Path) -> Result<File, Failure> {
    identity_file::lock(dir).map_err(|failure| match failure {
        Failure::Locked { dir, .. } => Failure::InUse { dir },
        other => other,
    })
}

/// Switches to the owner of `path`, since the daemon could not read files created by root.
fn become_owner(path: &Path) -> io::Result<()> {
    let metadata = path.metadata()?;
    if geteuid().is_root() && metadata.uid() != 0 {
        let user = Uid::from_raw(metadata.uid());
        let group = Gid::from_raw(metadata.gid());
        set_thread_groups(&[])?;
        set_thread_res_gid(group, group, group)?;
        set_thread_res_uid(user, user, user)?;
    }
    Ok(())
}
