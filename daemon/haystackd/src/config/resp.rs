//! The settings of the Redis port.

use std::fmt;
use std::io::Read as _;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use haystack_input::units::format_millis;
use haystack_password::Credential;
use haystack_resp::{IdleSetting, Port, Users, limits};
use haystack_wire::message::health::Concern;
use haystack_wire::message::membership::{RESP_ANNOUNCE_TAG, RESP_CLUSTER_TAG, RESP_SENTINEL_TAG, RESP_TAG};
use haystack_wire::message::shared::User;

use super::places::PASSWORD;
use super::resolve::Check;
use super::secret::{Others, read, read_password};
use super::sentinel::Sentinel;
use super::tls::{self, Invalid, Tls};
use super::values::{THREADS_MAX, Threads};
use super::{INSECURE_WORDS, Redelivery, Settings, quoted};
use crate::random;

/// The default ports.
pub(crate) const DEFAULT_PORT: u16 = 6379;
pub(crate) const DEFAULT_CLUSTER_PORT: u16 = 7379;
const TIMEOUT_MIN_MS: u64 = 100;
/// The largest `resp_timeout`. Twice this must fit into the time that systemd allows for a stop.
const TIMEOUT_MAX_MS: u64 = 5000;
/// The largest `resp_script_timeout`. A script may have to run twice within one turn on its keys.
const SCRIPT_TIMEOUT_MAX_MS: u64 = 60_000;
/// The largest `resp_max_connections`. By default, Linux allows a process few more files than this.
const CONNECTIONS_MAX: u64 = 1_000_000;

/// The text of the variable or the password file.
#[derive(Clone)]
pub(crate) struct Password(pub(crate) String);

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Password")
    }
}

/// The Redis port's validated settings. At least one address is set.
#[derive(Clone, Debug)]
pub(crate) struct Resp {
    pub(crate) addr: Option<SocketAddr>,
    pub(crate) cluster: Option<SocketAddr>,
    pub(crate) sentinel: Sentinel,
    pub(crate) timeout: Duration,
    pub(crate) script_timeout: Duration,
    pub(crate) threads: usize,
    pub(crate) max_connections: usize,
    /// The seconds of each setting for idle connections.
    pub(crate) idle: [(IdleSetting, u32); 2],
    pub(crate) redelivery: Redelivery,
    pub(crate) guards_resends: bool,
    pub(crate) users: Option<Users>,
    /// The same users as they may be shown and stored: the host's password has a salted hash.
    pub(crate) records: Option<Vec<User>>,
    /// The host's password, for a comparison with the cluster's salted hashes.
    pub(crate) password: Option<Password>,
    pub(crate) tls: Option<Tls>,
    /// The files that `users` and `tls` come from, by config key.
    files: Vec<(&'static str, PathBuf)>,
}

impl Resp {
    /// The enabled ports. Each has a config key, which is also its tag in gossip.
    pub(crate) fn ports(&self) -> impl Iterator<Item = (Port, &'static str, SocketAddr)> + use<> {
        let ports = [
            (Port::Standalone, RESP_TAG, self.addr),
            (Port::Cluster, RESP_CLUSTER_TAG, self.cluster),
            (Port::Sentinel, RESP_SENTINEL_TAG, self.sentinel.addr),
        ];
        ports.into_iter().filter_map(|(port, key, addr)| Some((port, key, addr?)))
    }

    /// What the daemon gossips about its ports.
    pub(super) fn tags(&self) -> impl Iterator<Item = (String, String)> {
        let announce = self.sentinel.announce.iter().map(|it| (RESP_ANNOUNCE_TAG.to_owned(), it.to_string()));
        self.ports().map(|(_, tag, addr)| (tag.to_owned(), addr.to_string())).chain(announce)
    }

    /// Warnings about valid but probably unintended settings. An expired certificate is only a warning, so that the
    /// node can still start.
    pub(crate) fn warnings(&self, unix_ms: u64) -> impl Iterator<Item = String> + use<> {
        let now = Duration::from_millis(unix_ms);
        let expiry = self.tls.as_ref().and_then(|tls| {
            let at = tls.expiry?;
            let verb = match tls.validity(now)?.concern {
                Concern::CertificateExpiring => "expires",
                _ if at < UNIX_EPOCH + now => "expired",
                // It is not valid yet, which a renewal would not change.
                _ => return None,
            };
            let at = humantime::format_rfc3339_seconds(at);
            Some(format!(
                "the certificate in `resp_tls_cert` {verb} at {at}; renew it, and reload the daemon"
            ))
        });
        expiry.into_iter().chain(self.sentinel.warning())
    }

    /// A listen address that other hosts can reach, with its config key.
    fn exposed(&self) -> Option<(&'static str, SocketAddr)> {
        let mut all = [("resp", self.addr), ("resp_cluster", self.cluster)].into_iter();
        all.find_map(|(key, addr)| Some((key, addr.filter(|addr| !addr.ip().is_loopback())?)))
    }
}

impl fmt::Display for Resp {
    /// Formats the settings as config file lines.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.ports().try_for_each(|(_, key, addr)| writeln!(f, "{key} = \"{addr}\""))?;
        self.sentinel.fmt(f)?;
        for (key, path) in &self.files {
            writeln!(f, "{key} = {}", quoted(&path.display().to_string()))?;
        }
        if self.exposed().is_some() && self.tls.is_none() {
            writeln!(f, "insecure_resp_without_tls = \"{INSECURE_WORDS}\"")?;
        }
        writeln!(f, "resp_max_connections = {}", self.max_connections)?;
        self.idle.iter().try_for_each(|(it, seconds)| writeln!(f, "{} = \"{seconds}s\"", key_of(*it)))?;
        let quote = if self.redelivery == Redelivery::Unread { "\"" } else { "" };
        writeln!(f, "resp_redeliver = {quote}{}{quote}", self.redelivery)?;
        if !self.guards_resends {
            writeln!(f, "resp_resend_guard = false")?;
        }
        writeln!(f, "resp_script_timeout = \"{}ms\"", self.script_timeout.as_millis())?;
        writeln!(f, "resp_threads = {}", self.threads)?;
        writeln!(f, "resp_timeout = \"{}ms\"", self.timeout.as_millis())
    }
}

const fn key_of(setting: IdleSetting) -> &'static str {
    match setting {
        IdleSetting::Keepalive => "resp_tcp_keepalive",
        IdleSetting::Timeout => "resp_idle_timeout",
    }
}

/// Whether two listen addresses conflict. `[::]` includes IPv4.
fn overlap(a: SocketAddr, b: SocketAddr) -> bool {
    let covers = |a: SocketAddr, b: SocketAddr| a.ip().is_unspecified() && (a.is_ipv6() || b.is_ipv4());
    a == b || a.port() == b.port() && (covers(a, b) || covers(b, a))
}

/// Like [`read`], but if the file is a binary certificate, key or key store, the error explains how to convert it to
/// PEM.
fn read_pem(path: &Path, others: Others) -> Result<String, String> {
    const KEY_STORE_BYTES_MAX: u64 = 1 << 20;
    read(path, others).map_err(|problem| {
        let mut bytes = Vec::new();
        // Opening a FIFO would block.
        if path.is_file() {
            let _ = std::fs::File::open(path)
                .and_then(|file| file.take(KEY_STORE_BYTES_MAX).read_to_end(&mut bytes));
        }
        tls::explain_binary(&bytes).map_or(problem, |advice| format!("{}: {advice}", path.display()))
    })
}

/// Reads a users file. It holds only hashes, so it is accepted even if anyone may read it.
pub(crate) fn read_users(path: &Path) -> Result<(String, Users), String> {
    if !path.try_exists().unwrap_or(true) {
        // A value such as `name:password` must not be repeated.
        let path = if path.to_string_lossy().contains([':', ' ', '\n']) { Path::new("FILE") } else { path };
        return Err(format!(
            "{0}: no such file: create it with `haystackd user add NAME --file {0}`",
            path.display()
        ));
    }
    // Normalize line endings: in a file whose lines end with CR alone, the first comment would hide all users.
    let text = read(path, Others::Read)?.replace("\r\n", "\n").replace('\r', "\n");
    let users =
        Users::parse(&text).map_err(|(line, problem)| format!("{}:{line}: {problem}", path.display()))?;
    Ok((text, users))
}

impl Check<'_> {
    pub(super) fn resp(&mut self, settings: &Settings, password: Option<&[u8]>) -> Option<Resp> {
        let addr = self.tcp_address("resp", settings.resp.as_deref(), DEFAULT_PORT);
        let cluster =
            self.tcp_address("resp_cluster", settings.resp_cluster.as_deref(), DEFAULT_CLUSTER_PORT);
        let millis = settings.resp_timeout.map_or(limits::TIMEOUT.as_millis() as u64, u64::from);
        self.range("resp_timeout", millis, TIMEOUT_MIN_MS, TIMEOUT_MAX_MS, format_millis);
        let script_millis =
            settings.resp_script_timeout.map_or(limits::SCRIPT_TIMEOUT.as_millis() as u64, u64::from);
        self.range(
            "resp_script_timeout",
            script_millis,
            TIMEOUT_MIN_MS,
            SCRIPT_TIMEOUT_MAX_MS,
            format_millis,
        );
        let threads = match settings.resp_threads {
            Some(Threads::Count(count)) => count,
            // `auto` is resolved once the memory ceiling is known.
            Some(Threads::Auto) | None => 1,
        };
        self.range("resp_threads", u64::from(threads), 1, THREADS_MAX, |count| count.to_string());
        let max_connections =
            settings.resp_max_connections.map_or(limits::CONNECTIONS_DEFAULT, |count| count as usize);
        self.range("resp_max_connections", max_connections as u64, 1, CONNECTIONS_MAX, |count| {
            count.to_string()
        });
        let given = [
            ("resp_users", &settings.resp_users),
            ("resp_password_file", &settings.resp_password_file),
            ("resp_tls_cert", &settings.resp_tls_cert),
            ("resp_tls_key", &settings.resp_tls_key),
        ];
        let paths = given.map(|(key, path)| path.as_ref().map(|path| (key, self.path(key, path))));
        let [users, password_file, cert, key] =
            paths.each_ref().map(|path| path.as_ref().map(|(_, path)| &**path));
        let has_users = users.or(password_file).is_some() || password.is_some();
        let password = self.password(password_file, password);
        let (users, records) = self.users(users, password.as_ref()).unzip();
        let resp = Resp {
            addr,
            cluster,
            sentinel: self.sentinel(settings, addr, has_users),
            timeout: Duration::from_millis(millis),
            script_timeout: Duration::from_millis(script_millis),
            threads: threads as usize,
            max_connections,
            idle: [
                self.idle(IdleSetting::Keepalive, settings.resp_tcp_keepalive),
                self.idle(IdleSetting::Timeout, settings.resp_idle_timeout),
            ],
            redelivery: settings.resp_redeliver.unwrap_or(Redelivery::Unread),
            guards_resends: settings.resp_resend_guard.unwrap_or(true),
            users,
            records,
            password,
            tls: self.tls(cert, key),
            files: paths.iter().flatten().cloned().collect(),
        };
        for (at, (_, key, addr)) in resp.ports().enumerate() {
            if let Some((_, other, _)) = resp.ports().take(at).find(|(.., other)| overlap(addr, *other)) {
                self.wrong(key, format!("it needs another port than `{other}`"));
            }
        }
        self.resp_exposure(&resp, settings, has_users);
        addr.or(cluster).map(|_| resp)
    }

    fn idle(&mut self, setting: IdleSetting, given: Option<u32>) -> (IdleSetting, u32) {
        let seconds = given.unwrap_or(setting.default_seconds());
        self.range(key_of(setting), seconds.into(), 0, IdleSetting::SECONDS_MAX.into(), |it| {
            format!("{it}s")
        });
        (setting, seconds)
    }

    /// The password of the user `default`, from its file or from the variable.
    fn password(&mut self, file: Option<&Path>, variable: Option<&[u8]>) -> Option<Password> {
        let text = match (file, variable) {
            (None, None) => None,
            (None, Some(password)) => {
                // A secret that was made with `echo` ends with a line break.
                let text = str::from_utf8(password).map_err(|_| "the password is not UTF-8 text".to_owned());
                let text = text.map(|text| text.trim_end_matches(['\r', '\n']).to_owned());
                self.accept(PASSWORD, text.and_then(|text| haystack_password::check(&text).map(|()| text)))
            }
            (Some(path), None) => self.accept("resp_password_file", read_password(path)),
            (Some(_), Some(_)) => {
                self.wrong("resp_password_file", "HAYSTACK_RESP_PASSWORD is set too: use only one of them");
                None
            }
        };
        text.map(Password)
    }

    /// The users of the file, and the user `default` if there is a password for it. Also their records.
    fn users(&mut self, file: Option<&Path>, password: Option<&Password>) -> Option<(Users, Vec<User>)> {
        let users = file.and_then(|path| self.accept("resp_users", read_users(path))).map(|(_, users)| users);
        let Some(Password(password)) = password else {
            return users.clone().zip(users.as_ref().map(Users::to_records));
        };
        let random = self.accept(PASSWORD, random::bytes().map_err(|failure| failure.to_string()))?;
        let salted = Credential::of_host_password(password.as_bytes(), random).to_string();
        let with = |text: &str| users.clone().unwrap_or_default().with_default_password(text.as_bytes());
        self.accept("resp_users", with(password).and_then(|users| Ok((users, with(&salted)?.to_records()))))
    }

    pub(super) fn tcp_address(&mut self, key: &str, text: Option<&str>, port: u16) -> Option<SocketAddr> {
        let text = text?;
        let literal = text.replacen("localhost", "127.0.0.1", 1);
        let bare = literal.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(&literal);
        let ip = bare.parse().map(|ip: IpAddr| SocketAddr::from((ip, port)));
        let addr = literal.parse().or(ip).ok().filter(|addr: &SocketAddr| addr.port() > 0);
        if addr.is_none() {
            let port = text.trim_start_matches(':').parse().ok().filter(|port| *port > 0).unwrap_or(port);
            let text = format!(
                "invalid address `{text}`: use IP:PORT, such as `127.0.0.1:{port}`, or `[::]:{port}` for all addresses"
            );
            self.wrong(key, text);
        }
        addr
    }

    fn tls(&mut self, cert: Option<&Path>, key: Option<&Path>) -> Option<Tls> {
        let Some((cert, key)) = cert.zip(key) else {
            cert.inspect(|_| self.wrong("resp_tls_key", "missing: `resp_tls_cert` needs its private key"));
            key.inspect(|_| self.wrong("resp_tls_cert", "missing: `resp_tls_key` needs its certificate"));
            return None;
        };
        let is_certificate =
            |text: String| text.contains("BEGIN CERTIFICATE") && !text.contains("PRIVATE KEY");
        if read(key, Others::Anything).is_ok_and(is_certificate) {
            self.wrong(
                "resp_tls_key",
                format!("{}: expected a private key, found a certificate", key.display()),
            );
            return None;
        }
        let texts = self
            .accept("resp_tls_cert", read_pem(cert, Others::Anything))
            .zip(self.accept("resp_tls_key", read_pem(key, Others::Nothing)))?;
        let invalid = |invalid| match invalid {
            Invalid::Certificate(problem) => {
                self.wrong("resp_tls_cert", format!("{}: {problem}", cert.display()))
            }
            Invalid::Key(problem) => self.wrong("resp_tls_key", format!("{}: {problem}", key.display())),
        };
        tls::server_config(cert, &texts.0, &texts.1).map_err(invalid).ok()
    }

    fn resp_exposure(&mut self, resp: &Resp, settings: &Settings, has_users: bool) {
        let waiver = settings.insecure_resp_without_tls.as_deref();
        if let Some(words) = waiver.filter(|words| *words != INSECURE_WORDS) {
            let text = format!(
                "invalid value `{words}`: use `{INSECURE_WORDS}` or, preferably, set `resp_tls_cert`"
            );
            self.wrong("insecure_resp_without_tls", text);
        }
        let Some((key, addr)) = resp.exposed() else { return };
        if !has_users && !self.places.is_broken("resp_password_file") && !self.places.is_broken(PASSWORD) {
            let text = format!(
                "{addr} is open to other hosts, so clients must authenticate. Set a password with the variable \
                 HAYSTACK_RESP_PASSWORD or with `resp_password_file`, or create users with `haystackd user add NAME \
                 --file FILE` and set `resp_users`{}",
                if std::env::var_os("REDIS_PASSWORD").is_some() {
                    ". REDIS_PASSWORD is not read"
                } else {
                    ""
                }
            );
            self.wrong(key, text);
        }
        if settings.resp_tls_cert.is_none() && settings.resp_tls_key.is_none() && waiver.is_none() {
            let text = format!(
                "{addr} is open to other hosts, and without TLS tokens and data cross the network in clear text. Set \
                 `resp_tls_cert` and `resp_tls_key`; or, on a trusted network, `insecure_resp_without_tls = \
                 \"{INSECURE_WORDS}\"`"
            );
            self.wrong(key, text);
        }
    }
}
