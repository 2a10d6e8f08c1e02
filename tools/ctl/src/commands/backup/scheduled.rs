//! `backup --scheduled`: takes the cluster's backup for the current period, unless another host does.
//!
//! Every host runs this every few minutes. The shared configuration holds a lease and a ledger of the backups,
//! so one host takes each backup, and any other makes up for a run that fails or dies.

mod isolation;
mod lease;
mod reports;
mod retention;
mod room;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use haystack_client::ClusterId;
use haystack_copy::backup::{self, Signals, Source, Summary, describe, take};
use haystack_status::{Omission, awaits_restore, caches};
use haystack_wire::message::caches::CacheRules;
use haystack_wire::message::ledger::{Ledger, Period};
use haystack_wire::message::shared::{Backups, Change, SharedConfig};
use schemars::JsonSchema;
use serde::Serialize;

use super::verify::verify_folder;
use crate::backup_folder::{self, DATA};
use crate::backup_settings::Settings;
use crate::cli::Backup;
use crate::clock::unix_ms;
use crate::commands::config;
use crate::commands::shared::Editor;
use crate::commands::status::{self, View};
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::output;
use lease::Lease;
use reports::Host;
use room::Room;

/// How often a running backup looks at the free space.
const ROOM_INTERVAL: Duration = Duration::from_millis(20);

/// Takes a backup if one is due, or with `--force` in any case.
///
/// # Errors
/// If a backup was due, and is not complete, verified, copied and recorded.
pub(super) fn run(asked: &Backup, context: &Context) -> Result<Exit, Failure> {
    let settings = Settings::read(&asked.file);
    let (mut editor, view) = Editor::open_with_view(context)
        .map_err(|failure| settings.as_ref().err().cloned().unwrap_or(failure))?;
    if awaits_restore(&view.base) {
        return report(context, "no backup is due while the cluster awaits its restore", None);
    }
    let host = Host::with_config(asked.config_dir(), &view);
    let reported = report_host(&mut editor, &host, settings.as_ref(), &view);
    // Without a deadline, `status` would stay silent about a cluster whose feature level is too low for the report.
    if settings.as_ref().map_or(true, |settings| reported.is_err() && settings.schedule.is_some()) {
        drop(update(&mut editor, |shared| Some(lease::failed_to_start(&shared.backups, unix_ms()))));
    }
    let mut settings = settings?;
    let shared = reported.map_err(|failure| failure.prefixed("no backup was taken"))?;
    let Some(schedule) = shared.backup_schedule() else {
        update(&mut editor, |shared| Some(Backups { overdue_ms: 0, ..shared.backups.clone() }))?;
        return report(context, "scheduled backups are off", None);
    };
    if settings.schedule.is_none() {
        return report(context, "scheduled backups are off on this host, but not on all", None);
    }
    let lacks_copy = settings.copy.is_empty();
    if let Some(cluster) = view.base.cluster {
        isolation::apply(&mut settings, &shared, cluster, &mut editor)?;
    }
    let now = unix_ms();
    let period = schedule.period(now);
    let has_copy = !settings.copy.is_empty();
    let live = Vec::from_iter(
        view.nodes.iter().filter(|row| row.up).filter_map(|row| Some((row.node?, &*row.name))),
    );
    // A host that copies makes up for one that does not. One that does not takes a backup only if there is none at all.
    let current = |shared: &SharedConfig| {
        let awaits_copy = |good_ms| has_copy && host.has_uncopied(&shared.extension.ledger, good_ms, now);
        shared.good_backup(has_copy, &live).filter(|(began_ms, _)| {
            !asked.force && !lease::is_due(*began_ms, period, now) && !awaits_copy(*began_ms)
        })
    };
    let mut lease = Lease::starting(now);
    let state =
        update(&mut editor, |shared| lease.acquire(&shared.backups, period, now, current(shared).is_none()))?;
    if !lease.is_held(&state.backups) {
        let busy = "another host is taking a backup. If that has died, its lease ends within 2 min";
        return match current(&state) {
            Some((_, place)) => report(context, &format!("no backup is due; the last one is {place}"), None),
            None if asked.force => Err(Failure::new(Exit::Refused, busy)),
            None => report(context, busy, None),
        };
    }
    let omitted = if settings.includes_caches { CacheRules::default() } else { state.caches() };
    let run = Run { asked, settings: &settings, omitted: &omitted, period, context };
    let (taken, finished) = with_lease(&mut editor, &mut lease, || run.take_and_copy());
    let is_copied = has_copy && finished.is_ok();
    let counts = finished.is_ok() && (is_copied || !state.requires_copy());
    let record =
        taken.as_ref().map(|(path, summary)| host.record(summary.header.created_ms, path, is_copied));
    let failure = finished.as_ref().err().map(|failure| host.failed(failure, unix_ms()));
    let listed =
        update_ledger(&mut editor, |ledger| reports::end(ledger, record.as_ref(), failure.as_ref(), counts));
    let good =
        taken.as_ref().filter(|_| counts).map(|(path, summary)| (summary.header.created_ms, place(path)));
    let released =
        update(&mut editor, |shared| Some(lease.release(&shared.backups, good.clone(), period, unix_ms())));
    finished?;
    let (path, summary) = taken.expect("a run without a failure has a backup");
    listed
        .and(released)
        .map_err(|failure| failure.prefixed(&format!("{} is good, but not recorded", path.display())))?;
    if !counts && lacks_copy {
        say(&format!(
            "warning: this backup does not count, since the cluster requires a copy and {} has no `copy`",
            asked.file.display()
        ));
    }
    let mut text = format!("backed up {} to {}", describe(summary.totals), path.display());
    if summary.header.created_ms < now {
        text.insert_str(0, "an earlier run had ");
    }
    if let Some(omission) = Omission::from_path(&path).describe() {
        text += &format!("\nthe backup {omission} in {}", asked.file.display());
    }
    if is_copied {
        text += "\nthe `copy` command succeeded";
    }
    report(context, &text, Some(&path))
}

/// Tells the cluster about this host, and returns a configuration that includes the report.
fn report_host(
    editor: &mut Editor,
    host: &Host,
    settings: Result<&Settings, &Failure>,
    view: &View,
) -> Result<SharedConfig, Failure> {
    let members = Vec::from_iter(view.members().map(|row| row.name.as_str()));
    let now = unix_ms();
    let report = |ledger: &Ledger| host.begin(ledger, settings, &members, now);
    // The daemon may learn of the change a moment after the coordinator. A repetition is refused until it has.
    update_ledger(editor, report).and_then(|_| update_ledger(editor, report))
}

/// Replaces the ledger, and returns the resulting configuration.
fn update_ledger(editor: &mut Editor, next: impl Fn(&Ledger) -> Ledger) -> Result<SharedConfig, Failure> {
    let mut shared = SharedConfig::default();
    editor.change(|reading| {
        shared = reading.shared.clone();
        let new = next(&shared.extension.ledger);
        let expected = std::mem::replace(&mut shared.extension.ledger, new.clone());
        Ok((new != expected).then_some(Change::Ledger { expected, new }))
    })?;
    Ok(shared)
}

/// Replaces the state of the backups unless `next` returns `None`, and returns the resulting configuration.
fn update(
    editor: &mut Editor,
    next: impl Fn(&SharedConfig) -> Option<Backups>,
) -> Result<SharedConfig, Failure> {
    let mut shared = SharedConfig::default();
    editor.change(|reading| {
        shared = reading.shared.clone();
        let new = next(&shared).unwrap_or_else(|| shared.backups.clone());
        let expected = std::mem::replace(&mut shared.backups, new.clone());
        Ok((new != expected).then_some(Change::Backups { expected, new }))
    })?;
    Ok(shared)
}

/// Renews the lease for as long as `work` runs.
fn with_lease<T: Send>(editor: &mut Editor, lease: &mut Lease, work: impl FnOnce() -> T + Send) -> T {
    repeat_during(work, lease::RENEW_INTERVAL, || {
        let renewed = Lease::starting(unix_ms());
        match update(editor, |shared| renewed.replace(*lease, &shared.backups)) {
            Ok(shared) if renewed.is_held(&shared.backups) => *lease = renewed,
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
    omitted: &'a CacheRules,
    period: Period,
    context: &'a Context,
}

impl Run<'_> {
    /// Returns the backup if it is intact, even if a later step has failed.
    fn take_and_copy(&self) -> (Option<(PathBuf, Summary)>, Result<(), Failure>) {
        let (path, summary) = match self.find_or_take() {
            Ok(taken) => taken,
            Err(failure) => return (None, Err(failure)),
        };
        // This does not wait for the copy, or a broken one would let the backups fill the disk.
        let finished = retention::prune(&path, summary.header.cluster, self.settings.keep)
            .map_err(|error| unwritable(&self.settings.dir, &error).prefixed("cannot delete old backups"))
            .and_then(|()| self.copy(&path));
        (Some((path, summary)), finished)
    }

    fn find_or_take(&self) -> Result<(PathBuf, Summary), Failure> {
        let view = status::ask(self.context)?;
        view.founded()?;
        let cluster =
            view.base.cluster.ok_or_else(|| Failure::new(Exit::Unreachable, "there is no cluster yet"))?;
        if let Some(earlier) = self.uncopied(cluster) {
            return Ok(earlier);
        }
        let began = unix_ms();
        let (path, mut summary) = self.take(&view, cluster)?;
        // The file is dated by the cluster's clocks, but the schedule follows this host's.
        summary.header.created_ms = summary.header.created_ms.min(unix_ms()).max(began);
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
        let omitted_bytes = if self.omitted.is_empty() { 0 } else { caches::evictable_bytes(view) };
        self.make_room(&room, room::backup_bytes(view, omitted_bytes), cluster)?;
        let summary = self.fill(&partial, &room).inspect_err(|_| drop(fs::remove_dir_all(&partial)))?;
        let path = dir.join(retention::name(&summary, &Omission::of(self.omitted)));
        fs::rename(&partial, &path).and_then(|()| lock.sync_all()).map_err(failed)?;
        Ok((path, summary))
    }

    /// Old backups are otherwise deleted only after a new one, which a full disk would prevent for good.
    fn make_room(&self, room: &Room<'_>, bytes: u64, cluster: ClusterId) -> Result<(), Failure> {
        let dir = &self.settings.dir;
        // Records in memory share the common parts of their keys, so the previous backup may be the larger estimate.
        let stored = retention::list(dir, cluster).map_err(|error| unwritable(dir, &error))?;
        let shortfall = room.shortfall(bytes.max(stored.first().map_or(0, |newest| newest.bytes)));
        if shortfall > 0 {
            // One that is known to be intact must remain, in case the new one fails.
            let is_intact = |path: &PathBuf| verify_folder(path).is_ok();
            if let Some(good) = stored.into_iter().map(|backup| backup.path).find(is_intact) {
                retention::free(&good, cluster, shortfall).map_err(|error| unwritable(dir, &error))?;
            }
        }
        // That estimate must not refuse the backup of a store that has shrunk. One that outgrows its room is aborted.
        room.check(bytes)
    }

    fn fill(&self, partial: &Path, room: &Room<'_>) -> Result<Summary, Failure> {
        let failed = |error| unwritable(partial, &error);
        let config_dir = self.asked.config_dir();
        let settings = config::read(self.context)?;
        backup_folder::create(partial).map_err(failed)?;
        let data =
            backup::Backup { file: partial.join(DATA), omitted: self.omitted.clone(), ..self.asked.into() };
        let signals = &*Signals::install()?;
        let watch_room = || room.check(0).unwrap_or_else(|failure| signals.abort(failure));
        repeat_during(|| take(&data, signals, self.context), ROOM_INTERVAL, watch_room)?;
        let shared = Editor::open(self.context)?.read()?.shared;
        // The keys of a rule that has changed may have been protected at the backup's instant.
        if !self.omitted.is_empty() && shared.caches() != *self.omitted {
            return Err(Failure::new(
                Exit::Refused,
                "the cache rules have changed during the backup, so it must be taken again",
            ));
        }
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
        // A variable or a whole command line may stand in the program's place.
        let program = program.split(['=', ' ']).next().unwrap_or_default();
        // Only the operator knows what the program does with its destination, so this is no error.
        if !arguments.iter().any(|word| word.contains("{name}")) {
            say(&format!(
                "warning: `copy` in {} has no {{name}}, so each copy may replace the previous one. Add {{name}} to the \
                 destination, unless `{program}` keeps the copies apart by itself",
                self.asked.file.display()
            ));
        }
        let problem = match command.status() {
            Ok(status) if status.success() => return Ok(()),
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        };
        Err(Failure::usage(format!(
            "{} is intact, but `{program}` did not copy it: {problem}. Check `copy` in {}; the next run tries again",
            path.display(),
            self.asked.file.display()
        )))
    }
}

fn place(path: &Path) -> String {
    format!("{}:{}", rustix::system::uname().nodename().to_string_lossy(), path.display())
}

fn unwritable(dir: &Path, error: &io::Error) -> Failure {
    Failure::usage(format!("cannot write in {}: {error}. Check its owner and its free space", dir.display()))
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct ScheduledJson<'a> {
    /// The new backup, or null if this run took none.
    path: Option<String>,
    /// What the run did.
    message: &'a str,
}

fn report(context: &Context, text: &str, path: Option<&Path>) -> Result<Exit, Failure> {
    say(text);
    if context.json {
        output::json(&ScheduledJson { path: path.map(|it| it.display().to_string()), message: text })?;
    }
    Ok(Exit::Done)
}
