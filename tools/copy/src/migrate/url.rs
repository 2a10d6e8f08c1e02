//! Parses the URLs of `valkey-cli` and redis-py. No message contains the URL, which may hold a password.
//!
//! A general URL parser would refuse forms that they accept, such as `unix://:password@/path`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;

use percent_encoding::percent_decode_str;

use crate::failure::Failure;

pub(super) const DEFAULT_HOST: &str = "127.0.0.1";
pub(super) const DEFAULT_PORT: u16 = 6379;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Address {
    Tcp(String, u16),
    Unix(PathBuf),
}

impl fmt::Display for Address {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(host, port) if host.contains(':') => write!(formatter, "[{host}]:{port}"),
            Self::Tcp(host, port) => write!(formatter, "{host}:{port}"),
            Self::Unix(path) => path.display().fmt(formatter),
        }
    }
}

/// The parts of a URL, without percent-encoding.
#[derive(Default)]
pub(super) struct Url {
    pub(super) address: Option<Address>,
    pub(super) is_tls: bool,
    /// The text between `//` and `@`, up to a colon. Without a colon, it may be a user or a password.
    pub(super) user: Option<Vec<u8>>,
    pub(super) password: Option<Vec<u8>>,
    pub(super) database: Option<u32>,
    /// The options of the query that have not been taken yet.
    pub(super) options: BTreeMap<String, Vec<u8>>,
}

impl Url {
    pub(super) fn parse(text: &str) -> Result<Self, Failure> {
        Self::split(text).ok_or_else(|| {
            Failure::usage(
                "invalid URL: expected redis://[USER:PASSWORD@]HOST[:PORT][/DB], rediss:// for TLS, or \
                 unix:///PATH[?db=DB]. If the password has special characters, percent-encode them or use --password-file",
            )
        })
    }

    fn split(text: &str) -> Option<Self> {
        let (scheme, rest) = text.split_once("://").or_else(|| match text.split_once(':')? {
            (scheme, path) if path.starts_with('/') => Some((scheme, path)),
            _ => Some(("redis", text)),
        })?;
        let (is_tls, is_unix) = match &*scheme.to_ascii_lowercase() {
            "redis" | "valkey" | "tcp" => (false, false),
            "rediss" | "valkeys" | "tls" => (true, false),
            "unix" | "redis+unix" | "valkey+unix" | "redis+socket" => (false, true),
            _ => return None,
        };
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let (login, host) = authority.rsplit_once('@').unwrap_or(("", authority));
        let (user, password) = login.split_once(':').map_or((login, None), |(a, b)| (a, Some(decode(b))));
        let mut url =
            Self { is_tls, user: (!user.is_empty()).then(|| decode(user)), password, ..Self::default() };
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=')?;
            // An unescaped `?` or `#` in a password would turn the text before it into the host and port.
            if name.contains('@') || value.contains('@') && !matches!(name, "username" | "password") {
                return None;
            }
            url.options.entry(name.to_owned()).or_insert_with(|| decode(&value.replace('+', " ")));
        }
        let number = |text: &[u8]| str::from_utf8(text).ok()?.parse().ok();
        if is_unix {
            let has_path = path.len() > 1 && matches!(host, "" | "localhost");
            url.address = Some(Address::Unix(has_path.then(|| OsString::from_vec(decode(path)))?.into()));
        } else {
            url.address = Some(tcp_address(host)?);
            if let digits @ [_, ..] = path.trim_matches('/').as_bytes() {
                url.database = Some(number(digits)?);
            }
        }
        if let Some(digits) = url.take("db").or_else(|| url.take("virtual_host")) {
            url.database = Some(number(&digits)?);
        }
        (!text.contains('#')).then_some(url)
    }

    /// Removes an option of the query. An empty one counts as absent.
    pub(super) fn take(&mut self, name: &str) -> Option<Vec<u8>> {
        self.options.remove(name).filter(|value| !value.is_empty())
    }

    pub(super) fn take_path(&mut self, name: &str) -> Option<PathBuf> {
        self.take(name).map(|bytes| OsString::from_vec(bytes).into())
    }
}

fn decode(text: &str) -> Vec<u8> {
    percent_decode_str(text).collect()
}

fn tcp_address(text: &str) -> Option<Address> {
    let (host, port) = match text.strip_prefix('[') {
        Some(rest) => rest.split_once(']')?,
        None => text.split_at(text.find(':').unwrap_or(text.len())),
    };
    let port = if matches!(port, "" | ":") { DEFAULT_PORT } else { port.strip_prefix(':')?.parse().ok()? };
    let host =
        if host.is_empty() { DEFAULT_HOST.to_owned() } else { String::from_utf8(decode(host)).ok()? };
    Some(Address::Tcp(host, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_forms_of_valkey_cli_and_redis_py_are_understood() {
        for (text, expected) in [
            ("redis://", "127.0.0.1:6379 false None None None"),
            ("cache:7000", "cache:7000 false None None None"),
            ("VALKEYS://[::1]/3/", "[::1]:6379 true None None Some(3)"),
            ("rediss://u:p%40:@h:1/3?db=4", r#"h:1 true Some("u") Some("p@:") Some(4)"#),
            ("valkey://a@b@my_host", r#"my_host:6379 false Some("a@b") None None"#),
            ("unix://:p@/run/a%20b?db=2", r#"/run/a b false None Some("p") Some(2)"#),
            ("redis+unix:/run/s?password=a@b", "/run/s false None None None"),
        ] {
            let Url { address, is_tls, user, password, database, .. } = Url::parse(text).unwrap();
            let [user, password] = [user, password].map(|it| it.map(|it| String::from_utf8(it).unwrap()));
            assert_eq!(format!("{} {is_tls} {user:?} {password:?} {database:?}", address.unwrap()), expected);
        }
    }

    #[test]
    fn no_part_of_an_unescaped_password_is_taken_for_the_address() {
        for text in ["u:1?x@h", "u:1?a=b@h", "u:1#x@h", "u:1/x@h", "u:1/2@h"] {
            assert!(Url::parse(&format!("redis://{text}")).is_err(), "{text}");
        }
        for text in ["dump.rdb", "unix://run/s", "unix://", "http://h", "redis://h:65536", "redis://h?db=x"] {
            assert!(Url::parse(text).is_err(), "{text}");
        }
    }
}
