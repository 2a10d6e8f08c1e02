//! `bug-report`: collects what a bug report needs into one text file.
//!
//! The file is meant for strangers. Each part therefore lists what it may contain, and omits all else, so that a new
//! setting or log field stays private until someone lists it. No part needs another to succeed.

mod cluster;
mod daemon;
mod host;
mod journal;

use std::ffi::OsStr;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::Duration;

use haystack_status::OMITTED;
use haystack_status::events::time;
use schemars::JsonSchema;
use serde::Serialize;

use crate::cli::{BugReport, Options};
use crate::clock::{Limit, wall};
use crate::context::{Context, read_keys, say};
use crate::failure::{Exit, Failure};
use crate::{instances, output};

/// The time that a part gets beyond `--timeout`, so that a request which times out can still give its own reason.
const GRACE: Duration = Duration::from_secs(5);

/// What a part has found, or why it is unavailable. Both go into the report.
type Found<T = String> = Result<T, String>;

/// Work on a thread of its own, since a stalled disk or a name lookup can block it indefinitely.
struct Pending<T> {
    result: Receiver<Found<T>>,
    limit: Limit,
}

impl<T: Send + 'static> Pending<T> {
    fn start(context: &Context, work: impl FnOnce(&Context) -> Found<T> + Send + 'static) -> Self {
        let (sender, result) = channel();
        let limit = Limit::of(context.timeout + GRACE);
        let context = context.clone();
        thread::spawn(move || drop(sender.send(work(&context))));
        Self { result, limit }
    }

    fn finish(self) -> Found<T> {
        self.result
            .recv_timeout(self.limit.left())
            .unwrap_or_else(|_| Err("it did not finish in time".to_owned()))
    }
}

/// The options with which to reach the cluster of the daemons in `dir`. A key file that cannot be read must not prevent
/// the report.
pub(crate) fn options(given: Options, dir: &Path) -> Options {
    let mut options = instances::of_host(given, dir);
    if let Some(Err(failure)) = options.key_file.as_deref().map(read_keys) {
        say(&format!(
            "warning: {}. The daemons will not answer without their key: run this as root, or pass --key-file",
            failure.message
        ));
        options.key_file = None;
    }
    options
}

#[derive(Serialize, JsonSchema)]
pub(super) struct BugReportJson {
    /// The path of the report.
    written: [String; 1],
    /// The titles of the parts that could not be collected.
    unavailable: Vec<String>,
}

/// Writes the report.
///
/// # Errors
/// If the file exists or cannot be written.
pub(crate) fn bug_report(asked: &BugReport, context: &Context) -> Result<Exit, Failure> {
    let now = time(wall(), 0);
    let default = format!("haystack-report-{}.txt", now.replace(':', ""));
    let path = asked.file.as_deref().unwrap_or(Path::new(&default));
    if path == Path::new("-") {
        return output::write(collect(&asked.dir, &now, context).0.as_bytes()).map(|()| Exit::Done);
    }
    let cannot_write = |error| {
        Failure::usage(format!(
            "cannot write {}: {error}. Name a new file, or `-` for standard output",
            path.display()
        ))
    };
    let mut file =
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).map_err(cannot_write)?;
    let (text, unavailable) = collect(&asked.dir, &now, context);
    file.write_all(text.as_bytes()).map_err(cannot_write)?;
    if context.json {
        output::json(&BugReportJson { written: [path.display().to_string()], unavailable })?;
    } else {
        output::line(&format!(
            "wrote {}\nIt has host names, addresses and paths, but no secrets or stored data. Read it before you share it.",
            path.display()
        ))?;
    }
    Ok(Exit::Done)
}

/// The text of the report, and the titles of the parts that it lacks.
fn collect(dir: &Path, now: &str, context: &Context) -> (String, Vec<String>) {
    let mut parts = vec![
        ("Versions".to_owned(), Pending::start(context, |_| Ok(daemon::versions()))),
        ("Host".to_owned(), Pending::start(context, |_| Ok(host::facts()))),
        ("Status".to_owned(), Pending::start(context, cluster::status)),
        ("Cluster settings".to_owned(), Pending::start(context, cluster::settings)),
        ("Events".to_owned(), Pending::start(context, cluster::events)),
        ("Journal of systemd".to_owned(), Pending::start(context, |_| journal::of_systemd())),
        ("Journal of the daemons".to_owned(), Pending::start(context, |_| journal::of_daemons())),
    ];
    let files = |dir: &Path| {
        let dir = dir.to_owned();
        (format!("Files in {}", dir.display()), Pending::start(context, move |_| host::listing(&dir)))
    };
    parts.push(files(dir));
    for source in daemon::sources(dir) {
        let name = source.as_deref().map_or("the environment".to_owned(), |file| file.display().to_string());
        let config = Pending::start(context, move |_| daemon::Config::of(source.as_deref())).finish();
        let shown = config.clone().map(|config| config.text());
        parts.push((format!("Config from {name}"), Pending::start(context, |_| shown)));
        let Ok(config) = config else { continue };
        parts.push(files(&dir.join(config.state_dir())));
        let metrics = Pending::start(context, move |context| config.metrics(context.timeout));
        parts.push((format!("Readiness and metrics of the daemon from {name}"), metrics));
    }
    let mut text = format!("Bug report for stormy-haystack, from `haystackctl bug-report` at {now}\n");
    let mut unavailable = Vec::new();
    for (title, part) in parts {
        let body = part.finish().unwrap_or_else(|reason| {
            say(&format!("warning: the report lacks \"{title}\": {reason}"));
            unavailable.push(title.clone());
            format!("not collected: {reason}")
        });
        text += &format!("\n==== {title} ====\n{}\n", body.trim_end());
    }
    (text, unavailable)
}

/// The standard output of a program. Its standard error is dropped, since it may quote a file.
fn output_of(program: impl AsRef<OsStr>, args: &[impl AsRef<OsStr>]) -> Found {
    let name = program.as_ref().display();
    let output = Command::new(&program).args(args).stdin(Stdio::null()).output();
    let output = output.map_err(|error| format!("cannot run {name}: {error}"))?;
    if !output.status.success() {
        return Err(format!("{name} failed with {}", output.status));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
