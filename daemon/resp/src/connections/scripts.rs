//! Turns `EVAL` and `SCRIPT` into steps, and keeps the gateway's cache of script sources.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::connection::Connection;
use super::dispatch::check_flush_mode;
use super::shared::Shared;
use super::work::{Form, Work};
use crate::commands::op::Op;
use crate::commands::script::{Call, Hash, RESERVED_PREFIX, Scope};
use crate::commands::table::{Alone, Command, Kind, split_arguments};
use crate::commands::view::View;
use crate::execution::scan::{Goal, Walk};
use crate::execution::unit::Step;
use crate::protocol::reply::{Reply, echoed, unknown_subcommand, wrong_arity};
use crate::protocol::words::lowercase;

/// The scripts that a unit loads. Its later steps assume that these scripts compile, and [`Self::finish`] corrects the
/// replies where that was wrong. Other connections see the scripts only once the unit has committed.
#[derive(Debug, Default)]
pub(super) struct Loads {
    /// For each script, the index of the first step that loads it, and its source.
    sources: BTreeMap<Hash, (usize, Bytes)>,
    uses: Vec<Use>,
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

/// The script hashes among a command's arguments.
fn hashes<'a>(command: &Command, words: &'a [Bytes]) -> &'a [Bytes] {
    match command.kind {
        Kind::Eval { by_hash: true, .. } => &words[1..2],
        Kind::Alone(Alone::Script) if words[1].eq_ignore_ascii_case(b"exists") => &words[2..],
        _ => &[],
    }
}

/// Whether the arguments of `SCRIPT` select `FLUSH`, which takes many requests and so cannot be part of a transaction.
pub(super) fn is_flush(words: &[Bytes]) -> bool {
    words[1].eq_ignore_ascii_case(b"flush")
}

impl Loads {
    /// Finds the script with the hash `digits`, in the cache or among the loads so far.
    fn find(&mut self, shared: &Shared, digits: &[u8], step: usize, item: usize) -> Option<(Hash, Bytes)> {
        let hash = Hash::parse(digits)?;
        if let Some(source) = shared.scripts.get(&hash) {
            return Some((hash, source.clone()));
        }
        let (loading_step, source) = self.sources.get(&hash)?.clone();
        self.uses.push(Use { step, item, loading_step });
        Some((hash, source))
    }

    /// Caches the scripts that have compiled, and returns the unit's replies as if the other scripts were unknown.
    pub(super) fn finish(self, shared: &mut Shared, mut replies: Vec<Reply>) -> Vec<Reply> {
        let is_loaded = |reply: &Reply| matches!(reply, Reply::Encoded(bytes) if !bytes.starts_with(b"-"));
        for (hash, (_, source)) in self.sources.iter().filter(|(_, (step, _))| is_loaded(&replies[*step])) {
            shared.cache_script(*hash, source);
        }
        for Use { step, item, loading_step } in self.uses {
            if is_loaded(&replies[loading_step]) {
                continue;
            }
            if let Reply::Array(exists) = &mut replies[step] {
                exists[item] = Reply::Integer(0);
            } else if replies[step] == replies[loading_step] {
                // EVALSHA has failed in the same way as the load, so the script had no effect.
                replies[step] = no_script();
            }
        }
        replies
    }
}

impl Shared {
    fn cache_script(&mut self, hash: Hash, source: &[u8]) {
        if self.scripts.get(&hash).is_none() {
            self.scripts.insert(hash, Bytes::copy_from_slice(source), source.len());
        }
    }

    /// Caches the sources that a [lookup](Connection::script_lookup) has found.
    pub(super) fn cache_found_scripts(&mut self, replies: &[Reply]) {
        let [Reply::Array(sources)] = replies else { return };
        for source in sources {
            // Compute the hash instead of trusting the key, since native clients can write script keys too.
            if let Reply::Bulk(source) = source {
                self.cache_script(Hash::of(source), source);
            }
        }
    }
}

impl Connection {
    /// The step that reads the scripts which a request names and the cache lacks, if there are any.
    pub(super) fn script_lookup(&self, shared: &Shared, command: &Command, words: &[Bytes]) -> Option<Step> {
        let queued = if let Kind::Exec = command.kind { &self.session.multi()?.queued[..] } else { &[] };
        let named =
            queued.iter().flat_map(|(command, words)| hashes(command, words)).chain(hashes(command, words));
        let missing: BTreeSet<Hash> = named
            .filter_map(|digits| Hash::parse(digits))
            .filter(|hash| shared.scripts.get(hash).is_none())
            .collect();
        (!missing.is_empty()).then(|| Step::Op(Op::MultiGet(missing.into_iter().map(Hash::key).collect())))
    }

    /// The work for a `SCRIPT` command outside a transaction.
    pub(super) fn script(&self, shared: &mut Shared, words: &[Bytes]) -> Result<Work, Reply> {
        if is_flush(words) {
            let user = self.user()?;
            user.check_right(user.rights.admin, "script|flush")?;
            check_flush_mode(&words[2..])
                .map_err(|_| Reply::error("ERR SCRIPT FLUSH only support SYNC|ASYNC option"))?;
            shared.scripts = Default::default();
            return Walk::new(Goal::Delete, &[RESERVED_PREFIX.into()], None).map(Box::new).map(Work::Walk);
        }
        let mut loads = Loads::default();
        Ok(match self.script_step(shared, words, &mut loads, 0)? {
            Step::Reply(reply) => Work::Reply(reply),
            step => Work::Unit(self.unit(vec![step]), Form::Load(loads)),
        })
    }

    /// Parses a `SCRIPT` command other than `FLUSH`, as the step with the index `at` in its unit.
    pub(super) fn script_step(
        &self,
        shared: &Shared,
        words: &[Bytes],
        loads: &mut Loads,
        at: usize,
    ) -> Result<Step, Reply> {
        match (&*lowercase(&words[1]), &words[2..]) {
            (b"load", [source]) => {
                let mut call = self.call(shared, Hash::of(source), source.clone())?;
                call.only_loads = true;
                // A user without write access loads the script only into this gateway's cache.
                call.keys.extend(call.scope.may_write.then(|| call.hash.key()));
                loads.sources.entry(call.hash).or_insert((at, source.clone()));
                Ok(Step::Script(call))
            }
            (b"exists", hashes @ [_, ..]) => {
                let found =
                    hashes.iter().enumerate().map(|(item, digits)| loads.find(shared, digits, at, item));
                Ok(Step::Reply(Reply::Array(
                    found.map(|script| Reply::Integer(script.is_some().into())).collect(),
                )))
            }
            (b"kill", []) => Err(Reply::error("NOTBUSY No scripts in execution right now.")),
            (name @ (b"load" | b"exists" | b"kill"), _) => {
                Err(wrong_arity(&format!("script|{}", echoed(name))))
            }
            _ => Err(unknown_subcommand(words, "EXISTS, FLUSH or LOAD")),
        }
    }

    /// Parses `EVAL` or one of its variants, as the step with the index `at` in its unit.
    pub(super) fn eval(
        &self,
        shared: &mut Shared,
        command: &Command,
        words: &[Bytes],
        loads: &mut Loads,
        at: usize,
    ) -> Result<Step, Reply> {
        let (keys, arguments) = split_arguments(words)?;
        let mut call = if matches!(command.kind, Kind::Eval { by_hash: true, .. }) {
            let (hash, source) = loads.find(shared, &words[1], at, 0).ok_or_else(no_script)?;
            self.call(shared, hash, source)?
        } else {
            let call = self.call(shared, Hash::of(&words[1]), words[1].clone())?;
            shared.cache_script(call.hash, &call.source);
            call
        };
        (call.keys, call.arguments) = (keys.to_vec(), arguments.to_vec());
        call.scope.is_read_only = matches!(command.kind, Kind::Eval { is_read_only: true, .. });
        Ok(Step::Script(call))
    }

    fn call(&self, shared: &Shared, hash: Hash, source: Bytes) -> Result<Box<Call>, Reply> {
        let (rights, context) = (self.user()?.rights, shared.context());
        if source.len() > context.value_limit {
            return Err(Reply::error(format!("ERR the script is longer than {} bytes", context.value_limit)));
        }
        let scope = Scope {
            view: View::default(),
            context,
            may_read: rights.read,
            may_write: rights.write,
            is_read_only: false,
        };
        let (keys, arguments, protocol) = (Vec::new(), Vec::new(), self.session.protocol);
        Ok(Box::new(Call { source, hash, only_loads: false, keys, arguments, protocol, scope }))
    }
}
