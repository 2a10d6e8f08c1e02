//! Turns `EVAL`, `FCALL` and `SCRIPT` into steps, and caches the sources of scripts.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use haystack_commands::context::{Context, integer};
use haystack_commands::locked::Locked;
use haystack_commands::protocol::{Limit, Reply, echoed, lowercase, unknown_subcommand, wrong_arity};
use haystack_commands::script::{Action, Binding, Call, Hash, Scope, ScriptStore};
use haystack_commands::table::{Alone, Code, Command, Kind, Local, split_arguments};
use haystack_wire::Instant;
use haystack_wire::database::Database;
use haystack_wire::level::{Feature, Level};

use super::functions::{code_database, is_call};
use super::session::Session;
use crate::cache::Cache;
use crate::execution::unit::Step;

/// The most scripts that [`Scripts::flushing`] remembers.
const SCRIPTS_MAX: usize = 1024;

/// The cache of script sources. Its clones share the sources.
#[derive(Clone, Default)]
pub(super) struct Scripts {
    sources: Locked<Cache<(ScriptStore, Hash), Bytes>>,
    flushed_at: Locked<Instant>,
    /// Which of the recently called scripts name a flush, for the audit trail. A script may run on another daemon, which
    /// does not know the client's address, so its text must stand in for what it does.
    flushing: BTreeMap<Hash, bool>,
}

/// The script hashes among a command's arguments.
fn hashes<'a>(command: &Command, words: &'a [Bytes]) -> &'a [Bytes] {
    match command.kind {
        Kind::Eval { code: Code::Hash, .. } => &words[1..2],
        Kind::Alone(Alone::Script) if matches!(&*lowercase(&words[1]), b"exists" | b"show") => &words[2..],
        _ => &[],
    }
}

/// Whether the arguments of `SCRIPT` select `FLUSH`, which takes many requests and so cannot be part of a transaction.
pub(super) fn is_flush(words: &[Bytes]) -> bool {
    words[1].eq_ignore_ascii_case(b"flush")
}

pub(super) fn new_call(
    session: &Session,
    context: Context,
    hash: Hash,
    source: Bytes,
) -> Result<Box<Call>, Reply> {
    let user = session.user()?;
    if source.len() > context.value_limit {
        return Err(
            Limit::ValueSize.error(format!("ERR the script is longer than {} bytes", context.value_limit))
        );
    }
    let scope = Scope::new(context, &user.name, user);
    let keys = Vec::new();
    let arguments = Vec::new();
    let protocol = session.protocol;
    Ok(Box::new(Call { source, hash, action: Action::Run, keys, arguments, protocol, scope, binding: None }))
}

/// The call of `FCALL` or `FCALL_RO`, which gets its code when it is about to run.
fn function_call(
    session: &Session,
    context: Context,
    words: &[Bytes],
    is_read_only: bool,
) -> Result<Box<Call>, Reply> {
    let parsed = integer(&words[2])
        .map_err(|_| Reply::error("ERR Bad number of keys provided"))
        .and_then(|_| split_arguments(words));
    let mut call = new_call(session, context, Hash::default(), Bytes::new())?;
    call.action = Action::CallFunction(words[1].clone());
    call.scope.is_read_only = is_read_only;
    if let Ok((keys, arguments)) = parsed {
        call.keys = keys.iter().map(|name| session.database.key(name)).collect();
        call.arguments = arguments.to_vec();
    }
    call.binding =
        Some(Box::new(Binding::new(words[1].clone(), is_read_only, parsed.err(), context.databases)));
    Ok(call)
}

/// The stores in which a connection finds scripts while it has selected a database.
fn searched(session: &Session, selected: Database) -> [ScriptStore; 2] {
    let database = session.user.as_ref().map_or(selected, |user| code_database(user, selected));
    [ScriptStore::Shared, ScriptStore::Database(database)]
}

/// The store of the scripts that a connection loads or evaluates.
fn own_store(session: &Session) -> Result<ScriptStore, Reply> {
    let user = session.user()?;
    Ok(ScriptStore::of_loads(user, code_database(user, session.database)))
}

impl Scripts {
    /// The keys that may hold the scripts which a request names and the cache lacks.
    pub(super) fn lacking(&self, session: &Session, command: &Command, words: &[Bytes]) -> Vec<Bytes> {
        let multi = session.multi().filter(|_| command.kind == Kind::Exec);
        let queued = multi.iter().flat_map(|it| &it.queued).map(|(command, words)| (*command, &words[..]));
        let mut database = session.database;
        let mut keys = BTreeSet::new();
        for (command, words) in queued.chain([(command, words)]) {
            if command.kind == Kind::Local(Local::Select) {
                database = integer(&words[1]).ok().and_then(Database::new).unwrap_or(database);
            }
            for hash in hashes(command, words).iter().filter_map(|digits| Hash::parse(digits)) {
                let stores = searched(session, database);
                if !stores.iter().any(|store| self.has(*store, hash)) {
                    keys.extend(stores.map(|store| store.key(hash)));
                }
            }
        }
        keys.into_iter().collect()
    }

    /// Parses a `SCRIPT` command other than `FLUSH`.
    pub(super) fn script_step(
        &self,
        session: &Session,
        (context, level): (Context, Level),
        words: &[Bytes],
        loads: &mut Loads,
    ) -> Result<Step, Reply> {
        match (&*lowercase(&words[1]), &words[2..]) {
            (b"load", [source]) => {
                let mut call = new_call(session, context, Hash::of(source), source.clone())?;
                call.action = Action::Load;
                let store = if level.has(Feature::DatabaseCode) {
                    own_store(session)?
                } else {
                    ScriptStore::Unindexed
                };
                call.scope.script_store = store;
                // A user without write access loads the script only into this daemon's cache.
                if call.scope.may_write {
                    call.keys.extend(store.keys_of_load(call.hash));
                }
                loads.sources.entry((store.place(), call.hash)).or_insert((loads.step, source.clone()));
                Ok(Step::Script(call))
            }
            (b"exists", hashes @ [_, ..]) => {
                let found =
                    hashes.iter().enumerate().map(|(item, digits)| loads.find(self, session, digits, item));
                Ok(Step::Reply(Reply::Array(found.map(|script| Reply::count(script.is_some())).collect())))
            }
            (b"show", [digits]) => {
                // Users with other keys share the scripts, and a source may contain data.
                let user = session.user()?;
                user.check_right(user.reads_all(), "script|show")?;
                let (_, source) = loads.find(self, session, digits, 0).ok_or_else(no_script)?;
                Ok(Step::Reply(Reply::Bulk(source)))
            }
            (b"kill", []) => Err(Reply::error("NOTBUSY No scripts in execution right now.")),
            (name @ (b"load" | b"exists" | b"kill" | b"show"), _) => {
                Err(wrong_arity(&format!("script|{}", echoed(name))))
            }
            _ => Err(unknown_subcommand(words, "EXISTS, FLUSH, LOAD or SHOW")),
        }
    }

    /// Parses `EVAL`, `FCALL` or one of their variants.
    pub(super) fn eval(
        &mut self,
        session: &Session,
        context: Context,
        command: &Command,
        words: &[Bytes],
        loads: &mut Loads,
    ) -> Result<Step, Reply> {
        let is_read_only = matches!(command.kind, Kind::Eval { is_read_only: true, .. });
        if is_call(command) {
            return function_call(session, context, words, is_read_only).map(Step::Script);
        }
        let (keys, arguments) = split_arguments(words)?;
        let mut call = if matches!(command.kind, Kind::Eval { code: Code::Hash, .. }) {
            let (hash, source) = loads.find(self, session, &words[1], 0).ok_or_else(no_script)?;
            new_call(session, context, hash, source)?
        } else {
            let call = new_call(session, context, Hash::of(&words[1]), words[1].clone())?;
            self.cache((own_store(session)?, call.hash), &call.source);
            call
        };
        call.keys = keys.iter().map(|name| session.database.key(name)).collect();
        call.arguments = arguments.to_vec();
        call.scope.is_read_only |= is_read_only;
        self.audit(session, &call);
        Ok(Step::Script(call))
    }

    /// Records a call that may flush in the audit trail.
    pub(super) fn audit(&mut self, session: &Session, call: &Call) {
        let may_flush = session.user.as_ref().is_some_and(|user| user.may_flush());
        if may_flush && !call.scope.is_read_only && self.names_flush(call) {
            let caller = if call.binding.is_some() { "FCALL of a library" } else { "EVAL of a script" };
            session.record_action(&format!("{caller} that names FLUSHALL or FLUSHDB"));
        }
    }

    fn names_flush(&mut self, call: &Call) -> bool {
        if self.flushing.len() == SCRIPTS_MAX {
            self.flushing.clear();
        }
        let names = |word: &[u8]| call.source.windows(word.len()).any(|it| it.eq_ignore_ascii_case(word));
        *self
            .flushing
            .entry(call.hash)
            .or_insert_with(|| names(b"flush") && (names(b"flushall") || names(b"flushdb")))
    }

    fn cache(&self, name: (ScriptStore, Hash), source: &[u8]) {
        if self.sources.read().get(&name).is_none() {
            self.sources.write().insert(name, Bytes::copy_from_slice(source), source.len());
        }
    }

    /// Empties the cache, after the stored scripts were deleted.
    pub(super) fn flush(&self, now: Instant) {
        let mut flushed_at = self.flushed_at.write();
        *flushed_at = now.max(*flushed_at);
        drop(flushed_at);
        *self.sources.write() = Default::default();
    }

    /// Caches the sources that a lookup has found under these keys.
    pub(super) fn cache_found(&self, now: Instant, keys: &[Bytes], replies: &[Reply], started: Instant) {
        let [Reply::Array(sources)] = replies else { return };
        // A lookup that has overlapped a flush must not undo it.
        if started < *self.flushed_at.read() {
            return;
        }
        for (key, source) in keys.iter().zip(sources) {
            // Compute the hash instead of trusting the key, since native clients can write script keys too.
            if let (Some(store), Reply::Bulk(source)) = (ScriptStore::of_key(key), source) {
                self.cache((store, Hash::of(source)), source);
            }
        }
        // Another thread may have flushed the cache since the check above.
        if started < *self.flushed_at.read() {
            self.flush(now);
        }
    }

    pub(super) fn has(&self, store: ScriptStore, hash: Hash) -> bool {
        self.sources.read().get(&(store.place(), hash)).is_some()
    }

    pub(super) fn cached(&self) -> usize {
        self.sources.read().len()
    }

    /// Shrinks the cache, and returns its memory.
    pub(super) fn trim(&self, capacity: usize) -> usize {
        self.sources.write().trim(capacity)
    }
}

/// The scripts that a unit loads. Its later steps assume that these scripts compile, and [`Self::finish`] corrects the
/// replies where that was wrong. Other connections see the scripts only once the unit has committed.
#[derive(Debug, Default)]
pub(super) struct Loads {
    /// For each script, the index of the first step that loads it, and its source.
    pub(super) sources: BTreeMap<(ScriptStore, Hash), (usize, Bytes)>,
    uses: Vec<Use>,
    /// The index of the step that is being parsed.
    pub(super) step: usize,
}

/// A reference to a script that only an earlier step of the same unit provides.
#[derive(Debug)]
struct Use {
    step: usize,
    /// The index among the step's hashes.
    item: usize,
    loading_step: usize,
}

fn no_script() -> Reply {
    Reply::error("NOSCRIPT No matching script. Please use EVAL.")
}

impl Loads {
    /// Finds the script with the hash `digits`, in the cache or among the loads so far.
    fn find(
        &mut self,
        scripts: &Scripts,
        session: &Session,
        digits: &[u8],
        item: usize,
    ) -> Option<(Hash, Bytes)> {
        let hash = Hash::parse(digits)?;
        let names = searched(session, session.database).map(|store| (store, hash));
        if let Some(source) = names.iter().find_map(|name| scripts.sources.read().get(name).cloned()) {
            return Some((hash, source));
        }
        let (loading_step, source) = names.iter().find_map(|name| self.sources.get(name))?.clone();
        self.uses.push(Use { step: self.step, item, loading_step });
        Some((hash, source))
    }

    /// Caches the scripts that have compiled, and returns the unit's replies as if the other scripts were unknown.
    pub(super) fn finish(self, scripts: &Scripts, mut replies: Vec<Reply>) -> Vec<Reply> {
        let is_loaded = |reply: &Reply| matches!(reply, Reply::Encoded(bytes) if !bytes.starts_with(b"-"));
        for (name, (_, source)) in self.sources.iter().filter(|(_, (step, _))| is_loaded(&replies[*step])) {
            scripts.cache(*name, source);
        }
        for Use { step, item, loading_step } in self.uses {
            if is_loaded(&replies[loading_step]) {
                continue;
            }
            if let Reply::Array(exists) = &mut replies[step] {
                exists[item] = Reply::Integer(0);
            } else if replies[step] == replies[loading_step] || matches!(replies[step], Reply::Bulk(_)) {
                // EVALSHA has failed in the same way as the load, so the script had no effect. SHOW has its source.
                replies[step] = no_script();
            }
        }
        replies
    }
}
