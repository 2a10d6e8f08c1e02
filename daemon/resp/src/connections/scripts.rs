//! Turns `EVAL`, `FCALL` and `SCRIPT` into steps, and caches the sources of scripts.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use haystack_commands::context::{Context, integer};
use haystack_commands::locked::Locked;
use haystack_commands::native::{Native, Output};
use haystack_commands::op::Op;
use haystack_commands::protocol::{Limit, Reply, echoed, lowercase, unknown_subcommand, wrong_arity};
use haystack_commands::script::{Action, Call, Hash, Scope};
use haystack_commands::table::{Alone, Code, Command, Kind, split_arguments};
use haystack_wire::Instant;

use super::functions::is_call;
use super::session::Session;
use crate::cache::Cache;
use crate::execution::unit::Step;

/// The most scripts that [`Scripts::flushing`] remembers.
const SCRIPTS_MAX: usize = 1024;

/// The cache of script sources. Its clones share the sources.
#[derive(Clone, Default)]
pub(super) struct Scripts {
    sources: Locked<Cache<Hash, Bytes>>,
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
    Ok(Box::new(Call { source, hash, action: Action::Run, keys, arguments, protocol, scope }))
}

/// The call of the function that `FCALL` or `FCALL_RO` names in the session's view, without its keys and arguments.
fn function_call(
    session: &Session,
    context: Context,
    words: &[Bytes],
    is_read_only: bool,
) -> Result<Box<Call>, Reply> {
    let found = session.functions.as_ref().and_then(|view| view.find(&words[1]));
    let (library, function) = found.ok_or(Reply::error("ERR Function not found"))?;
    integer(&words[2]).map_err(|_| Reply::error("ERR Bad number of keys provided"))?;
    if is_read_only && !function.flags.is_read_only() {
        split_arguments(words)?;
        return Err(Reply::error("ERR Can not execute a script with write flag using *_ro command."));
    }
    let mut call = new_call(session, context, library.hash(), library.source().clone())?;
    call.action = Action::CallFunction(function.name.clone());
    call.scope.is_read_only = function.flags.is_read_only();
    Ok(call)
}

impl Scripts {
    /// The step that reads the scripts which a request names and the cache lacks, if there are any.
    pub(super) fn lookup(&self, session: &Session, command: &Command, words: &[Bytes]) -> Option<Step> {
        let queued = if let Kind::Exec = command.kind { &session.multi()?.queued[..] } else { &[] };
        let named =
            queued.iter().flat_map(|(command, words)| hashes(command, words)).chain(hashes(command, words));
        let missing: BTreeSet<Hash> = named
            .filter_map(|digits| Hash::parse(digits))
            .filter(|hash| self.sources.read().get(hash).is_none())
            .collect();
        (!missing.is_empty()).then(|| {
            Step::Op(Op::Native(Native::read_each(missing.into_iter().map(Hash::key), Output::Values)))
        })
    }

    /// Parses a `SCRIPT` command other than `FLUSH`.
    pub(super) fn script_step(
        &self,
        session: &Session,
        context: Context,
        words: &[Bytes],
        loads: &mut Loads,
    ) -> Result<Step, Reply> {
        match (&*lowercase(&words[1]), &words[2..]) {
            (b"load", [source]) => {
                let mut call = new_call(session, context, Hash::of(source), source.clone())?;
                call.action = Action::Load;
                // A user without write access loads the script only into this daemon's cache.
                call.keys.extend(call.scope.may_write.then(|| call.hash.key()));
                loads.sources.entry(call.hash).or_insert((loads.step, source.clone()));
                Ok(Step::Script(call))
            }
            (b"exists", hashes @ [_, ..]) => {
                let found = hashes.iter().enumerate().map(|(item, digits)| loads.find(self, digits, item));
                Ok(Step::Reply(Reply::Array(found.map(|script| Reply::count(script.is_some())).collect())))
            }
            (b"show", [digits]) => {
                // All users share the scripts, and a source may contain data.
                let user = session.user()?;
                user.check_right(user.reads_all(), "script|show")?;
                let (_, source) = loads.find(self, digits, 0).ok_or_else(no_script)?;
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
        // Redis reports an unknown function before a wrong number of keys, but an unknown script after it.
        let function =
            is_call(command).then(|| function_call(session, context, words, is_read_only)).transpose()?;
        let (keys, arguments) = split_arguments(words)?;
        let mut call = if let Some(call) = function {
            call
        } else if matches!(command.kind, Kind::Eval { code: Code::Hash, .. }) {
            let (hash, source) = loads.find(self, &words[1], 0).ok_or_else(no_script)?;
            new_call(session, context, hash, source)?
        } else {
            let call = new_call(session, context, Hash::of(&words[1]), words[1].clone())?;
            self.cache(call.hash, &call.source);
            call
        };
        call.keys = keys.iter().map(|name| session.database.key(name)).collect();
        call.arguments = arguments.to_vec();
        call.scope.is_read_only |= is_read_only;
        let may_flush = session.user.as_ref().is_some_and(|user| user.rights.admin && user.rights.write);
        if may_flush && !call.scope.is_read_only && self.names_flush(&call) {
            let caller = if is_call(command) { "FCALL of a library" } else { "EVAL of a script" };
            session.record_action(&format!("{caller} that names FLUSHALL or FLUSHDB"));
        }
        Ok(Step::Script(call))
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

    fn cache(&self, hash: Hash, source: &[u8]) {
        if self.sources.read().get(&hash).is_none() {
            self.sources.write().insert(hash, Bytes::copy_from_slice(source), source.len());
        }
    }

    /// Empties the cache, after the stored scripts were deleted.
    pub(super) fn flush(&self, now: Instant) {
        let mut flushed_at = self.flushed_at.write();
        *flushed_at = now.max(*flushed_at);
        drop(flushed_at);
        *self.sources.write() = Default::default();
    }

    /// Caches the sources that a lookup in the cluster has found.
    pub(super) fn cache_found(&self, now: Instant, replies: &[Reply], started: Instant) {
        let [Reply::Array(sources)] = replies else { return };
        // A lookup that has overlapped a flush must not undo it.
        if started < *self.flushed_at.read() {
            return;
        }
        for source in sources {
            // Compute the hash instead of trusting the key, since native clients can write script keys too.
            if let Reply::Bulk(source) = source {
                self.cache(Hash::of(source), source);
            }
        }
        // Another thread may have flushed the cache since the check above.
        if started < *self.flushed_at.read() {
            self.flush(now);
        }
    }

    pub(super) fn has(&self, hash: &Hash) -> bool {
        self.sources.read().get(hash).is_some()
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
    pub(super) sources: BTreeMap<Hash, (usize, Bytes)>,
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
    fn find(&mut self, scripts: &Scripts, digits: &[u8], item: usize) -> Option<(Hash, Bytes)> {
        let hash = Hash::parse(digits)?;
        if let Some(source) = scripts.sources.read().get(&hash) {
            return Some((hash, source.clone()));
        }
        let (loading_step, source) = self.sources.get(&hash)?.clone();
        self.uses.push(Use { step: self.step, item, loading_step });
        Some((hash, source))
    }

    /// Caches the scripts that have compiled, and returns the unit's replies as if the other scripts were unknown.
    pub(super) fn finish(self, scripts: &Scripts, mut replies: Vec<Reply>) -> Vec<Reply> {
        let is_loaded = |reply: &Reply| matches!(reply, Reply::Encoded(bytes) if !bytes.starts_with(b"-"));
        for (hash, (_, source)) in self.sources.iter().filter(|(_, (step, _))| is_loaded(&replies[*step])) {
            scripts.cache(*hash, source);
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
