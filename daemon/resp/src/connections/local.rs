//! The commands that the gateway answers by itself.

use bytes::Bytes;

use super::client_command::label;
use super::info::REDIS_VERSION;
use super::session::Session;
use super::settings::latency;
use super::shared::{Port, Shared};
use crate::commands::context::integer;
use crate::commands::stateless;
use crate::commands::table::{COMMANDS, Command, Local, command_names};
use crate::execution::backend::Failure;
use crate::protocol::limit::Limit;
use crate::protocol::reply::{OK, Protocol, Reply, echoed, unknown_subcommand};
use crate::protocol::words::lowercase;

/// The version that `HELLO 3` reports. redis-py refuses to cache below it.
const RESP3_VERSION: &str = "7.4.0";

fn command(words: &[Bytes]) -> Result<Reply, Reply> {
    let all = || Reply::Array(COMMANDS.iter().map(Command::describe).collect());
    let Some(subcommand) = words.get(1) else { return Ok(all()) };
    Ok(match (&*lowercase(subcommand), &words[2..]) {
        (b"info", []) => all(),
        (b"info", names) => Reply::Array(
            names.iter().map(|name| Command::named(name).map_or(Reply::Nil, Command::describe)).collect(),
        ),
        (b"count", []) => Reply::count(COMMANDS.len()),
        (b"list", []) => Reply::Array(command_names().map(Reply::bulk).collect()),
        (b"docs", _) => Reply::Map(Vec::new()),
        (b"getkeys", request @ [_, ..]) => {
            let command = Command::of(request).map_err(|_| Reply::error("ERR Invalid command specified"))?;
            let keys: Vec<Reply> = command.keys(request).cloned().map(Reply::Bulk).collect();
            if keys.is_empty() {
                return Err(Reply::error("ERR The command has no key arguments"));
            } else {
                Reply::Array(keys)
            }
        }
        _ => return Err(unknown_subcommand(words, "COUNT, DOCS, GETKEYS, INFO or LIST")),
    })
}

/// The number of followers in a majority. At least this many hold each acknowledged write.
fn followers_in_majority(shared: &Shared) -> i64 {
    let partitions = shared.backend.client.map().into_iter().flat_map(|map| &map.partitions);
    partitions.map(|partition| partition.replicas.len() as i64 / 2).min().unwrap_or(0)
}

impl Session {
    pub(super) fn local(
        &mut self,
        shared: &mut Shared,
        local: Local,
        words: &[Bytes],
    ) -> Result<Reply, Reply> {
        match local {
            // A connection may outlast the withdrawal to finish its pipeline. A client that got `PONG` there would choose
            // this daemon again. Libraries resend on other error codes.
            Local::Ping if shared.contact.withdrawn_at.is_some() => {
                Err(Reply::error("ERR this daemon cannot reach a majority of any partition; use another one"))
            }
            Local::Ping if self.is_in_subscriber_mode() && words.len() <= 2 => {
                Ok(Reply::strings(["pong".into(), words.get(1).cloned().unwrap_or_default()]))
            }
            Local::Echo | Local::Ping | Local::Time => stateless::answer(local, words, shared.unix_ms),
            Local::Select => {
                self.database = self.context(shared).parse_database(&words[1])?;
                Ok(OK)
            }
            Local::Acl => match (&*lowercase(&words[1]), &self.user) {
                (b"whoami", Some(user)) => Ok(Reply::bulk(user.name.clone())),
                _ => Err(unknown_subcommand(words, "WHOAMI; manage users with `haystackctl user`")),
            },
            Local::Client => self.client(shared, words),
            Local::Cluster if self.port == Port::Standalone => {
                Err(Reply::error(match shared.peers.first() {
                    Some(me) => format!(
                        "ERR This instance has cluster support disabled on this port; use {}",
                        me.addr
                    ),
                    None => {
                        "ERR This instance has cluster support disabled; set `resp_cluster` in its config"
                            .to_owned()
                    }
                }))
            }
            Local::Cluster => {
                Ok(shared.topology().ok_or_else(|| Failure::no_map().reply())?.answer(words, self.library))
            }
            Local::Command => command(words),
            Local::Config => self.config(shared, words),
            Local::Latency => latency(words),
            Local::SlowLog => self.slow_log(shared, words),
            Local::Function if words[1].eq_ignore_ascii_case(b"flush") => Ok(OK),
            Local::Function => {
                Err(Limit::Subcommand.error("ERR stormy-haystack does not support functions; use EVAL"))
            }
            Local::Hint => Ok(OK),
            Local::Info => Ok(self.info(shared, &words[1..])),
            Local::Role => Ok(self.role(shared)),
            Local::Unwatch => {
                self.unwatch();
                Ok(OK)
            }
            Local::Wait => match integer(&words[1]).and(integer(&words[2]))? {
                ..0 => Err(Reply::error("ERR timeout is negative")),
                _ => Ok(Reply::Integer(followers_in_majority(shared))),
            },
        }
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

    /// Answers `HELLO`, unless it must wait for its password to be verified.
    pub(super) fn hello(&mut self, shared: &mut Shared, words: &[Bytes]) -> Result<Option<Reply>, Reply> {
        let protocol = match words.get(1).map(|word| integer(word)) {
            None => self.protocol,
            Some(Ok(2)) => Protocol::V2,
            Some(Ok(3)) => Protocol::V3,
            Some(Ok(_)) => return Err(Reply::error("NOPROTO unsupported protocol version")),
            Some(Err(_)) => {
                return Err(Reply::error("ERR Protocol version is not an integer or out of range"));
            }
        };
        let mut rest = words.get(2..).unwrap_or_default();
        let mut credentials = None;
        let mut name = None;
        while let [option, tail @ ..] = rest {
            match (&*lowercase(option), tail) {
                (b"auth", [user, secret, tail @ ..]) => {
                    credentials = Some((user, secret));
                    rest = tail;
                }
                (b"setname", [word, tail @ ..]) => {
                    name = Some(label(word, "Client names")?);
                    rest = tail;
                }
                _ => {
                    return Err(Reply::error(format!(
                        "ERR Syntax error in HELLO option '{}'",
                        echoed(option)
                    )));
                }
            }
        }
        if let Some((user, secret)) = credentials
            && self.authenticate(shared, user, secret)?.is_none()
        {
            return Ok(None);
        }
        if self.user.is_none() && !self.is_public(shared) {
            return Err(Reply::error(
                "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> \
                 <pass> option can be used to authenticate the client and select the RESP protocol version at the same time",
            ));
        }
        self.protocol = protocol;
        name.into_iter().for_each(|name| self.name = name);
        Ok(Some(Reply::fields([
            ("server", Reply::bulk("redis")),
            (
                "version",
                Reply::bulk(if self.protocol == Protocol::V3 { RESP3_VERSION } else { REDIS_VERSION }),
            ),
            ("proto", Reply::Integer(self.protocol_number())),
            ("id", Reply::Integer(self.client.number.cast_signed())),
            ("mode", Reply::bulk(self.mode())),
            ("role", Reply::bulk(if self.upstream(shared).is_some() { "replica" } else { "master" })),
            ("modules", Reply::Array(Vec::new())),
        ])))
    }
}
