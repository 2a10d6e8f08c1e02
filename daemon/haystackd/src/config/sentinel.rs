//! The settings of the Sentinel port.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use haystack_resp::is_primary_name;
use haystack_wire::address::Address;
use haystack_wire::message::membership::META_TEXT_LIMIT;

use super::resolve::Check;
use super::{Settings, quoted};

const DEFAULT_PORT: u16 = 26379;
const DEFAULT_NAME: &str = "mymaster";

#[derive(Clone, Debug)]
pub(crate) struct Sentinel {
    pub(crate) addr: Option<SocketAddr>,
    /// Where clients reach this daemon's Redis port. The Sentinel ports of all daemons use it.
    pub(crate) announce: Option<Address>,
    pub(crate) names: Vec<String>,
    pub(crate) needs_auth: bool,
    pub(crate) needs_tls: bool,
}

impl Sentinel {
    /// A loopback address is right only if the clients reach the daemon through a forwarded port.
    pub(super) fn warning(&self) -> Option<String> {
        let is_loopback = |it: &&Address| match it {
            Address::Ip(addr) => addr.ip().is_loopback(),
            Address::Name(name, _) => name == "localhost",
        };
        let announce = self.announce.as_ref().filter(is_loopback)?;
        (!self.addr?.ip().is_loopback()).then(|| format!("`resp_announce` sends Sentinel clients to {announce}, which is their own host; use this host's name"))
    }
}

impl fmt::Display for Sentinel {
    /// Formats the settings, apart from the port's address, as config file lines.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(announce) = &self.announce {
            writeln!(f, "resp_announce = \"{announce}\"")?;
        }
        if self.addr.is_some() {
            let names: Vec<_> = self.names.iter().map(|name| quoted(name)).collect();
            writeln!(f, "resp_sentinel_names = [{}]", names.join(", "))?;
            writeln!(f, "resp_sentinel_auth = {}\nresp_sentinel_tls = {}", self.needs_auth, self.needs_tls)?;
        }
        Ok(())
    }
}

/// Parses `HOST[:PORT]`.
fn announced(text: &str, port: u16) -> Option<Address> {
    let address = match text.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => Address::Ip((ip, port).into()),
        Err(_) if text.contains(':') => text.parse().ok()?,
        Err(_) => format!("{text}:{port}").parse().ok()?,
    };
    let is_wildcard = matches!(address, Address::Ip(addr) if addr.ip().is_unspecified());
    (!is_wildcard && address.to_string().len() <= META_TEXT_LIMIT).then_some(address)
}

impl Check<'_> {
    pub(super) fn sentinel(
        &mut self,
        settings: &Settings,
        resp: Option<SocketAddr>,
        has_users: bool,
    ) -> Sentinel {
        let names = &settings.resp_sentinel_names;
        let announce = settings.resp_announce.as_deref().zip(resp);
        let sentinel = Sentinel {
            addr: self.tcp_address("resp_sentinel", settings.resp_sentinel.as_deref(), DEFAULT_PORT),
            announce: announce.and_then(|(text, resp)| announced(text, resp.port())),
            names: if names.is_empty() { vec![DEFAULT_NAME.to_owned()] } else { names.clone() },
            needs_auth: settings.resp_sentinel_auth.unwrap_or(false),
            needs_tls: settings.resp_sentinel_tls.unwrap_or(false),
        };
        if let (Some((text, _)), None) = (announce, &sentinel.announce) {
            self.wrong("resp_announce", format!(
                "invalid address `{text}`: use the HOST[:PORT] at which clients reach this daemon, such as `n1.example`, \
                 in at most {META_TEXT_LIMIT} bytes"
            ));
        }
        if let Some(name) = names.iter().find(|name| !is_primary_name(name)) {
            self.wrong(
                "resp_sentinel_names",
                format!("invalid name {name:?}: use 1 to 128 bytes without spaces"),
            );
        }
        for (key, is_set, needed, is_given) in [
            ("resp_sentinel", sentinel.addr.is_some(), "resp", settings.resp.is_some()),
            ("resp_sentinel_names", !names.is_empty(), "resp_sentinel", settings.resp_sentinel.is_some()),
            ("resp_announce", settings.resp_announce.is_some(), "resp", settings.resp.is_some()),
            ("resp_sentinel_auth", sentinel.needs_auth, "resp_users", has_users),
            ("resp_sentinel_tls", sentinel.needs_tls, "resp_tls_cert", settings.resp_tls_cert.is_some()),
        ] {
            if is_set && !is_given {
                self.wrong(key, format!("it needs `{needed}`: set that too"));
            }
        }
        if let (Some(addr), Some(resp), None) = (sentinel.addr, resp, announce)
            && !addr.ip().is_loopback()
            && resp.ip().is_loopback()
        {
            self.wrong(
                "resp_sentinel",
                format!(
                    "other hosts can reach {addr}, but not `resp` at {resp}: use the same IP address for both"
                ),
            );
        }
        sentinel
    }
}
