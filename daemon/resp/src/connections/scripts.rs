//! Turns `EVAL` and `SCRIPT` into steps.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::loads::{Loads, no_script};
use super::session::Session;
use super::shared::Shared;
use crate::commands::native::{Native, Output};
use crate::commands::op::Op;
use crate::commands::script::{Call, Hash, Scope};
use crate::commands::table::{Alone, Command, Kind, split_arguments};
use crate::execution::unit::Step;
use crate::protocol::limit::Limit;
use crate::protocol::reply::{Reply, echoed, unknown_subcommand, wrong_arity};
use crate::protocol::words::lowercase;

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

impl Session {
    /// The step that reads the scripts which a request names and the cache lacks, if there are any.
    pub(super) fn script_lookup(&self, shared: &Shared, command: &Command, words: &[Bytes]) -> Option<Step> {
        let queued = if let Kind::Exec = command.kind { &self.multi()?.queued[..] } else { &[] };
        let named =
            queued.iter().flat_map(|(command, words)| hashes(command, words)).chain(hashes(command, words));
        let missing: BTreeSet<Hash> = named
            .filter_map(|digits| Hash::parse(digits))
            .filter(|hash| shared.pool.scripts.read().get(hash).is_none())
            .collect();
        (!missing.is_empty()).then(|| {
            Step::Op(Op::Native(Native::read_each(missing.into_iter().map(Hash::key), Output::Values)))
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
                // A user without write access loads the script only into this daemon's cache.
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
        call.keys = keys.iter().map(|name| self.database.key(name)).collect();
        call.arguments = arguments.to_vec();
        call.scope.is_read_only = matches!(command.kind, Kind::Eval { is_read_only: true, .. });
        self.record_script(shared, &call);
        Ok(Step::Script(call))
    }

    fn call(&self, shared: &Shared, hash: Hash, source: Bytes) -> Result<Box<Call>, Reply> {
        let user = self.user()?;
        let context = self.context(shared);
        if source.len() > context.value_limit {
            return Err(Limit::ValueSize
                .error(format!("ERR the script is longer than {} bytes", context.value_limit)));
        }
        let scope = Scope::new(context, &user.name, &user.prefixes, user.rights);
        let keys = Vec::new();
        let arguments = Vec::new();
        let protocol = self.protocol;
        Ok(Box::new(Call { source, hash, only_loads: false, keys, arguments, protocol, scope }))
    }
}
