//! A connection's session state: its user, protocol version, database and open transaction.

mod audit;
mod parsing;
mod stepwise;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use haystack_commands::limits::{KEYS_MAX, NAME_BYTES_MAX, REQUEST_BYTES_MAX, RequestLimits};
use haystack_commands::locked::Locked;
use haystack_commands::protocol::{Limit, OK, Protocol, Reply, SYNTAX, lowercase, size_of_words};
use haystack_commands::table::{Command, Kind, Local};
use haystack_wire::Instant;
use haystack_wire::database::Database;
use haystack_wire::grant::Databases;
use haystack_wire::level::Level;
use haystack_wire::message::actions::Action;

pub(super) use self::parsing::{check_op, defer, deferrable, parse_step};
use super::clients::{Client, Effects, Library, User};
use super::config::Port;
use super::functions::{Layers, View};
use super::monitor::Monitor;
use crate::execution::backend::Failure;
use crate::execution::unit::Watch;

/// The memory of a queued command, in addition to that of its words.
const COMMAND_BYTES: usize = 128;

#[derive(Debug)]
pub(super) struct Session {
    pub(super) port: Port,
    pub(super) client: Arc<Client>,
    pub(super) user: Option<Arc<User>>,
    pub(super) protocol: Protocol,
    pub(super) database: Database,
    /// Set by `CLIENT NO-TOUCH`.
    pub(super) is_no_touch: bool,
    /// Set by `MONITOR`.
    pub(super) monitor: Option<Monitor>,
    pub(super) name: String,
    /// The name and version of the client's library.
    pub(super) library_info: [String; 2],
    pub(super) library: &'static Library,
    /// Set while the current command is an `EXEC`.
    pub(super) exec: Option<Exec>,
    pub(super) failed_exec: Option<FailedExec>,
    /// How many of the next replies `CLIENT REPLY` has silenced.
    pub(super) muted_replies: u64,
    /// What the current command has asked of other connections.
    pub(super) effects: Effects,
    /// Whether the current command has killed its own connection.
    pub(super) is_killed: bool,
    /// The libraries that the current command lists or counts.
    pub(super) functions: Option<View>,
    multi: Option<Multi>,
    watches: Watches,
    /// The audit trail of the daemon.
    actions: Locked<Vec<Action>>,
}

/// The commands queued since `MULTI`.
#[derive(Debug, Default)]
pub(super) struct Multi {
    pub(super) queued: Vec<(&'static Command, Vec<Bytes>)>,
    pub(super) bytes: usize,
    words: usize,
    /// Whether a command was refused while queuing, which makes `EXEC` fail.
    pub(super) is_aborted: bool,
    /// The error for `EXEC`, if the transaction was dropped between two commands.
    pub(super) failure: Option<Failure>,
    /// Whether any of its requests has arrived together with another.
    is_pipelined: bool,
    /// The database of its latest valid `SELECT`, in which the next queued command will run.
    database: Option<Database>,
}

#[derive(Debug, Default)]
pub(super) struct Watches {
    pub(super) keys: BTreeMap<Bytes, Watch>,
    pub(super) bytes: usize,
    /// Whether a `WATCH` has failed. A pipelined `EXEC` must then not run without that check.
    pub(super) is_broken: bool,
}

/// The properties of a transaction that matter when it is answered.
#[derive(Clone, Copy, Debug)]
pub(super) struct Exec {
    /// Whether the client has waited for each reply, from `MULTI` on.
    pub(super) is_stepwise: bool,
    pub(super) is_watched: bool,
    /// The database that is selected if the transaction succeeds.
    pub(super) database: Database,
}

/// The latest error of an `EXEC` that the client may have misread.
#[derive(Clone, Copy, Debug)]
pub(super) struct FailedExec {
    /// The end of the time for which its reaction is watched.
    pub(super) until: Instant,
    /// The bytes that the client had sent before the error.
    pub(super) received: u64,
    /// The watched transactions that have failed, each within that time of the one before.
    pub(super) failures: u8,
}

impl Session {
    pub(super) fn new(
        port: Port,
        client: Arc<Client>,
        user: Option<Arc<User>>,
        actions: Locked<Vec<Action>>,
    ) -> Self {
        Self {
            port,
            client,
            user,
            protocol: Protocol::default(),
            database: Database::default(),
            is_no_touch: false,
            monitor: None,
            name: String::new(),
            library_info: Default::default(),
            library: Library::named(""),
            actions,
            exec: None,
            failed_exec: None,
            muted_replies: 0,
            effects: Effects::default(),
            is_killed: false,
            functions: None,
            multi: None,
            watches: Watches::default(),
        }
    }

    /// The memory of the watches, and of the queued commands unless a reservation covers them.
    pub(super) const fn bytes(&self, is_reserved: bool) -> usize {
        self.watches.bytes
            + if let (Some(multi), false) = (&self.multi, is_reserved) { multi.bytes } else { 0 }
    }

    pub(super) fn queued_memory(&self) -> usize {
        self.multi.as_ref().map_or(0, |multi| multi.bytes + multi.queued.len() * COMMAND_BYTES)
    }

    pub(super) const fn is_in_transaction(&self) -> bool {
        self.multi.is_some()
    }

    pub(super) fn is_watching(&self) -> bool {
        !self.watches.keys.is_empty() || self.watches.is_broken
    }

    pub(super) fn pending_exec(&self) -> Option<Exec> {
        self.multi().map(|multi| Exec {
            is_stepwise: !multi.is_pipelined,
            is_watched: self.is_watching(),
            database: self.database,
        })
    }

    pub(super) fn multi(&self) -> Option<&Multi> {
        self.multi.as_ref()
    }

    pub(super) fn note_pipelining(&mut self) {
        if let Some(multi) = &mut self.multi {
            multi.is_pipelined = true;
        }
    }

    /// Whether a transaction is open, and would be neither large nor too large with one more command.
    pub(super) fn stays_small(&self, words: &[Bytes], limits: &RequestLimits) -> bool {
        self.multi().is_some_and(|multi| {
            multi.bytes + size_of_words(words) <= limits.small_bytes.min(limits.bytes)
                && multi.queued.len() < limits.commands
        })
    }

    /// Adds a command to the open transaction, unless that is aborted.
    pub(super) fn push_queued(&mut self, command: &'static Command, words: Vec<Bytes>) -> Option<&Multi> {
        let selected =
            matches!(command.kind, Kind::Local(Local::Select)).then(|| self.selection(&words[1]).ok());
        let multi = self.multi.as_mut().filter(|multi| !multi.is_aborted)?;
        multi.database = selected.flatten().or(multi.database);
        multi.bytes += size_of_words(&words);
        multi.words += words.len();
        multi.queued.push((command, words));
        Some(multi)
    }

    /// Returns whether the transaction is large.
    pub(super) fn queue(
        &mut self,
        command: &'static Command,
        words: Vec<Bytes>,
        limits: &RequestLimits,
    ) -> Result<bool, Reply> {
        let Some(multi) = self.push_queued(command, words) else { return Ok(false) };
        let RequestLimits { bytes, commands, free_words, .. } = *limits;
        if multi.bytes - multi.words.min(free_words) * size_of::<Bytes>() > bytes
            || multi.queued.len() > commands
        {
            return Err(Limit::RequestSize.error(format!(
                "ERR the transaction is too large: the maximum is {commands} commands and {bytes} bytes; split it"
            )));
        }
        Ok(multi.bytes > limits.small_bytes)
    }

    /// Makes `EXEC` fail.
    pub(super) fn abort_transaction(&mut self) {
        self.multi.iter_mut().for_each(|multi| *multi = Multi { is_aborted: true, ..Multi::default() });
    }

    /// Frees the queued commands, and makes `EXEC` report this failure.
    pub(super) fn drop_transaction(&mut self, failure: Failure) {
        if let Some(multi) = &mut self.multi {
            *multi = Multi { is_aborted: true, failure: Some(failure), ..Multi::default() };
        }
    }

    pub(super) fn end_transaction(&mut self) -> (Option<Multi>, Watches) {
        (self.multi.take(), self.unwatch())
    }

    pub(super) fn unwatch(&mut self) -> Watches {
        std::mem::take(&mut self.watches)
    }

    /// A key that is watched already keeps its earlier state.
    pub(super) fn watch(&mut self, new: Vec<Watch>) -> Result<(), Reply> {
        let Watches { keys, bytes, .. } = &mut self.watches;
        for watch in new {
            keys.entry(watch.key.clone()).or_insert_with(|| {
                *bytes += size_of::<(Bytes, Watch)>() + watch.key.len();
                watch
            });
        }
        if keys.len() > KEYS_MAX || *bytes > REQUEST_BYTES_MAX {
            self.break_watches();
            return Err(Limit::Keys.error(format!(
                "ERR a connection may watch {KEYS_MAX} keys of {REQUEST_BYTES_MAX} bytes in all"
            )));
        }
        Ok(())
    }

    pub(super) fn break_watches(&mut self) {
        self.watches = Watches { is_broken: true, ..Watches::default() };
    }

    pub(super) fn set_effects(&mut self, effects: Effects) {
        self.is_killed |= effects.kills_caller;
        self.effects = effects;
    }

    /// The user's function libraries in the selected database.
    pub(super) fn layers(&self, level: Level) -> Option<Layers> {
        Some(Layers::new(self.user.as_ref()?, self.database, level))
    }

    pub(super) fn user_name(&self) -> &str {
        self.user.as_ref().map_or("", |user| &user.name)
    }

    /// `MULTI` or `DISCARD`.
    pub(super) fn control(&mut self, kind: Kind) -> Result<Reply, Reply> {
        match (kind, self.is_in_transaction()) {
            (Kind::Multi, true) => return Err(Reply::error("ERR MULTI calls can not be nested")),
            (Kind::Multi, false) => self.multi = Some(Multi::default()),
            (_, false) => return Err(Reply::error("ERR DISCARD without MULTI")),
            (_, true) => drop(self.end_transaction()),
        }
        Ok(OK)
    }

    pub(super) fn reset(&mut self, user: Option<Arc<User>>) {
        let new = Self::new(self.port, Arc::clone(&self.client), user, self.actions.clone());
        *self = Self { library_info: std::mem::take(&mut self.library_info), library: self.library, ..new };
    }

    pub(super) const fn mode(&self) -> &'static str {
        match self.port {
            Port::Standalone => "standalone",
            Port::Cluster => "cluster",
            Port::Sentinel => "sentinel",
        }
    }

    pub(super) const fn protocol_number(&self) -> i64 {
        match self.protocol {
            Protocol::V2 => 2,
            Protocol::V3 => 3,
        }
    }

    /// `CLIENT REPLY`.
    pub(super) fn set_reply_mode(&mut self, mode: &[u8]) -> Result<Reply, Reply> {
        if self.exec.is_some() {
            return Err(Limit::Unsupported.error("ERR Command not allowed inside a transaction"));
        }
        self.muted_replies = match &*lowercase(mode) {
            b"on" => 0,
            b"off" => u64::MAX,
            // The reply to this command is skipped too.
            b"skip" => self.muted_replies.max(2),
            _ => return Err(SYNTAX),
        };
        Ok(OK)
    }

    pub(super) fn reads_all(&self) -> bool {
        self.user.as_ref().is_some_and(|user| user.reads_all())
    }

    /// The databases of the connection's user. Without a user, the connection can run no command that needs one.
    #[inline]
    pub(super) fn databases(&self) -> Databases {
        self.user.as_ref().map_or(Databases::ALL, |user| user.databases)
    }
}

/// Validates the name of a connection or a client library.
pub(super) fn label(word: &[u8], what: &str) -> Result<String, Reply> {
    if word.len() > NAME_BYTES_MAX {
        return Err(
            Limit::NameSize.error(format!("ERR {what} cannot be longer than {NAME_BYTES_MAX} bytes."))
        );
    }
    if !word.iter().all(u8::is_ascii_graphic) {
        return Err(Reply::error(format!(
            "ERR {what} cannot contain spaces, newlines or special characters."
        )));
    }
    Ok(String::from_utf8_lossy(word).into_owned())
}
