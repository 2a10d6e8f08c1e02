//! The commands that the gateway answers by itself.

use std::sync::Arc;

use bytes::Bytes;

use super::connection::Connection;
use super::shared::{Port, Shared};
use crate::commands::context::integer;
use crate::commands::table::{COMMANDS, Command, Local, command_names};
use crate::commands::{glob, stateless};
use crate::execution::backend::Failure;
use crate::limits::{NAME_BYTES_MAX, PATTERN_BYTES_MAX, REQUEST_BYTES_MAX};
use crate::protocol::reply::{OK, Protocol, Reply, SYNTAX, echoed, unknown_subcommand, wrong_arity};
use crate::protocol::words::lowercase;

/// The Redis version that the gateway reports. Clients use it to choose features.
const REDIS_VERSION: &str = "7.2.4";

/// Redis's thresholds for its compact encodings, with their defaults. Programs may set them, which has no effect.
const ENCODING_SETTINGS: [(&str, i64); 14] = [
    ("hash-max-listpack-entries", 512),
    ("hash-max-listpack-value", 64),
    ("hash-max-ziplist-entries", 512),
    ("hash-max-ziplist-value", 64),
    ("list-compress-depth", 0),
    ("list-max-listpack-size", -2),
    ("list-max-ziplist-size", -2),
    ("set-max-intset-entries", 512),
    ("set-max-listpack-entries", 128),
    ("set-max-listpack-value", 64),
    ("zset-max-listpack-entries", 128),
    ("zset-max-listpack-value", 64),
    ("zset-max-ziplist-entries", 128),
    ("zset-max-ziplist-value", 64),
];

/// Validates the name of a connection or a client library.
fn label(word: &[u8], what: &str) -> Result<String, Reply> {
    if word.len() > NAME_BYTES_MAX {
        return Err(Reply::error(format!("ERR {what} cannot be longer than {NAME_BYTES_MAX} bytes.")));
    }
    if !word.iter().all(u8::is_ascii_graphic) {
        return Err(Reply::error(format!(
            "ERR {what} cannot contain spaces, newlines or special characters."
        )));
    }
    Ok(String::from_utf8_lossy(word).into_owned())
}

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

fn config(shared: &Shared, words: &[Bytes]) -> Result<Reply, Reply> {
    let config = &shared.config;
    let settings = [
        ("appendfsync", if config.is_durable { "always" } else { "no" }.to_owned()),
        ("appendonly", if config.is_durable { "yes" } else { "no" }.to_owned()),
        ("databases", "1".to_owned()),
        ("maxclients", config.connections.to_string()),
        ("maxmemory", config.memory_limit.to_string()),
        ("maxmemory-policy", "noeviction".to_owned()),
        ("notify-keyspace-events", String::new()),
        ("proto-max-bulk-len", REQUEST_BYTES_MAX.to_string()),
        ("save", String::new()),
        ("timeout", "0".to_owned()),
    ];
    match (&*lowercase(&words[1]), &words[2..]) {
        (b"get", patterns @ [_, ..]) => {
            if patterns.iter().map(|it| it.len() + 1).sum::<usize>() > PATTERN_BYTES_MAX {
                return Err(Reply::error(format!(
                    "ERR the patterns are longer than {PATTERN_BYTES_MAX} bytes"
                )));
            }
            let patterns: Vec<Vec<u8>> = patterns.iter().map(|it| it.to_ascii_lowercase()).collect();
            let matching = settings
                .into_iter()
                .chain(ENCODING_SETTINGS.map(|(name, default)| (name, default.to_string())))
                .filter(|(name, _)| patterns.iter().any(|it| glob::matches(it, name.as_bytes())));
            Ok(Reply::Map(matching.map(|(name, value)| (Reply::bulk(name), Reply::bulk(value))).collect()))
        }
        (b"set", [name, value])
            if settings.iter().any(|it| name.eq_ignore_ascii_case(it.0.as_bytes()) && it.1 == *value) =>
        {
            Ok(OK)
        }
        (b"set", [name, value])
            if ENCODING_SETTINGS.iter().any(|it| name.eq_ignore_ascii_case(it.0.as_bytes())) =>
        {
            integer(value).map(|_| OK)
        }
        (b"set", _) => {
            Err(Reply::error("ERR CONFIG SET cannot change settings here; edit the daemon's config file"))
        }
        (b"get", _) => Err(wrong_arity("config|get")),
        _ => Err(unknown_subcommand(words, "GET")),
    }
}

/// The number of followers in a majority. At least this many hold each acknowledged write.
fn followers_in_majority(shared: &Shared) -> i64 {
    let partitions = shared.backend.client.map().into_iter().flat_map(|map| &map.partitions);
    partitions.map(|partition| partition.replicas.len() as i64 / 2).min().unwrap_or(0)
}

impl Connection {
    pub(super) fn local(&mut self, shared: &Shared, local: Local, words: &[Bytes]) -> Result<Reply, Reply> {
        match local {
            Local::Echo | Local::Ping | Local::Time => stateless::answer(local, words, shared.unix_ms),
            Local::Select => {
                self.session.database = shared.context(self.session.database).parse_database(&words[1])?;
                Ok(OK)
            }
            Local::Acl => match (&*lowercase(&words[1]), &self.session.user) {
                (b"whoami", Some(user)) => Ok(Reply::bulk(user.name.clone())),
                _ => Err(unknown_subcommand(words, "WHOAMI; manage users with `haystackd user`")),
            },
            Local::Client => self.client(words),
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
            Local::Cluster => Ok(shared
                .topology()
                .ok_or_else(|| Failure::no_map().reply())?
                .answer(words, self.session.library())),
            Local::Command => command(words),
            Local::Config => config(shared, words),
            Local::Function if words[1].eq_ignore_ascii_case(b"flush") => Ok(OK),
            Local::Function => Err(Reply::error("ERR stormy-haystack does not support functions; use EVAL")),
            Local::Hint => Ok(OK),
            Local::Info => Ok(self.info(shared, &words[1..])),
            Local::Role => {
                Ok(Reply::Array(vec![Reply::bulk("master"), Reply::Integer(0), Reply::Array(Vec::new())]))
            }
            Local::Unwatch => {
                self.session.unwatch();
                Ok(OK)
            }
            Local::Wait => match integer(&words[1]).and(integer(&words[2]))? {
                ..0 => Err(Reply::error("ERR timeout is negative")),
                _ => Ok(Reply::Integer(followers_in_majority(shared))),
            },
        }
    }

    const fn mode(&self) -> &'static str {
        match self.port {
            Port::Standalone => "standalone",
            Port::Cluster => "cluster",
        }
    }

    const fn protocol_number(&self) -> i64 {
        match self.session.protocol {
            Protocol::V2 => 2,
            Protocol::V3 => 3,
        }
    }

    fn client(&mut self, words: &[Bytes]) -> Result<Reply, Reply> {
        let resp = self.protocol_number();
        let session = &mut self.session;
        match (&*lowercase(&words[1]), &words[2..]) {
            (b"id", []) => return Ok(Reply::Integer(self.id.0.cast_signed())),
            (b"getname", []) if session.name.is_empty() => return Ok(Reply::Nil),
            (b"getname", []) => return Ok(Reply::bulk(session.name.clone())),
            (b"info", []) => {
                let ((local, remote), [library, version]) = (self.addresses, &session.library);
                let user = session.user.as_ref().map_or("", |user| &user.name);
                return Ok(Reply::Text(format!(
                    "id={} addr={remote} laddr={local} name={} db=0 user={user} resp={resp} lib-name={library} lib-ver={version}\n",
                    self.id.0, session.name
                )));
            }
            (b"setname", [name]) => session.name = label(name, "Client names")?,
            (b"setinfo", [field, value]) => match &*lowercase(field) {
                b"lib-name" => session.library[0] = label(value, "lib-name")?,
                b"lib-ver" => session.library[1] = label(value, "lib-ver")?,
                _ => return Err(Reply::error(format!("ERR Unrecognized option '{}'", echoed(field)))),
            },
            (name @ (b"id" | b"getname" | b"info" | b"setname" | b"setinfo"), _) => {
                return Err(wrong_arity(&format!("client|{}", echoed(name))));
            }
            _ => return Err(unknown_subcommand(words, "GETNAME, ID, INFO, SETINFO or SETNAME")),
        }
        Ok(OK)
    }

    fn info(&self, shared: &Shared, wanted: &[Bytes]) -> Reply {
        let (config, stats) = (&shared.config, shared.pool.stats_without(shared.index).plus(&shared.stats));
        let server = format!(
            "redis_version:{REDIS_VERSION}\nserver_name:stormy-haystack\nhaystack_version:{}\nredis_mode:{}\ntcp_port:{}\n\
             uptime_in_seconds:{}\n",
            env!("CARGO_PKG_VERSION"),
            self.mode(),
            self.addresses.0.port(),
            shared.now.saturating_since(shared.started).as_secs()
        );
        let totals = format!(
            "total_connections_received:{}\ntotal_commands_processed:{}\nrejected_connections:{}\nevicted_keys:0\n",
            stats.accepted, stats.commands, stats.rejected
        );
        let memory = format!(
            "used_memory:{0}\nused_memory_rss:{0}\nmaxmemory:{1}\nmaxmemory_policy:noeviction\n",
            shared.resident_bytes, config.memory_limit
        );
        let sections = [
            ("Server", server),
            (
                "Clients",
                format!(
                    "connected_clients:{}\nblocked_clients:0\nmaxclients:{}\n",
                    stats.connections, config.connections
                ),
            ),
            ("Memory", memory),
            ("Persistence", format!("loading:0\naof_enabled:{}\n", u8::from(config.is_durable))),
            ("Stats", totals),
            ("Replication", "role:master\nconnected_slaves:0\n".to_owned()),
            ("Cluster", format!("cluster_enabled:{}\n", u8::from(self.port == Port::Cluster))),
        ];
        let is_wanted = |name: &str| {
            let selects = |word: &Bytes| {
                [name, "all", "default", "everything"]
                    .iter()
                    .any(|it| word.eq_ignore_ascii_case(it.as_bytes()))
            };
            wanted.is_empty() || wanted.iter().any(selects)
        };
        let texts = sections
            .into_iter()
            .filter(|(name, _)| is_wanted(name))
            .map(|(name, text)| format!("# {name}\n{text}"));
        Reply::Text(texts.collect::<Vec<_>>().join("\n").replace('\n', "\r\n"))
    }

    fn authenticate(&mut self, shared: &mut Shared, name: &[u8], token: &[u8]) -> Result<Reply, Reply> {
        let user = match &shared.config.users {
            Some(users) => users.authenticate(name, token),
            None => (name == b"default").then(|| Arc::clone(&shared.anyone)),
        };
        if user.is_none() {
            shared.stats.auth_failures += 1;
            shared.refused = Some(self.addresses.1);
            let hint = if name == b"default" { " Without a user name, the user is `default`." } else { "" };
            return Err(Reply::error(format!(
                "WRONGPASS invalid username-password pair or user is disabled.{hint}"
            )));
        }
        self.session.user = user;
        Ok(OK)
    }

    pub(super) fn auth(&mut self, shared: &mut Shared, words: &[Bytes]) -> Result<Reply, Reply> {
        match &words[1..] {
            [_] if shared.config.users.is_none() => Err(Reply::error(
                "ERR AUTH <password> called without any password configured for the default user. Are you sure your \
                 configuration is correct?",
            )),
            [token] => self.authenticate(shared, b"default", token),
            [name, token] => self.authenticate(shared, name, token),
            _ => Err(SYNTAX),
        }
    }

    pub(super) fn hello(&mut self, shared: &mut Shared, words: &[Bytes]) -> Result<Reply, Reply> {
        let protocol = match words.get(1).map(|word| integer(word)) {
            None => self.session.protocol,
            Some(Ok(2)) => Protocol::V2,
            Some(Ok(3)) => Protocol::V3,
            Some(Ok(_)) => return Err(Reply::error("NOPROTO unsupported protocol version")),
            Some(Err(_)) => {
                return Err(Reply::error("ERR Protocol version is not an integer or out of range"));
            }
        };
        let (mut rest, mut credentials, mut name) = (words.get(2..).unwrap_or_default(), None, None);
        while let [option, tail @ ..] = rest {
            match (&*lowercase(option), tail) {
                (b"auth", [user, token, tail @ ..]) => (credentials, rest) = (Some((user, token)), tail),
                (b"setname", [word, tail @ ..]) => (name, rest) = (Some(label(word, "Client names")?), tail),
                _ => {
                    return Err(Reply::error(format!(
                        "ERR Syntax error in HELLO option '{}'",
                        echoed(option)
                    )));
                }
            }
        }
        credentials.map(|(user, token)| self.authenticate(shared, user, token)).transpose()?;
        if self.session.user.is_none() {
            return Err(Reply::error(
                "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> \
                 <pass> option can be used to authenticate the client and select the RESP protocol version at the same time",
            ));
        }
        self.session.protocol = protocol;
        name.into_iter().for_each(|name| self.session.name = name);
        Ok(Reply::fields([
            ("server", Reply::bulk("redis")),
            ("version", Reply::bulk(REDIS_VERSION)),
            ("proto", Reply::Integer(self.protocol_number())),
            ("id", Reply::Integer(self.id.0.cast_signed())),
            ("mode", Reply::bulk(self.mode())),
            ("role", Reply::bulk("master")),
            ("modules", Reply::Array(Vec::new())),
        ]))
    }
}
