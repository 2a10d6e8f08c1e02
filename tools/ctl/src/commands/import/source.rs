//! Connects to the source, and finds its primaries and databases. No message contains the URL, which may hold a password.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use haystack_wire::database::Database;
use haystack_wire::slot::{SLOTS, slot_of};
use redis::{
    Cmd, ConnectionAddr, ConnectionInfo, ErrorKind, FromRedisValue, InfoDict, IntoConnectionInfo as _,
    ProtocolVersion, RedisError, Value, cmd,
};

use super::databases::{self, Size};
use crate::cli::Import;
use crate::context::say;
use crate::failure::{Exit, Failure};

/// The number of keys that one `SCAN` looks at.
const SCAN_COUNT: usize = 2048;
/// The number of arbitrary names that are looked up to see whether a server redirects to others.
const REDIRECT_PROBES: usize = 64;
/// Errors that concern the whole server rather than one key.
const FATAL_CODES: [&str; 5] = ["NOAUTH", "LOADING", "BUSY", "MASTERDOWN", "CLUSTERDOWN"];

pub(super) struct Source {
    /// The host and port.
    pub(super) name: String,
    /// The ID of the source's cluster, if the source is a Redis port of stormy-haystack.
    pub(super) cluster_id: Option<String>,
    /// The only server, or the primaries of a cluster.
    nodes: Vec<Node>,
    /// The database that the URL names.
    only: Option<u32>,
    is_mirror: bool,
}

#[derive(Clone)]
struct Node {
    info: ConnectionInfo,
    slots: Vec<RangeInclusive<u16>>,
    timeout: Duration,
    /// Whether `INFO` may still count deleted keys, as that of stormy-haystack does.
    caches_info: bool,
}

/// One database of one server.
pub(super) struct Shard<'a> {
    node: &'a Node,
    pub(super) number: u32,
    /// The number of keys that the server reported, which may be wrong.
    pub(super) keys: u64,
    /// False for a database that only the cluster has.
    pub(super) exists: bool,
}

/// Whether a server has a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    Present,
    Absent,
    /// The server answered with an error, such as a redirection or a missing right.
    Unknown,
}

impl Source {
    pub(super) fn open(asked: &Import, timeout: Duration) -> Result<Self, Failure> {
        #[expect(deprecated, reason = "ring lacks post-quantum key exchange, but the links use it already")]
        let provider = rustls::crypto::ring::default_provider();
        // This fails only if a provider is installed already.
        drop(provider.install_default());
        let (info, only) = parse(asked)?;
        let mut node = Node { info, slots: vec![0..=SLOTS - 1], timeout, caches_info: false };
        let mut server = node.connect(0)?;
        let facts: InfoDict = server.query(&cmd("INFO"))?;
        let is = |name, value: &str| facts.get::<String>(name).is_some_and(|found| found == value);
        if is("redis_mode", "sentinel") || is("server_mode", "sentinel") {
            return Err(server.refusal("it is a Sentinel. Name the primary, which `SENTINEL MASTERS` shows"));
        }
        if is("master_link_status", "down") {
            return Err(server
                .refusal("it is a replica that has lost its primary, and may lack keys. Name the primary"));
        }
        if is("loading", "1") {
            return Err(server.refusal("it is still loading its data. Try again when it has finished"));
        }
        // A database that does not exist must not pass for an empty one.
        only.map(|number| node.connect(number)).transpose()?;
        let cluster_id: Option<String> = facts.get("haystack_cluster_id");
        node.caches_info = cluster_id.is_some();
        if cluster_id.is_some() && is("cluster_enabled", "1") && only.is_none() {
            say(
                "warning: this port of the source shows only database 0; name its `resp` port to import the others too",
            );
        }
        let nodes = if is("cluster_enabled", "1") || server.redirects()? {
            node.primaries(&mut server)?
        } else {
            vec![node]
        };
        Ok(Self { name: server.name, cluster_id, nodes, only, is_mirror: asked.mirror })
    }

    /// The databases to import, including empty ones.
    pub(super) fn shards(&self) -> Result<Vec<Shard<'_>>, Failure> {
        let mut shards = Vec::new();
        for node in &self.nodes {
            if let Some(number) = self.only {
                let keys = node.size(&mut node.connect(number)?, number)?.keys;
                shards.push(Shard { node, number, keys, exists: true });
                continue;
            }
            let found = databases::find(node.connect(0)?, self.is_mirror)?;
            let absent = (0..u32::from(Database::COUNT)).filter(|number| !found.contains_key(number));
            shards.extend(absent.map(|number| Shard { node, number, keys: 0, exists: false }));
            shards.extend(found.into_iter().map(|(number, keys)| Shard { node, number, keys, exists: true }));
        }
        Ok(shards)
    }
}

/// Returns the address with its credentials, and the database that the URL names.
fn parse(asked: &Import) -> Result<(ConnectionInfo, Option<u32>), Failure> {
    if Path::new(&asked.url).exists() {
        return Err(Failure::usage(
            "`import` needs the redis:// URL of a running server. For an RDB or append-only file, start a `redis-server` \
             on it first. For a dump, use `haystackctl load`",
        ));
    }
    let invalid = || {
        Failure::usage(
            "invalid URL: expected redis://[USER:PASSWORD@]HOST[:PORT][/DB], or rediss:// for TLS. If the password has \
             special characters, percent-encode them or use --password-file",
        )
    };
    let url = redis::parse_redis_url(&asked.url).filter(|url| !url.scheme().ends_with("unix"));
    // An unescaped `?` or `#` in a password would turn the text before it into the host and port.
    let url = url.filter(|url| url.query().is_none() && url.fragment().is_none()).ok_or_else(invalid)?;
    let path = Some(url.path().trim_matches('/')).filter(|path| !path.is_empty());
    let only = path.map(str::parse::<u32>).transpose().map_err(|_| invalid())?;
    match (only, asked.db) {
        (None, Some(_)) => {
            return Err(Failure::usage("--db needs one source database: end the URL with /DB, such as /0"));
        }
        (Some(number), None) if Database::new(number).is_none() => {
            return Err(Failure::usage(format!(
                "the cluster has databases 0 to 15: pass --db N to copy database {number} into one of them"
            )));
        }
        _ => {}
    }
    let info = url.into_connection_info().map_err(|_| invalid())?;
    let mut settings =
        info.redis_settings().clone().set_protocol(ProtocolVersion::RESP2).set_skip_set_lib_name().set_db(0);
    if let Some(file) = &asked.password_file {
        let text = haystack_input::text::read_file(file)
            .map_err(|error| Failure::usage(format!("cannot read the password file: {error}")))?;
        settings = settings.set_password(text.lines().next().unwrap_or_default());
    } else if settings.password().is_none()
        && let Some(password) = std::env::var("REDISCLI_AUTH").ok().filter(|it| !it.is_empty())
    {
        settings = settings.set_password(password);
    }
    Ok((info.set_redis_settings(settings), only))
}

impl Node {
    fn connect(&self, database: u32) -> Result<Server, Failure> {
        let name = self.info.addr().to_string();
        let connection = redis::Client::open(self.info.clone()).and_then(|client| {
            let connection = client.get_connection_with_timeout(self.timeout)?;
            connection.set_read_timeout(Some(self.timeout))?;
            connection.set_write_timeout(Some(self.timeout))?;
            Ok(connection)
        });
        let mut server = Server { connection: connection.map_err(|error| failure(&name, &error))?, name };
        if database > 0 {
            server.query::<()>(cmd("SELECT").arg(database))?;
        }
        Ok(server)
    }

    /// The size of the selected database `number`: the larger of what `INFO` and `DBSIZE` report.
    fn size(&self, server: &mut Server, number: u32) -> Result<Size, Failure> {
        let size =
            databases::reported(server)?.remove(&number).filter(|_| !self.caches_info).unwrap_or_default();
        Ok(Size { keys: size.keys.max(databases::dbsize(server)?), ..size })
    }

    /// The primaries of the cluster to which this node belongs.
    fn primaries(&self, server: &mut Server) -> Result<Vec<Self>, Failure> {
        let mut primaries = BTreeMap::<_, Vec<_>>::new();
        for range in server.query::<Vec<Value>>(cmd("CLUSTER").arg("SLOTS"))? {
            if let Some([Value::Int(first), Value::Int(last), Value::Array(primary), ..]) =
                range.as_sequence()
                && let [host, Value::Int(port), ..] = &primary[..]
            {
                // A node gives no host if it is the one that the client used.
                let host = String::from_redis_value_ref(host).ok().filter(|host| !host.is_empty());
                primaries.entry((host, *port as u16)).or_default().push(*first as u16..=*last as u16);
            }
        }
        let served: usize = primaries.values().flatten().map(ExactSizeIterator::len).sum();
        if served != usize::from(SLOTS) {
            return Err(server.refusal(format!(
                "its cluster serves {served} of {SLOTS} slots. Repair it with `redis-cli --cluster fix`"
            )));
        }
        let node = |((announced, announced_port), slots): ((Option<String>, u16), _)| {
            let mut address = self.info.addr().clone();
            if let ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } = &mut address
            {
                (*host, *port) = (announced.unwrap_or_else(|| host.clone()), announced_port);
            }
            Self { info: self.info.clone().set_addr(address), slots, ..*self }
        };
        Ok(primaries.into_iter().map(node).collect())
    }
}

impl Shard<'_> {
    pub(super) fn connect(&self) -> Result<Server, Failure> {
        self.node.connect(self.number)
    }

    /// Asks `server`, a connection to this database, for the current size.
    pub(super) fn size(&self, server: &mut Server) -> Result<Size, Failure> {
        self.node.size(server, self.number)
    }

    /// Whether this server would hold a key with this name.
    pub(super) fn owns(&self, name: &[u8]) -> bool {
        let slot = slot_of(name).0;
        self.node.slots.iter().any(|slots| slots.contains(&slot))
    }
}

/// A connection to one database.
pub(super) struct Server {
    connection: redis::Connection,
    name: String,
}

impl Server {
    pub(super) fn query<T: FromRedisValue>(&mut self, command: &Cmd) -> Result<T, Failure> {
        command.query(&mut self.connection).map_err(|error| failure(&self.name, &error))
    }

    /// Sends commands as a pipeline, and returns one reply for each. A reply may be an error about its key.
    pub(super) fn run(&mut self, commands: impl IntoIterator<Item = Cmd>) -> Result<Vec<Value>, Failure> {
        let packed: Vec<_> = commands.into_iter().map(|command| command.get_packed_command()).collect();
        if packed.is_empty() {
            return Ok(Vec::new());
        }
        let replies = self.connection.send_packed_command(&packed.concat()).and_then(|()| {
            let receive = |_| match self.connection.recv_response()? {
                Value::ServerError(error) if FATAL_CODES.contains(&error.code()) => Err(error.into()),
                reply => Ok(reply),
            };
            packed.iter().map(receive).collect()
        });
        replies.map_err(|error| failure(&self.name, &error))
    }

    /// Passes the names of all keys to `visit`, in batches. A name may occur twice if the server resizes its table.
    pub(super) fn scan(
        &mut self,
        mut visit: impl FnMut(&mut Self, Vec<Bytes>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut cursor = "0".to_owned();
        loop {
            let mut names: Vec<Vec<u8>>;
            (cursor, names) = self.query(cmd("SCAN").arg(&cursor).arg("COUNT").arg(SCAN_COUNT))?;
            names.sort_unstable();
            names.dedup();
            visit(self, names.into_iter().map(Bytes::from).collect())?;
            if cursor == "0" {
                return Ok(());
            }
        }
    }

    /// Asks whether the server has each name. A key is absent only if two different commands say so.
    pub(super) fn look_up(&mut self, names: Vec<Bytes>) -> Result<Vec<(Bytes, Presence)>, Failure> {
        let replies =
            self.run(names.iter().flat_map(|name| ["EXISTS", "TYPE"].map(|verb| command(verb, name, &[]))))?;
        let presence = |[exists, kind]: &[Value; 2]| match (
            exists,
            String::from_redis_value_ref(kind).map(|kind| kind != "none"),
        ) {
            (Value::Int(1), _) | (_, Ok(true)) => Presence::Present,
            (Value::Int(0), Ok(false)) => Presence::Absent,
            _ => Presence::Unknown,
        };
        Ok(names.into_iter().zip(replies.as_chunks().0.iter().map(presence)).collect())
    }

    /// The distinct results of `count` calls of `RANDOMKEY`. There are none if the server refuses the command.
    pub(super) fn random_names(&mut self, count: usize) -> Result<Vec<Bytes>, Failure> {
        let name = |reply| if let Value::BulkString(name) = reply { Some(Bytes::from(name)) } else { None };
        let replies = self.run(std::iter::repeat_n(cmd("RANDOMKEY"), count))?;
        Ok(Vec::from_iter(BTreeSet::from_iter(replies.into_iter().filter_map(name))))
    }

    /// Whether other servers hold some of the keys, whatever `INFO` says.
    fn redirects(&mut self) -> Result<bool, Failure> {
        let replies =
            self.run((0..REDIRECT_PROBES).map(|it| command("EXISTS", it.to_string().as_bytes(), &[])))?;
        Ok(replies.iter().any(|reply| matches!(reply, Value::ServerError(error) if error.code() == "MOVED")))
    }

    pub(super) fn refusal(&self, reason: impl Display) -> Failure {
        Failure::new(Exit::Refused, format!("cannot import from {}: {reason}", self.name))
    }
}

/// A command on one key. `verb` may include a subcommand.
pub(super) fn command(verb: &str, key: &[u8], arguments: &[&str]) -> Cmd {
    let mut command = Cmd::new();
    command.arg(Vec::from_iter(verb.split(' '))).arg(key).arg(arguments);
    command
}

fn failure(name: &str, error: &RedisError) -> Failure {
    let (exit, reason) = match (error.kind(), error.code()) {
        (ErrorKind::AuthenticationFailed, _) | (_, Some("WRONGPASS")) => (
            Exit::Refused,
            "it rejected the user or password, or needs none. Check --password-file, the URL and $REDISCLI_AUTH".to_owned(),
        ),
        (_, Some("NOAUTH")) => (Exit::Refused, "it needs a password. Use --password-file, $REDISCLI_AUTH or the URL".to_owned()),
        (_, Some("NOPERM")) => (Exit::Refused, format!("{error}. Grant the user `~* +@read +info +select +cluster|slots`")),
        (_, Some(_)) => (Exit::Refused, format!("it answered: {}", error.detail().unwrap_or_default())),
        _ if error.is_timeout() => (
            Exit::Unreachable,
            "it did not answer in time. Check the address and whether it needs redis:// or rediss://, or raise --timeout".to_owned(),
        ),
        _ if error.to_string().contains("certificate") => (
            Exit::Refused,
            format!("{error}. Use the host name in its certificate, and name a private authority in $SSL_CERT_FILE"),
        ),
        _ => (Exit::Unreachable, format!("{error}. Check that Redis runs there, and whether it needs redis:// or rediss://")),
    };
    Failure::new(exit, format!("cannot read the source {name}: {reason}"))
}
