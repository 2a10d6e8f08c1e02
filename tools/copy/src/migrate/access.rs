//! Combines the URL, the flags and the environment into what a connection to Redis needs.

use std::ffi::OsString;
use std::io::{self, IsTerminal as _};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::FileTypeExt as _;
use std::time::Duration;
use std::{env, fs};

use super::Redis;
use super::direction::Direction;
use super::tls::Tls;
use super::url::{Address, DEFAULT_HOST, DEFAULT_PORT, Url};
use crate::context::{Context, say};
use crate::failure::Failure;

/// How long a lost server may stay away without `--timeout`. That covers a restart or a failover.
const DEFAULT_RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The settings that all connections share.
pub(super) struct Access {
    pub(super) direction: Direction,
    /// Whether the command is `import --follow`.
    pub(super) follows: bool,
    pub(super) address: Address,
    /// Redis's database, if only one is meant.
    pub(super) database: Option<u32>,
    pub(super) tls: Option<Tls>,
    /// The arguments of `AUTH`, to be tried in order.
    pub(super) logins: Vec<Vec<Vec<u8>>>,
    /// The ACL rules that the user needs.
    pub(super) rights: String,
    pub(super) timeout: Duration,
    /// How long to try to reconnect.
    pub(super) retry_timeout: Duration,
}

impl Access {
    pub(super) fn new(direction: Direction, asked: &Redis, context: &Context) -> Result<Self, Failure> {
        let mut url = match asked.url.as_ref().or(asked.uri.as_ref()) {
            Some(text) => parse(direction, text)?,
            None => Url::default(),
        };
        let host = asked.host.as_deref().unwrap_or(DEFAULT_HOST).trim_matches(['[', ']']);
        let address = (asked.socket.clone().map(Address::Unix).or(url.address.take()))
            .unwrap_or_else(|| Address::Tcp(host.to_owned(), asked.port.unwrap_or(DEFAULT_PORT)));
        let has_password = url.options.contains_key("password");
        let tls = Tls::new(asked, &mut url, &address)?;
        let logins = logins(asked, &mut url)?;
        if has_password && !url.options.is_empty() {
            // Their names may be the rest of that password.
            say("warning: ignoring unknown options of the URL. In a password, write & as %26");
        } else if !url.options.is_empty() {
            let names = Vec::from_iter(url.options.into_keys()).join(", ");
            say(&format!("warning: ignoring these options of the URL: {names}"));
        }
        let timeout = context.timeout;
        let retry_timeout = context.limit.unwrap_or(DEFAULT_RETRY_TIMEOUT);
        let database = asked.number.or(url.database);
        Ok(Self {
            direction,
            follows: false,
            address,
            database,
            tls,
            logins,
            rights: direction.rights().to_owned(),
            timeout,
            retry_timeout,
        })
    }
}

fn parse(direction: Direction, text: &str) -> Result<Url, Failure> {
    match fs::metadata(text) {
        Ok(file) if file.file_type().is_socket() => {
            Ok(Url { address: Some(Address::Unix(text.into())), ..Url::default() })
        }
        Ok(_)
            if direction == Direction::Import
                && let Some(remedy) = crate::rdb::remedy_for_path(text.as_ref()) =>
        {
            Err(Failure::usage(format!("`import` reads a running server, not an RDB file; {remedy}")))
        }
        Ok(_) => Err(Failure::usage(direction.pick(
            "`import` needs the redis:// URL of a running server. For an RDB or append-only file, start a `redis-server` \
             on it first. For a dump, use `haystackctl load`",
            "`export` needs the redis:// URL of a running server. To write a file, use `haystackctl dump` or `backup`",
        ))),
        Err(error) if text.ends_with(".rdb") && !text.contains([':', '@']) => {
            Err(Failure::usage(format!("cannot read {text}: {error}")))
        }
        Err(_) => Url::parse(text),
    }
}

fn logins(asked: &Redis, url: &mut Url) -> Result<Vec<Vec<Vec<u8>>>, Failure> {
    let named = asked.user.clone().map(Vec::from);
    let query_user = url.take("username");
    let query_password = url.take("password");
    let variable = |name| env::var_os(name).filter(|it| !it.is_empty()).map(OsString::into_vec);
    let password = given_password(asked)?
        .or(url.password.clone().filter(|it| !it.is_empty()))
        .or(query_password)
        .or_else(|| variable("VALKEYCLI_AUTH"))
        .or_else(|| variable("REDISCLI_AUTH"));
    let with = |user: Option<Vec<u8>>, password: Vec<u8>| match user {
        // Redis 5 has no users.
        Some(user) if user == b"default" => vec![vec![user, password.clone()], vec![password]],
        Some(user) => vec![vec![user, password]],
        None => vec![vec![password]],
    };
    let user = named.clone().or(url.user.clone()).or(query_user.clone());
    let mut logins = Vec::new();
    logins.extend(password.clone().into_iter().flat_map(|password| with(user.clone(), password)));
    // In `redis://WORD@host`, redis-py takes the word for a user, and `valkey-cli` for a password.
    if let Some(word) = url.user.clone().filter(|_| url.password.is_none()) {
        logins.extend(with(named.or(query_user), word));
    }
    logins.extend(user.filter(|_| password.is_none()).map(|user| vec![user, Vec::new()]));
    Ok(logins)
}

/// The password that a flag gives.
fn given_password(asked: &Redis) -> Result<Option<Vec<u8>>, Failure> {
    let text = if asked.askpass && io::stdin().is_terminal() {
        rpassword::prompt_password("Password: ")
    } else if asked.askpass {
        io::stdin().lines().next().unwrap_or_else(|| Ok(String::new()))
    } else if let Some(file) = &asked.password_file {
        haystack_input::text::read_file(file)
    } else {
        return Ok(asked.pass.clone().map(OsString::into_vec));
    };
    let source = if asked.askpass { "password" } else { "password file" };
    let text = text.map_err(|error| Failure::usage(format!("cannot read the {source}: {error}")))?;
    Ok(Some(text.lines().next().unwrap_or_default().into()))
}
