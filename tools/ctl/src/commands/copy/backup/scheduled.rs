//! `backup --scheduled`: takes the cluster's backup for the current period, unless another host does.
//!
//! Every host runs this every few minutes. The shared configuration holds a lease and the time of the last good backup,
//! so one host takes each backup, and any other makes up for a run that fails or dies.

mod lease;
mod retention;
mod room;
mod settings;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use haystack_client::ClusterId;
use haystack_wire::message::shared::{Backups, Change};
use serde_json::json;

use super::signals::Signals;
use super::source::Source;
use super::verify::verify_folder;
use super::{describe, take};
use crate::backup_folder::{self, DATA};
use crate::cli::Backup;
use crate::clock::unix_ms;
use crate::commands::config;
use crate::commands::copy::archive::Summary;
use crate::commands::shared::Editor;
use crate::commands::status::{self, View};
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::output;
use lease::Lease;
use room::Room;
use settings::{Period, Settings};

/// How often a running backup looks at the free space.
const ROOM_INTERVAL: Duration = Duration::from_millis(20);

/// Takes a backup if one is due, or with `--force` in any case.
///
/// # Errors
/// If a backup was due, and is not complete, verified, copied and recorded.
pub(super) fn run(asked: &Backup, context: &Context) -> Result<Exit, Failure> {
    let settings = Settings::read(&asked.file);
    let mut editor =
        Editor::open(context).map_err(|failure| settings.as_ref().err().cloned().unwrap_or(failure))?;
    let settings = settings.inspect_err(|_| {
        drop(update(&mut editor, |state| Some(lease::failed_to_start(state, unix_ms()))));
    })?;
    let Some(period) = settings.period(unix_ms()) else {
        update(&mut editor, |state| Some(Backups { overdue_ms: 0, ..state.clone() }))?;
        return report(context, "scheduled backups are off", None);
    };
    let now = unix_ms();
    let mut lease = Lease::starting(now);
    let state = update(&mut editor, |state| lease.acquire(state, period, now, asked.force))?;
    if !lease.is_held(&state) {
        if !asked.force && !lease::is_due(&state, period, now) {
            return report(context, &format!("no backup is due; the last one is {}", state.place), None);
        }
        let busy = "another host is taking a backup. If that has died, its lease ends within 2 min";
        return if asked.force {
            Err(Failure::new(Exit::Refused, busy))
        } else {
            report(context, busy, None)
        };
    }
    let run = Run { asked, settings: &settings, period, context };
    let taken = with_lease(&mut editor, &mut lease, || run.take_and_copy());
    let good = taken.as_ref().ok().map(|(path, summary)| (summary.header.created_ms, place(path)));
    let recorded = update(&mut editor, |state| Some(lease.release(state, good.clone(), period, unix_ms())));
    let (path, summary) = taken?;
    recorded.map_err(|failure| failure.prefixed(&format!("{} is good, but not recorded", path.display())))?;
    report(context, &format!("backed up {} to {}", describe(summary.totals), path.display()), Some(&path))
}

/// Replaces the state of the backups unless `next` returns `None`, and returns the resulting state.
fn update(editor: &mut Editor, next: impl Fn(&Backups) -> Option<Backups>) -> Result<Backups, Failure> {
    let mut state = Backups::default();
    editor.change(|reading| {
        let expected = reading.shared.backups.clone();
        state = next(&expected).unwrap_or_else(|| expected.clone());
        Ok((state != expected).then(|| Change::Backups { expected, new: state.clone() }))
    })?;
    Ok(state)
}

/// Renews the lease for as long as `work` runs.
fn with_lease<T: Send>(editor: &mut Editor, lease: &mut Lease, work: impl FnOnce() -> T + Send) -> T {
    repeat_during(work, lease::RENEW_INTERVAL, || {
        let renewed = Lease::starting(unix_ms());
        match update(editor, |state| renewed.replace(*lease, state)) {
            Ok(state) if renewed.is_held(&state) => *lease = renewed,
            _ => say("warning: cannot renew the lease, so another host may take a backup too"),
        }
    })
}

/// Runs `work` on another thread, and calls `tick` at each `interval` until it is done.
fn repeat_during<T: Send>(work: impl FnOnce() -> T + Send, interval: Duration, mut tick: impl FnMut()) -> T {
    let (sender, receiver) = mpsc::channel();
    thread::scope(|scope| {
        scope.spawn(move || drop(sender.send(work())));
        loop {
            match receiver.recv_timeout(interval) {
                Ok(result) => return result,
                Err(error) => assert_eq!(error, RecvTimeoutError::Timeout, "the backup's thread panicked"),
            }
            tick();
        }
    })
}

/// A run that holds the lease.
struct Run<'a> {
    asked: &'a Backup,
    settings: &'a Settings,
    period: Period,
    context: &'a Context,
}

impl Run<'_> {
    fn take_and_copy(&self) -> Result<(PathBuf, Summary), Failure> {
        let view = status::ask(self.context)?;
        view.founded()?;
        let cluster =
            view.base.cluster.ok_or_else(|| Failure::new(Exit::Unreachable, "there is no cluster yet"))?;
        let (path, summary) = self.uncopied(cluster).map_or_else(|| self.take(&view, cluster), Ok)?;
        // This does not wait for the copy, or a broken one would let the backups fill the disk.
        retention::prune(&path, cluster, self.settings.keep)
            .map_err(|error| unwritable(&self.settings.dir, &error).prefixed("cannot delete old backups"))?;
        self.copy(&path)?;
        Ok((path, summary))
    }

    /// An intact backup of this period, whose run has failed later. Taking another at each attempt would fill the disk.
    fn uncopied(&self, cluster: ClusterId) -> Option<(PathBuf, Summary)> {
        let newest = retention::list(&self.settings.dir, cluster).ok()?.into_iter().next();
        let path = newest.filter(|_| !self.asked.force)?.path;
        let source = Source::open(&path).ok();
        let is_current = |source: &Source| {
            source.header().is_ok_and(|it| (self.period.start_ms..=unix_ms()).contains(&it.created_ms))
        };
        let summary = source.filter(is_current).and_then(|_| verify_folder(&path).ok())?;
        Some((path, summary))
    }

    /// Writes and verifies a backup. It gets its name only then.
    fn take(&self, view: &View, cluster: ClusterId) -> Result<(PathBuf, Summary), Failure> {
        let dir = &self.settings.dir;
        let failed = |error| unwritable(dir, &error);
        backup_folder::create(dir).map_err(failed)?;
        // The lease may be lost, so it does not keep a second run out of this directory.
        let lock = File::open(dir).map_err(failed)?;
        if matches!(lock.try_lock(), Err(fs::TryLockError::WouldBlock)) {
            return Err(Failure::new(
                Exit::Refused,
                format!("another backup is writing to {}", dir.display()),
            ));
        }
        let partial = dir.join(format!(".partial-{}", cluster.short()));
        // A run that was killed has left it.
        drop(fs::remove_dir_all(&partial));
        let room = Room::beside_daemons(dir, self.asked.config_dir(), view);
        self.make_room(&room, room::backup_bytes(view), cluster)?;
        let summary = self.fill(&partial, &room).inspect_err(|_| drop(fs::remove_dir_all(&partial)))?;
        let path = dir.join(retention::name(&summary));
        fs::rename(&partial, &path).and_then(|()| lock.sync_all()).map_err(failed)?;
        Ok((path, summary))
    }

    /// Old backups are otherwise deleted only after a new one, which a full disk would prevent for good.
    fn make_room(&self, room: &Room<'_>, bytes: u64, cluster: ClusterId) -> Result<(), Failure> {
        let dir = &self.settings.dir;
        let shortfall = room.shortfall(bytes);
        if shortfall > 0 {
            // One that is known to be intact must remain, in case the new one fails.
            let is_intact = |path: &PathBuf| verify_folder(path).is_ok();
            let stored = retention::list(dir, cluster).map_err(|error| unwritable(dir, &error))?;
            if let Some(good) = stored.into_iter().map(|backup| backup.path).find(is_intact) {
                retention::free(&good, cluster, shortfall).map_err(|error| unwritable(dir, &error))?;
            }
        }
        room.check(bytes)
    }

    fn fill(&self, partial: &Path, room: &Room<'_>) -> Result<Summary, Failure> {
        let failed = |error| unwritable(partial, &error);
        let config_dir = self.asked.config_dir();
        let settings = config::read(self.context)?;
        backup_folder::create(partial).map_err(failed)?;
        let mut data = self.asked.clone();
        data.file = partial.join(DATA);
        let signals = &*Signals::install()?;
        let watch_room = || room.check(0).unwrap_or_else(|failure| signals.abort(failure));
        repeat_during(|| take(&data, signals, self.context), ROOM_INTERVAL, watch_room)?;
        let shared = Editor::open(self.context)?.read()?.shared;
        backup_folder::add_config(partial, config_dir, &shared, &settings).map_err(|error| {
            Failure::usage(format!("cannot copy {} to {}: {error}", config_dir.display(), partial.display()))
        })?;
        verify_folder(partial)
    }

    /// Runs the operator's command. Messages omit its arguments, which may hold credentials.
    fn copy(&self, path: &Path) -> Result<(), Failure> {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let fill = |word: &String| word.replace("{name}", &name).replace("{path}", &path.to_string_lossy());
        let Some((program, arguments)) = self.settings.copy.split_first() else { return Ok(()) };
        let mut command = Command::new(program);
        command.args(arguments.iter().map(fill)).stdin(Stdio::null()).stdout(io::stderr());
        let problem = match command.status() {
            // The program has still run, since one copy is better than none.
            Ok(status) if status.success() && self.settings.overwrites_copies() => {
                return Err(Failure::usage(format!(
                    "{} is intact, but each copy by `{program}` replaces the previous one. Add {{name}} to the \
                     destination of `copy` in {}",
                    path.display(),
                    self.asked.file.display()
                )));
            }
            Ok(status) if status.success() => return Ok(()),
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        };
        Err(Failure::usage(format!(
            "{} is intact, but `{program}` did not copy it: {problem}. Check `copy` in {}; {}",
            path.display(),
            self.asked.file.display(),
            if self.asked.force { "then repeat this command" } else { "the next run tries again" }
        )))
    }
}

fn place(path: &Path) -> String {
    format!("{}:{}", rustix::system::uname().nodename().to_string_lossy(), path.display())
}

fn unwritable(dir: &Path, error: &io::Error) -> Failure {
    Failure::usage(format!("cannot write in {}: {error}. Check its owner and its free space", dir.display()))
}

fn report(context: &Context, text: &str, path: Option<&Path>) -> Result<Exit, Failure> {
    say(text);
    if context.json {
        output::json(&json!({ "path": path.map(Path::to_string_lossy), "message": text }))?;
    }
    Ok(Exit::Done)
}
