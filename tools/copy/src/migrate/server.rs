//! A session with one Redis server, which outlasts its connections.
//!
//! After a lost connection, a pipeline is sent again in full. Every pipeline must therefore be idempotent.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt::Display;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use haystack_wire::message::rows::Type;
use redis::{Cmd, FromRedisValue, InfoDict, RedisError, RedisResult, ServerError, Value, cmd};

use super::access::Access;
use super::link::{Link, TRANSIENT_CODES, with_code};
use super::url::Address;
use crate::clock::{Limit, now, pause};
use crate::context::say;
use crate::failure::{Exit, Failure};
use crate::signals::has_stop_signal;

/// The number of keys that one `SCAN` looks at.
const SCAN_COUNT: usize = 2048;
/// The number of arbitrary names that are looked up to see whether a server redirects to others.
const REDIRECT_PROBES: usize = 64;
/// The most processes to remember for one address.
const PROCESSES_MAX: usize = 64;
/// The field of `INFO` that has the server's Unix time, in microseconds.
pub(super) const CLOCK_FACT: &str = "server_time_usec";
const RECONNECT_PERIOD: Duration = Duration::from_millis(100);
/// The codes of the errors that a server gives only for a command that it knows.
const KEY_CODES: [&str; 4] = ["NOPERM", "WRONGTYPE", "MOVED", "ASK"];

/// Whether a server has a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    Present,
    Absent,
    /// The server answered with an error, such as a redirection or a missing right.
    Unknown,
}

/// What depends on the server's version.
#[derive(Clone, Copy)]
pub(super) struct Features {
    /// `XINFO STREAM FULL`, which shows when pending entries were delivered.
    pub(super) has_delivery_times: bool,
    /// `XGROUP CREATECONSUMER`.
    pub(super) can_create_consumers: bool,
    /// `SET` with `PXAT`.
    pub(super) has_absolute_expiry: bool,
    /// The numbers of entries added and read, and the highest deleted ID.
    pub(super) has_stream_counters: bool,
    /// `CLIENT NO-TOUCH`.
    pub(super) has_no_touch: bool,
    /// `PEXPIRETIME`, and the clock in `INFO`.
    pub(super) tells_dates: bool,
}

#[cfg(test)]
impl Features {
    pub(super) const ALL: Self = Self {
        has_delivery_times: true,
        can_create_consumers: true,
        has_absolute_expiry: true,
        has_stream_counters: true,
        has_no_touch: true,
        tells_dates: true,
    };
}

/// What the sessions with one address share.
pub(super) struct Endpoint {
    pub(super) address: Address,
    pub(super) access: Rc<Access>,
    /// A server that has never answered is not waited for: its address is probably wrong.
    has_answered: Cell<bool>,
    /// The `run_id` that the latest connection saw, and when.
    process: Cell<Option<(String, Instant)>>,
    /// The processes that the address has led to before that one.
    former: RefCell<BTreeSet<String>>,
    /// Set when the address leads to a former process again, as a proxy's may.
    pub(super) alternates: Cell<bool>,
    /// Set when a session gives up reconnecting.
    pub(super) was_lost: Cell<bool>,
    /// Set when a session fails because it has connected to another process.
    pub(super) has_restarted: Cell<bool>,
    /// The count of evicted keys that the first connection to the current process saw.
    pub(super) first_evictions: Cell<Option<u64>>,
}

impl Endpoint {
    pub(super) fn new(address: Address, access: Rc<Access>) -> Rc<Self> {
        Rc::new(Self {
            address,
            access,
            has_answered: false.into(),
            process: None.into(),
            former: RefCell::default(),
            alternates: false.into(),
            was_lost: false.into(),
            has_restarted: false.into(),
            first_evictions: None.into(),
        })
    }

    /// Notices a restart between two sessions. A proxy may alternate between processes, but those have run for longer.
    fn note_process(&self, facts: &InfoDict) {
        let Some(id) = facts.get::<String>("run_id") else { return };
        let latest = self.process.replace(Some((id.clone(), now())));
        let Some((earlier, at)) = latest.filter(|(earlier, _)| *earlier != id) else { return };
        let mut former = self.former.borrow_mut();
        if former.contains(&id) {
            self.alternates.set(true);
        } else if facts.get::<u64>("uptime_in_seconds").is_some_and(|up| up <= (now() - at).as_secs() + 1) {
            self.has_restarted.set(true);
        }
        if former.len() < PROCESSES_MAX {
            former.insert(earlier);
        }
    }

    /// Whether waiting may cure the error.
    fn is_transient(&self, error: &RedisError) -> bool {
        match error.code() {
            Some("LOADING") => true,
            _ if !self.has_answered.get() => false,
            // The server has turned away a connection like one that it accepted before, as at its `maxclients`.
            Some("ERR") => true,
            Some(code) => TRANSIENT_CODES.contains(&code),
            None => error.is_io_error(),
        }
    }

    pub(super) fn failure(&self, error: &RedisError) -> Failure {
        let direction = self.access.direction;
        let text = error.to_string();
        let detail = error.detail().unwrap_or_default();
        let (exit, reason) = match error.code() {
            Some("WRONGPASS") => (
                Exit::Refused,
                "it rejected the user or password. Check --password-file, the URL and $REDISCLI_AUTH".to_owned(),
            ),
            Some("NOAUTH") => {
                (Exit::Refused, "it needs a password. Use --password-file, $REDISCLI_AUTH or the URL".to_owned())
            }
            Some("NOPERM") => (Exit::Refused, format!("{text}. Grant the user `{}`", self.access.rights)),
            Some("OOM") => (Exit::Refused, "its memory is full. Raise its `maxmemory`".to_owned()),
            Some(_) => (Exit::Refused, format!("it answered: {detail}")),
            None if error.is_timeout() => (
                Exit::Unreachable,
                "it did not answer in time. Check the address and whether it needs redis:// or rediss://, or raise --timeout".to_owned(),
            ),
            None if text.contains("received fatal alert") => (
                Exit::Refused,
                format!("{text}. Pass a client certificate that it trusts, with --cert and --key"),
            ),
            None if text.contains("not valid for name") => (
                Exit::Refused,
                format!(
                    "{text}. Check the address. If this is the right server, connect by a name in its certificate, or pass \
                     that name as --sni. The nodes of a Redis Cluster must share that name, or announce their own"
                ),
            ),
            None if text.contains("certificate") => (
                Exit::Refused,
                format!("{text}. Pass its authority or its self-signed certificate as --cacert"),
            ),
            None if self.access.tls.is_some() => (
                Exit::Unreachable,
                format!("{text}. Check that Redis runs there with TLS, and whether it needs --cert and --key"),
            ),
            None => (
                Exit::Unreachable,
                format!("{text}. Check that Redis runs there, and whether it needs redis:// or rediss://"),
            ),
        };
        let action = direction.pick("read the source", "write to the destination");
        Failure::new(exit, format!("cannot {action} {}: {reason}", self.address))
    }

    pub(super) fn refusal(&self, reason: impl Display) -> Failure {
        let direction = self.access.direction;
        let verb = direction.verb();
        let toward = direction.toward();
        Failure::new(Exit::Refused, format!("cannot {verb} {toward} {}: {reason}", self.address))
    }
}

/// A session with one database.
pub(super) struct Server {
    pub(super) endpoint: Rc<Endpoint>,
    link: Option<Link>,
    pub(super) database: u32,
    /// The reply to `INFO` on the latest connection.
    facts: InfoDict,
    /// Whether the latest pipeline was sent more than once.
    pub(super) has_resent: bool,
    /// Whether the server has not kept the promise of [`Features::tells_dates`], as for a user without the right.
    pub(super) refuses_dates: bool,
    /// The server's count of expired fields when the session began, or when a reader last asked.
    pub(super) expired_fields: u64,
}

impl Server {
    pub(super) fn connect(endpoint: &Rc<Endpoint>, database: u32) -> Result<Self, Failure> {
        let endpoint = Rc::clone(endpoint);
        let facts = InfoDict::new("");
        let mut server = Self {
            endpoint,
            link: None,
            database,
            facts,
            has_resent: false,
            refuses_dates: false,
            expired_fields: 0,
        };
        server.exchange(&[], 0)?;
        server.expired_fields = expired_fields(&server.facts).unwrap_or(0);
        Ok(server)
    }

    /// A field of `INFO`, as of the latest connection.
    pub(super) fn fact<T: FromRedisValue>(&self, name: &str) -> Option<T> {
        self.facts.get(name)
    }

    pub(super) fn is(&self, name: &str, value: &str) -> bool {
        self.fact::<String>(name).is_some_and(|found| found == value)
    }

    /// A server that states no version is taken for a recent one.
    pub(super) fn features(&self) -> Features {
        let version = self.fact::<String>("redis_version");
        let is_at_least = |wanted: [u32; 2]| {
            version
                .as_ref()
                .is_none_or(|own| own.split('.').map_while(|it| it.parse::<u32>().ok()).ge(wanted))
        };
        Features {
            has_delivery_times: is_at_least([6, 0]),
            can_create_consumers: is_at_least([6, 2]),
            has_absolute_expiry: is_at_least([6, 2]),
            has_stream_counters: is_at_least([7, 0]),
            // A proxy that states no version may close the connection on a command that it lacks.
            has_no_touch: version.is_some() && is_at_least([7, 2]),
            tells_dates: self.facts.contains_key(&CLOCK_FACT) && is_at_least([7, 0]),
        }
    }

    /// Whether the server can expire the fields of a hash, as from Redis 7.4 and Valkey 9 on. Their reported versions do
    /// not tell, so this asks about a key that the server owns.
    pub(super) fn has_field_expiry(&mut self, name: &[u8]) -> Result<bool, Failure> {
        Ok(!self.run([command("HPTTL", name, &["FIELDS", "1", ""])])?.iter().any(is_unknown_command))
    }

    /// Whether `INFO` shows that the server can expire fields.
    pub(super) fn counts_expired_fields(&self) -> bool {
        expired_fields(&self.facts).is_some()
    }

    pub(super) const fn is_connected(&self) -> bool {
        self.link.is_some()
    }

    /// Selects a database. The inner error is the server's refusal.
    pub(super) fn select(&mut self, number: u32) -> Result<Result<(), ServerError>, Failure> {
        if let [Value::ServerError(error)] = &self.run([cmd("SELECT").arg(number).clone()])?[..] {
            return Ok(Err(error.clone()));
        }
        self.database = number;
        Ok(Ok(()))
    }

    pub(super) fn query<T: FromRedisValue>(&mut self, command: &Cmd) -> Result<T, Failure> {
        let reply = self.exchange(&command.get_packed_command(), 1)?.remove(0);
        let decoded = reply.extract_error().and_then(|reply| Ok(T::from_redis_value(reply)?));
        decoded.map_err(|error| self.endpoint.failure(&error))
    }

    /// Sends commands as a pipeline, and returns one reply for each. A reply may be an error about its key.
    pub(super) fn run(&mut self, commands: impl IntoIterator<Item = Cmd>) -> Result<Vec<Value>, Failure> {
        let mut packed = Vec::new();
        let mut count = 0;
        for command in commands {
            command.write_packed_command(&mut packed);
            count += 1;
        }
        if count == 0 { Ok(Vec::new()) } else { self.exchange(&packed, count) }
    }

    fn exchange(&mut self, packed: &[u8], count: usize) -> Result<Vec<Value>, Failure> {
        let endpoint = Rc::clone(&self.endpoint);
        let mut limit = None::<Limit>;
        let mut said = None;
        let earlier: Option<String> = self.fact("run_id");
        self.has_resent = false;
        loop {
            let error = match self.link.take().map_or_else(|| self.open(), Ok) {
                // Another process has other cursors, and may have lost keys.
                Ok(_)
                    if endpoint.has_restarted.get()
                        || earlier.is_some() && earlier != self.fact("run_id") =>
                {
                    endpoint.has_restarted.set(true);
                    return Err(endpoint.refusal("it keeps restarting or failing over"));
                }
                Ok(mut link) => match link.exchange(packed, count) {
                    Ok(replies) => {
                        self.link = Some(link);
                        return Ok(replies);
                    }
                    Err(error) => {
                        self.has_resent = true;
                        error
                    }
                },
                Err(error) => error,
            };
            // Loading takes as long as the data is large.
            let is_loading = error.code() == Some("LOADING");
            let retry_timeout = Limit::of(endpoint.access.retry_timeout);
            let limit = limit.insert(limit.filter(|_| !is_loading).unwrap_or(retry_timeout));
            if !endpoint.is_transient(&error) || limit.left().is_zero() {
                endpoint.was_lost.set(endpoint.is_transient(&error));
                return Err(endpoint.failure(&error));
            } else if has_stop_signal() {
                return Err(Failure::new(Exit::No, "interrupted"));
            } else if said.replace(is_loading) != Some(is_loading) {
                let name = &endpoint.address;
                say(&if is_loading {
                    format!("{name} is loading its data; waiting")
                } else if error.is_timeout() {
                    format!("{name} did not answer in time; reconnecting")
                } else {
                    format!("lost {name}: {error}; reconnecting")
                });
            }
            pause(RECONNECT_PERIOD);
        }
    }

    /// Connects to a server that has all its data, and selects the database.
    fn open(&mut self) -> RedisResult<Link> {
        let mut link = Link::open(&self.endpoint.address, &self.endpoint.access)?;
        self.facts = link.info()?;
        let unready = |code: &str, why: &str| Err(redis::make_extension_error(code.into(), Some(why.into())));
        if self.is("loading", "1") {
            return unready("LOADING", "it is loading its data");
        } else if self.is("master_link_status", "down") {
            return unready("MASTERDOWN", "it is a replica that has lost its primary. Name the primary");
        }
        self.endpoint.has_answered.set(true);
        self.endpoint.note_process(&self.facts);
        if self.endpoint.first_evictions.get().is_none() || self.endpoint.has_restarted.get() {
            self.endpoint.first_evictions.set(self.fact("evicted_keys"));
        }
        if self.features().has_no_touch {
            // The copy works without this, so an error reply, such as for a missing right, is ignored.
            link.exchange(&cmd("CLIENT").arg(&["NO-TOUCH", "ON"]).get_packed_command(), 1)?;
        }
        if self.endpoint.access.follows {
            link.introduce()?;
        }
        if self.database > 0 {
            // Waiting creates no database.
            link.query(cmd("SELECT").arg(self.database)).map_err(|error| {
                if error.code() == Some("ERR") { with_code("NODB", &error) } else { error }
            })?;
        }
        Ok(link)
    }

    /// Passes the names of all keys to `visit`, in batches. A name may occur twice if the server resizes its table.
    pub(super) fn scan(
        &mut self,
        visit: impl FnMut(&mut Self, Vec<Bytes>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.scan_type(None, visit)
    }

    /// Like [`Self::scan`], for the keys of one type if that is given. The filter needs Redis 6.
    pub(super) fn scan_type(
        &mut self,
        kind: Option<Type>,
        mut visit: impl FnMut(&mut Self, Vec<Bytes>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let filter = kind.map(|kind| ("TYPE", kind.name()));
        let mut cursor = "0".to_owned();
        loop {
            let mut names: Vec<Vec<u8>>;
            (cursor, names) =
                self.query(cmd("SCAN").arg(&cursor).arg("COUNT").arg(SCAN_COUNT).arg(filter))?;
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
    pub(super) fn redirects(&mut self) -> Result<bool, Failure> {
        let replies =
            self.run((0..REDIRECT_PROBES).map(|it| command("EXISTS", it.to_string().as_bytes(), &[])))?;
        Ok(replies.iter().any(|reply| matches!(reply, Value::ServerError(error) if error.code() == "MOVED")))
    }
}

/// The number of fields that have ever expired. Redis and Valkey have different names for it.
pub(super) fn expired_fields(info: &InfoDict) -> Option<u64> {
    info.get("expired_subkeys").or_else(|| info.get("expired_fields"))
}

/// A command on one key. `verb` may include a subcommand.
pub(super) fn command(verb: &str, key: &[u8], arguments: &[&str]) -> Cmd {
    let bytes = verb.len() + key.len() + arguments.iter().map(|it| it.len()).sum::<usize>();
    let mut command = Cmd::with_capacity(3 + arguments.len(), bytes);
    for word in verb.split(' ') {
        command.arg(word);
    }
    command.arg(key).arg(arguments);
    command
}

pub(super) fn is_unknown_command(reply: &Value) -> bool {
    matches!(reply, Value::ServerError(error) if !KEY_CODES.contains(&error.code()))
}

pub(super) fn error_text(error: &ServerError) -> String {
    format!("{} {}", error.code(), error.details().unwrap_or_default())
}
