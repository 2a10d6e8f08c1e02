//! `init --redis`: makes a new cluster's bundle, installs it on this host, and tells applications how to connect.

use std::collections::BTreeMap;
use std::net::{Ipv6Addr, ToSocketAddrs as _};

use schemars::JsonSchema;
use serde::Serialize;

use super::bundle::Bundle;
use super::files::{
    self, BACKUP, BOOTSTRAP, BUNDLE, CA_CERT, CA_KEY, CONFIG, Files, TLS, TLS_NAMES, USERS, is_config,
};
use super::host::{own_entry, without_ports};
use super::install::files_of_host;
use super::layout::{RESP_PORT, RESP_SENTINEL_PORT, loopback_of};
use super::tls::{Authority, Identity, subject_name};
use super::{create_cluster_files, mandate, report, site, start_command, summary};
use crate::cli::Init;
use crate::clock::unix_ms;
use crate::commands::secret::new_secret;
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::instances::Config;
use crate::output::shell_word;

/// What the URL shows in place of a chosen password, which may also be in use elsewhere.
const PLACEHOLDER: &str = "PASSWORD";

/// Completes the cluster key and the configs in `shared` with a user and TLS, unless it has those of a lost cluster.
pub(super) fn init(asked: &Init, shared: Files, context: &Context) -> Result<Exit, Failure> {
    let mut shared: BTreeMap<String, String> = site::share(&asked.site, shared)?.into_iter().collect();
    files::check_no_former_cluster(&asked.dir, "")?;
    let hosts = without_ports(&asked.hosts);
    let names: Vec<&str> = asked.tls_name.iter().chain(&hosts).map(String::as_str).collect();
    if let Some(name) = names.iter().find(|name| subject_name(name).is_none()) {
        return Err(Failure::usage(format!("a certificate cannot name `{name}`: use the host's IP address")));
    }
    let inherited = || shared.get(TLS).map(|text| Identity::parse(text, text)).transpose();
    match Identity::supplied(&asked.certificate)?.map_or_else(inherited, |supplied| Ok(Some(supplied)))? {
        Some(identity) => {
            let remedy = "List the hosts by names that it has, get a certificate that has all of them, or omit --tls-cert";
            names.iter().try_for_each(|name| identity.require(name, remedy))?;
            shared.retain(|name, _| name != CA_CERT && name != CA_KEY);
            shared.insert(TLS.to_owned(), identity.to_pem());
        }
        None if shared.contains_key(CA_KEY) => {}
        None => {
            let Authority { certificate, key } = Authority::generate()?;
            shared.extend([(CA_CERT.to_owned(), certificate), (CA_KEY.to_owned(), key)]);
        }
    }
    let mut token = None;
    if !shared.contains_key(USERS) {
        let secret = new_secret(asked.password_file.as_deref())?;
        let header = "# Users of the Redis port; see `haystackd user`.";
        shared.insert(USERS.to_owned(), format!("{header}\ndefault {} read,write,admin\n", secret.hash));
        token = secret.token;
    }
    let header = "# Every host's certificate has these names; see `haystackctl certificate`.";
    let listed = shared.entry(TLS_NAMES.to_owned()).or_insert_with(|| header.to_owned());
    *listed = format!("{}\n{}\n", listed.trim_end(), names.join("\n"));
    // Settings that were prepared for this host become the cluster's.
    let has_backup_settings = files::is_taken(&asked.dir, BACKUP);
    if has_backup_settings {
        shared.insert(BACKUP.to_owned(), files::read(&asked.dir.join(BACKUP))?);
    }

    let config =
        shared.iter().find(|(name, _)| is_config(name)).and_then(|(_, text)| Config::parse(text).ok());
    let config = config.unwrap_or_default();
    let member = own_entry(&hosts, asked.announce.as_ref());
    let is_restore = asked.from.is_some();
    // A cluster on loopback may always be founded again, since no other host can hold its data.
    let mandate = (is_restore || !config.is_loopback()).then(|| {
        (BOOTSTRAP.to_owned(), mandate::of_init(is_restore, member.as_deref(), &asked.dir, unix_ms()))
    });
    shared.remove(BOOTSTRAP);
    shared.extend(mandate.clone());

    let bundle = Bundle::new(shared)?;
    let mut files = site::apply(&asked.site, files_of_host(&bundle, asked.announce.as_deref(), None)?)?;
    files.retain(|(name, _)| name != BACKUP || !has_backup_settings);
    files.splice(..0, [(BUNDLE.to_owned(), bundle.to_text())].into_iter().chain(mandate));
    create_cluster_files(&asked.dir, &files)?;
    mandate::mark_original(&asked.dir)?;

    for host in hosts.iter().filter(|host| (host.as_str(), RESP_PORT).to_socket_addrs().is_err()) {
        say(&format!(
            "warning: `{host}` has no address yet. The cluster starts only once all listed hosts resolve and run"
        ));
    }
    if hosts.len() == 2 {
        say("warning: two hosts stop serving when either fails; three tolerate one failure");
    }
    let path = |name| asked.dir.join(name).display().to_string();
    site::warn_of_missing_zone(&files, "set `zone` in that file");
    let url = format!(
        "rediss://default:{}@{}",
        token.as_deref().unwrap_or(PLACEHOLDER),
        endpoint(names[0], RESP_PORT)
    );
    let sentinels: Vec<String> = hosts.iter().map(|host| endpoint(host, RESP_SENTINEL_PORT)).collect();
    let ca_cert = bundle.get(CA_CERT).map(|_| path(CA_CERT));
    let (written, mut json) = summary(asked, &files);
    let start = start_command(&asked.dir, bundle.get(CONFIG).is_none());
    let master_name = config.master_name();
    let steps = if loopback_of(asked).is_some() {
        format!("Only this host can connect to the Redis ports.\nThen run: {start}")
    } else if hosts.len() == 1 {
        format!("The Redis ports listen on all addresses of this host.\nThen run: {start}")
    } else {
        let install = site::install_command(bundle.configs());
        format!(
            "Copy the bundle, which holds the cluster's keys, to each other host:\n  scp {} root@HOST:\n\
             Run there: {install}\nThen, on every host: {start}",
            shell_word(&path(BUNDLE))
        )
    };
    let password = match (token, &asked.from) {
        (Some(_), _) => "Save the URL now: its password is not stored.".to_owned(),
        (None, Some(backup)) => format!(
            "The passwords and the CA are those of the lost cluster. The new one refuses applications until you have run: haystackctl restore {}",
            shell_word(&backup.to_string_lossy())
        ),
        (None, None) => format!("Replace {PLACEHOLDER} with yours, percent-encoded (`@` is %40)."),
    };
    let text = format!(
        "{written}\n{steps}\n\nFor applications:\n  URL             {url}\n  CA certificate  {}\n  \
         Sentinels       {}\n  Master name     {master_name}\n{password}\nTry it with: redis-cli -u URL --cacert {}{}",
        ca_cert.as_deref().unwrap_or("that of your certificate's issuer"),
        sentinels.join(","),
        ca_cert.as_deref().map_or("CA_FILE".to_owned(), |path| shell_word(path).to_string()),
        if hosts.len() > 1 { failover_advice(asked) } else { String::new() },
    );
    json.redis = Some(RedisJson { url, ca_cert, sentinels, master_name: master_name.to_owned() });
    report(context, &text, &json)
}

/// The ways for clients to reach another host, the quickest first. Each line begins with a line break.
fn failover_advice(asked: &Init) -> String {
    let quickest = if asked.tls_name.is_empty() {
        "use one DNS name for all hosts in the URL. On each host, run: haystackctl certificate --tls-name NAME"
    } else {
        "the name in the URL must lead to all hosts."
    };
    format!(
        "\nEvery host serves all keys. For the quickest failover, {quickest}\n\
         Sentinel fails over more slowly. It needs the Sentinels and the master name, with the same password and TLS."
    )
}

#[derive(Serialize, JsonSchema)]
pub(super) struct RedisJson {
    /// With `--redis`: the URL for applications. It has `PASSWORD` in place of a password that you chose.
    url: String,
    /// With `--redis`: the path of the CA certificate, or null with your own certificate.
    #[schemars(extend("nullable" = true))]
    ca_cert: Option<String>,
    /// With `--redis`: the addresses of the Sentinel ports.
    sentinels: Vec<String>,
    /// With `--redis`: the master name for Sentinel clients.
    master_name: String,
}

fn endpoint(host: &str, port: u16) -> String {
    if host.parse::<Ipv6Addr>().is_ok() { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}
