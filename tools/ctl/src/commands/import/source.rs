//! Connects to the source, and finds its primaries and databases. No message contains the URL, which may hold a password.

use std::collections::BTreeMap;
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

use crate::cli::Import;
use crate::failure::{Exit, Failure};

/// The number of keys that one `SCAN` looks at.
const SCAN_COUNT: usize = 2048;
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
}

#[derive(Clone)]
struct Node {
    info: ConnectionInfo,
    slots: Vec<RangeInclusive<u16>>,
    timeout: Duration,
}

/// One database of one server.
pub(super) struct Shard<'a> {
    node: &'a Node,
    pub(super) number: u32,
    /// The number of keys that the server reported.
    pub(super) keys: u64,
}

impl Source {
    pub(super) fn open(asked: &Import, timeout: Duration) -> Result<Self, Failure> {
        #[expect(deprecated, reason = "ring lacks post-quantum key exchange, but the links use it already")]
        let provider = rustls::crypto::ring::default_provider();
        // This fails only if a provider is installed already.
        drop(provider.install_default());
        let (info, only) = parse(asked)?;
        let node = Node { info, slots: vec![0..=SLOTS - 1], timeout };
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
        let nodes = if is("cluster_enabled", "1") { node.primaries(&mut server)? } else { vec![node] };
        Ok(Self { name: server.name, cluster_id: facts.get("haystack_cluster_id"), nodes, only })
    }

    /// The databases to import, including empty ones.
    pub(super) fn shards(&self) -> Result<Vec<Shard<'_>>, Failure> {
        let mut shards = Vec::new();
        for node in &self.nodes {
            let keyspace: String = node.connect(0)?.query(cmd("INFO").arg("keyspace"))?;
            let mut sizes: BTreeMap<u32, u64> =
                (0..Database::COUNT.into()).chain(self.only).map(|it| (it, 0)).collect();
            sizes.extend(keyspace.lines().filter_map(|line| -> Option<(u32, u64)> {
                let (number, rest) = line.strip_prefix("db")?.split_once(":keys=")?;
                Some((number.parse().ok()?, rest.split(',').next()?.parse().ok()?))
            }));
            sizes.retain(|number, _| self.only.is_none_or(|only| only == *number));
            shards.extend(sizes.into_iter().map(|(number, keys)| Shard { node, number, keys }));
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
            Self { info: self.info.clone().set_addr(address), slots, timeout: self.timeout }
        };
        Ok(primaries.into_iter().map(node).collect())
    }
}

impl Shard<'_> {
    pub(super) fn connect(&self) -> Result<Server, Failure> {
        self.node.connect(self.number)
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
    fn query<T: FromRedisValue>(&mut self, command: &Cmd) -> Result<T, Failure> {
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

    /// Those of `names` that the server does not confirm to have.
    pub(super) fn missing(&mut self, names: Vec<Bytes>) -> Result<Vec<Bytes>, Failure> {
        let replies = self.run(names.iter().map(|name| command("EXISTS", name, &[])))?;
        Ok(names
            .into_iter()
            .zip(replies)
            .filter(|(_, reply)| *reply != Value::Int(1))
            .map(|(name, _)| name)
            .collect())
    }

    fn refusal(&self, reason: impl Display) -> Failure {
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
