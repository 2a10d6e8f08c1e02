//! Logs to standard error, as text or as JSON lines, with a level per component. If standard error is connected to
//! systemd's journal, text logs use the journal's native protocol.
//!
//! A separate thread writes the records, so that a slow terminal or journal never blocks the event loop. If its queue
//! is full, records are dropped and the number of drops is logged.

mod journal;

use std::fmt;
use std::io::{self, Write};
use std::str::FromStr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};

use haystack_input::near::near_match;
use slog::{Drain, Level, Logger, OwnedKVList, Record, o};
use slog_async::{AsyncGuard, AsyncRecord, OverflowStrategy};

use crate::background::{self, FLUSH_TIMEOUT};
use journal::Journal;

/// The capacity of the log thread's queue: one second of records at 1,000 per second.
const QUEUE_RECORDS: usize = 1024;
/// The memory of the record queue, including each slot's sequence number.
pub(crate) const QUEUE_BYTES: usize = QUEUE_RECORDS * (size_of::<AsyncRecord>() + size_of::<usize>());
/// The name of the log writer thread.
const THREAD: &str = "haystackd-log";

/// The parts that log, each with a level of its own.
const COMPONENTS: [&str; 9] =
    ["daemon", "node", "links", "membership", "election", "broadcast", "group", "store", "directory"];

/// The log output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Format {
    /// Human-readable text, with structured fields if it goes to the journal.
    #[default]
    Terminal,
    /// A JSON object per line.
    Json,
}

impl FromStr for Format {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        match &*text.trim().to_ascii_lowercase() {
            "terminal" => Ok(Self::Terminal),
            "json" => Ok(Self::Json),
            _ => Err(format!("invalid log format `{text}`: use `terminal` or `json`")),
        }
    }
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Terminal => "terminal",
            Self::Json => "json",
        })
    }
}

/// A default log level, with overrides for some components.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Levels {
    all: Level,
    components: Vec<(&'static str, Level)>,
}

impl Default for Levels {
    fn default() -> Self {
        Self { all: Level::Info, components: Vec::new() }
    }
}

impl Levels {
    /// The level of a component.
    fn of(&self, component: &str) -> Level {
        let own = self.components.iter().find(|(name, _)| *name == component);
        own.map_or(self.all, |(_, level)| *level)
    }

    /// The most verbose of the levels.
    fn max(&self) -> Level {
        let levels = self.components.iter().map(|(_, level)| *level).chain([self.all]);
        levels.max_by_key(|level| level.as_usize()).unwrap_or(self.all)
    }
}

impl FromStr for Levels {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let mut levels = Self::default();
        for part in text.split(',').map(str::trim) {
            match part.split_once('=') {
                None => levels.all = level(part)?,
                Some((name, wanted)) => {
                    let known = COMPONENTS.into_iter().find(|known| known.eq_ignore_ascii_case(name.trim()));
                    let component = known.ok_or_else(|| unknown_component(name.trim()))?;
                    levels.components.retain(|(name, _)| *name != component);
                    levels.components.push((component, level(wanted.trim())?));
                }
            }
        }
        Ok(levels)
    }
}

impl fmt::Display for Levels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.all.as_str().to_ascii_lowercase())?;
        self.components
            .iter()
            .try_for_each(|(name, level)| write!(f, ",{name}={}", level.as_str().to_ascii_lowercase()))
    }
}

/// Parses a level in any case, by its full name or by the abbreviation that the log prints.
fn level(text: &str) -> Result<Level, String> {
    let found =
        [Level::Error, Level::Warning, Level::Info, Level::Debug, Level::Trace].into_iter().find(|level| {
            [level.as_str(), level.as_short_str()].iter().any(|name| name.eq_ignore_ascii_case(text))
        });
    found.ok_or_else(|| format!("invalid log level `{text}`: use error, warning, info, debug or trace"))
}

fn unknown_component(name: &str) -> String {
    match near_match(name, COMPONENTS) {
        Some(near) => format!("unknown component `{name}`: did you mean `{near}`?"),
        None => format!("unknown component `{name}`. The components are {}", COMPONENTS.join(", ")),
    }
}

/// The component that a record comes from: its tag if it has one, else by the module that wrote it.
fn component<'a>(tag: &'a str, module: &'a str) -> &'a str {
    if !tag.is_empty() {
        return tag;
    }
    let mut path = module.split("::");
    match (path.next(), path.next()) {
        (Some("haystack_wire"), _) => "links",
        (Some("haystack_core"), Some(part)) => part,
        _ => "daemon",
    }
}

/// The active levels as [`Level::as_usize`] values: per component, the default, and the most verbose.
struct Gate {
    components: [AtomicUsize; COMPONENTS.len()],
    others: AtomicUsize,
    max: AtomicUsize,
}

static GATE: Gate = Gate {
    components: [const { AtomicUsize::new(0) }; COMPONENTS.len()],
    others: AtomicUsize::new(0),
    max: AtomicUsize::new(0),
};

impl Gate {
    fn lets_pass(&self, component: &str, level: Level) -> bool {
        let place = COMPONENTS.iter().position(|name| *name == component);
        let gate = place.map_or(&self.others, |place| &self.components[place]);
        level.as_usize() <= gate.load(Ordering::Relaxed)
    }
}

/// Logs at these levels from now on.
pub(crate) fn set_levels(levels: &Levels) {
    for (name, gate) in COMPONENTS.iter().zip(&GATE.components) {
        gate.store(levels.of(name).as_usize(), Ordering::Relaxed);
    }
    GATE.others.store(levels.all.as_usize(), Ordering::Relaxed);
    GATE.max.store(levels.max().as_usize(), Ordering::Relaxed);
}

/// Drops records below their component's level before they are queued.
struct Filter<D>(D);

impl<D: Drain> Drain for Filter<D> {
    type Ok = ();
    type Err = slog::Never;

    fn log(&self, record: &Record<'_>, values: &OwnedKVList) -> Result<(), slog::Never> {
        let component = component(record.tag(), record.module());
        if GATE.lets_pass(component, record.level()) {
            // A logging failure must not stop the daemon.
            let _ = self.0.log(record, values);
        }
        Ok(())
    }

    fn is_enabled(&self, level: Level) -> bool {
        level.as_usize() <= GATE.max.load(Ordering::Relaxed)
    }
}

/// The log thread's guard. Dropping it flushes the queued records.
static GUARD: Mutex<Option<AsyncGuard>> = Mutex::new(None);

/// Opens the log, for a daemon of this name.
pub(crate) fn start(levels: &Levels, format: Format, name: &str) -> Logger {
    let stderr = WholeLines::new(io::stderr());
    let journal = (format == Format::Terminal && journal::takes_stderr()).then(Journal::connect);
    let writer = match (format, journal) {
        // Records that the journal rejects are dropped.
        (_, Some(Ok(journal))) => asynchronous(journal.ignore_res()),
        (Format::Terminal, _) => asynchronous(for_people(stderr)),
        (Format::Json, _) => asynchronous(for_programs(stderr)),
    };
    set_levels(levels);
    let log = Logger::root(Filter(writer), o!("name" => name.to_owned()));
    abort_on_panic(log.clone());
    log
}

fn for_people<W: Write>(to: W) -> impl Drain<Ok = (), Err = slog::Never> + use<W> {
    let format = slog_term::FullFormat::new(slog_term::PlainDecorator::new(to));
    format.use_utc_timestamp().use_original_order().build().ignore_res()
}

fn for_programs<W: Write>(to: W) -> impl Drain<Ok = (), Err = slog::Never> + use<W> {
    slog_json::Json::new(to).add_default_keys().build().ignore_res()
}

/// Writes each line and its newline in one call, so that the processes of `dev` do not interleave on their terminal.
/// `LineWriter` would write a record's trailing newline separately.
struct WholeLines<W> {
    to: W,
    line: Vec<u8>,
}

impl<W> WholeLines<W> {
    const fn new(to: W) -> Self {
        Self { to, line: Vec::new() }
    }
}

impl<W: Write> Write for WholeLines<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.line.extend_from_slice(bytes);
        if self.line.ends_with(b"\n") {
            let line = core::mem::take(&mut self.line);
            self.to.write_all(&line)?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

/// Hands records to the writing thread.
fn asynchronous(drain: impl Drain<Ok = (), Err = slog::Never> + Send + 'static) -> slog_async::Async {
    let builder = slog_async::Async::new(drain)
        .chan_size(QUEUE_RECORDS)
        .overflow_strategy(OverflowStrategy::DropAndReport)
        .thread_name(THREAD.to_owned());
    let (drain, guard) = builder.build_with_guard();
    *GUARD.lock().unwrap_or_else(PoisonError::into_inner) = Some(guard);
    drain
}

/// Writes the queued records, for up to [`FLUSH_TIMEOUT`]. Nothing is logged after this.
pub(crate) fn flush() {
    background::with_timeout(|| {
        let guard = GUARD.lock().unwrap_or_else(PoisonError::into_inner).take();
        drop(guard);
    });
}

/// Makes a panic in any thread abort the process, also in builds that would unwind. Flushes the log first, since the last
/// records explain the panic.
fn abort_on_panic(log: Logger) {
    let default = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        // Skip the flush if the log thread itself panicked, since it would wait for itself.
        if std::thread::current().name() != Some(THREAD) {
            slog::crit!(log, "internal error; please report this bug with the log"; "panic" => %panic);
            flush();
        }
        // The default hook writes to standard error, which may block forever, so abort after a timeout.
        let _ = std::thread::Builder::new().spawn(|| {
            #[expect(clippy::disallowed_methods, reason = "the abort below ends this wait")]
            std::thread::sleep(FLUSH_TIMEOUT);
            std::process::abort();
        });
        default(panic);
        std::process::abort();
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records the bytes of each write call.
    #[derive(Clone, Default)]
    struct Writes(std::sync::Arc<Mutex<Vec<String>>>);

    impl Write for Writes {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().push(String::from_utf8(bytes.to_vec()).unwrap());
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn record_and_newline_are_written_in_one_call() {
        let values: OwnedKVList = o!("name" => "n1").into();
        let say = |drain: &dyn Drain<Ok = (), Err = slog::Never>| {
            for _ in 0..2 {
                drain
                    .log(
                        &slog::record!(
                            Level::Info,
                            "",
                            &format_args!("member of the cluster"),
                            slog::b!("a" => 1)
                        ),
                        &values,
                    )
                    .unwrap();
            }
        };
        for people in [true, false] {
            let writes = Writes::default();
            let to = WholeLines::new(writes.clone());
            if people {
                say(&for_people(to))
            } else {
                say(&for_programs(to))
            }
            let lines = writes.0.lock().unwrap().clone();
            assert_eq!(lines.len(), 2, "{lines:?}");
            let is_whole = |line: &String| line.contains("member") && line.find('\n') == Some(line.len() - 1);
            assert!(lines.iter().all(is_whole), "{lines:?}");
        }
    }

    #[test]
    fn log_levels_round_trip() {
        for text in ["info", "warning,links=debug", "error,links=trace,election=info"] {
            assert_eq!(text.parse::<Levels>().unwrap().to_string(), text);
        }
        let levels: Levels = "warn, links=debug, links=info".parse().unwrap();
        assert_eq!(
            (levels.of("links"), levels.of("store"), levels.max()),
            (Level::Info, Level::Warning, Level::Info)
        );
    }

    #[test]
    fn invalid_log_level_error_lists_valid_levels() {
        assert!("loud".parse::<Levels>().unwrap_err().contains("error, warning"));
        assert!("info,link=debug".parse::<Levels>().unwrap_err().contains("did you mean `links`"));
        assert!("info,kitchen=debug".parse::<Levels>().unwrap_err().contains("directory"));
        assert!("xml".parse::<Format>().unwrap_err().contains("json"));
    }

    #[test]
    fn component_comes_from_the_tag_or_else_the_module() {
        assert_eq!(component("", "haystack_core::election::round"), "election");
        assert_eq!(component("broadcast", "haystack_core::group"), "broadcast");
        assert_eq!(component("", "haystack_wire::link::send"), "links");
        assert_eq!(component("", "haystackd::event_loop"), "daemon");
    }
}
