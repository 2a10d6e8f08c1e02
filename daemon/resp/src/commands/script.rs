//! The messages between the gateway and a script interpreter.
//!
//! A script runs on a copy of its declared keys, and has no effect but its [`Outcome`]. It can therefore run in another
//! process, be killed at any time, and be run again when a key has changed meanwhile.

use bytes::Bytes;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use serde::{Deserialize, Serialize};

use super::op::Context;
use super::stateless;
use super::table::{Command, Kind, Local, unsupported};
use super::view::View;
use crate::protocol::reply::{Protocol, Reply, echoed};
use crate::protocol::words;

/// A loaded script is stored under this prefix plus its hash. The hash tag keeps all scripts in one partition.
pub(crate) const RESERVED_PREFIX: &str = "{haystack}.script.";

/// A script to run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Call {
    /// The Lua source.
    pub source: Bytes,
    /// The source's SHA-1 hash, in lowercase hexadecimal.
    pub hash: String,
    /// Whether to compile the script without running it.
    pub only_compiles: bool,
    /// The script's `KEYS` table.
    pub keys: Vec<Bytes>,
    /// The script's `ARGV` table.
    pub arguments: Vec<Bytes>,
    /// The protocol of the caller's connection.
    pub protocol: Protocol,
    /// The data that the script may read and change.
    pub scope: Scope,
}

/// The keys of a running script, and its rights.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Scope {
    pub(crate) view: View,
    pub(crate) context: Context,
    pub(crate) may_read: bool,
    pub(crate) may_write: bool,
    /// Whether the script was called, or has declared itself, as read-only.
    pub is_read_only: bool,
}

/// The result of a script that has run to its end, or to an error of its own.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Outcome {
    /// The reply, already encoded so that the gateway never decodes nested values from the interpreter.
    pub(crate) reply: Bytes,
    pub(crate) written: View,
}

/// Names a [`Call`] until its outcome is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallId(pub(crate) u64);

/// The SHA-1 hash that identifies a script, in lowercase hexadecimal.
pub fn hash(source: &[u8]) -> String {
    words::hex(digest(&SHA1_FOR_LEGACY_USE_ONLY, source).as_ref())
}

pub(crate) fn key_of(hash: &[u8]) -> Bytes {
    [RESERVED_PREFIX.as_bytes(), hash].concat().into()
}

impl Scope {
    /// Runs a command for the script. As with `redis.pcall`, an error is returned as a reply.
    pub fn call(&mut self, words: &[Bytes]) -> Reply {
        self.try_call(words).unwrap_or_else(|error| error)
    }

    fn try_call(&mut self, words: &[Bytes]) -> Result<Reply, Reply> {
        let name = words
            .first()
            .ok_or(Reply::error("ERR Please specify at least one argument for this redis lib call"))?;
        let command = Command::of(words).map_err(|_| match Command::named(name) {
            Some(_) => Reply::error("ERR Wrong number of args calling Redis command from script"),
            None => unsupported(name).unwrap_or(Reply::error("ERR Unknown Redis command called from script")),
        })?;
        let op = match command.kind {
            Kind::Data(_) if self.is_read_only && command.flags().contains(&"write") => {
                return Err(Reply::error("ERR Write commands are not allowed from read-only scripts."));
            }
            Kind::Data(name) => name.parse(command.name, words, self.context)?,
            Kind::Local(local @ (Local::Echo | Local::Ping | Local::Select | Local::Time)) => {
                return stateless::answer(local, words, self.context.unix_ms);
            }
            _ => return Err(Reply::error("ERR This Redis command is not allowed from script")),
        };
        if let Some(key) = command.keys(words).find(|key| !self.view.has(key)) {
            return Err(Reply::error(format!(
                "ERR Script attempted to access the undeclared key '{}': pass every key in KEYS",
                echoed(key)
            )));
        }
        if op.writes() && !self.may_write || op.reads() && !self.may_read {
            return Err(Reply::error(format!(
                "NOPERM this user has no permissions to run the '{}' command",
                command.name
            )));
        }
        Ok(op.execute(&mut self.view))
    }

    /// Ends the script with this reply.
    pub fn finish(mut self, reply: &Reply, protocol: Protocol) -> Outcome {
        let mut encoded = Vec::new();
        reply.encode(protocol, &mut encoded);
        self.view.retain_written();
        Outcome { reply: encoded.into(), written: self.view }
    }
}
