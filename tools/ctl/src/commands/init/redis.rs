//! `init --redis`: makes a new cluster's bundle, installs it on this host, and tells applications how to connect.

use std::net::{Ipv6Addr, ToSocketAddrs as _};
use std::path::Path;

use haystack_password::Credential;
use serde_json::json;

use super::bundle::Bundle;
use super::files::{self, BUNDLE, CA_CERT, CA_KEY, Files, TLS, TLS_NAMES, USERS};
use super::host::without_ports;
use super::install::files_of_host;
use super::layout::{MASTER_NAME, RESP_PORT, RESP_SENTINEL_PORT, loopback_of};
use super::tls::{Authority, Identity, subject_name};
use super::{create_cluster_files, report, start_command, summary};
use crate::cli::Init;
use crate::commands::key::random;
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::output::shell_word;

/// What the URL shows in place of a chosen password, which may also be in use elsewhere.
const PLACEHOLDER: &str = "PASSWORD";

/// Completes the cluster key and the configs in `shared` with a user and TLS.
pub(super) fn init(asked: &Init, mut shared: Files, context: &Context) -> Result<Exit, Failure> {
    files::check_no_former_cluster(&asked.dir, "")?;
    let hosts = without_ports(&asked.hosts);
    let names: Vec<&str> = asked.tls_name.iter().chain(&hosts).map(String::as_str).collect();
    if let Some(name) = names.iter().find(|name| subject_name(name).is_none()) {
        return Err(Failure::usage(format!("a certificate cannot name `{name}`: use the host's IP address")));
    }
    match Identity::supplied(&asked.certificate)? {
        Some(identity) => {
            let remedy = "List the hosts by names that it has, get a certificate that has all of them, or omit --tls-cert";
            names.iter().try_for_each(|name| identity.require(name, remedy))?;
            shared.push((TLS.to_owned(), identity.to_pem()));
        }
        None => {
            let Authority { certificate, key } = Authority::generate()?;
            shared.extend([(CA_CERT.to_owned(), certificate), (CA_KEY.to_owned(), key)]);
        }
    }
    let (credential, token) = credential(asked.password_file.as_deref())?;
    let users =
        format!("# Users of the Redis port; see `haystackd user`.\ndefault {credential} read,write,admin\n");
    let listed = format!(
        "# Every host's certificate has these names; see `haystackctl certificate`.\n{}\n",
        names.join("\n")
    );
    shared.extend([(USERS.to_owned(), users), (TLS_NAMES.to_owned(), listed)]);

    let bundle = Bundle::new(shared)?;
    let mut files = files_of_host(&bundle, asked.announce.as_deref(), None)?;
    files.insert(0, (BUNDLE.to_owned(), bundle.to_text()));
    create_cluster_files(&asked.dir, &files)?;

    for host in hosts.iter().filter(|host| (host.as_str(), RESP_PORT).to_socket_addrs().is_err()) {
        say(&format!(
            "warning: `{host}` has no address yet. The cluster starts only once all listed hosts resolve and run"
        ));
    }
    if hosts.len() == 2 {
        say("warning: two hosts stop serving when either fails; three tolerate one failure");
    }
    let path = |name| asked.dir.join(name).display().to_string();
    let url = format!(
        "rediss://default:{}@{}",
        token.as_deref().unwrap_or(PLACEHOLDER),
        endpoint(names[0], RESP_PORT)
    );
    let sentinels: Vec<String> = hosts.iter().map(|host| endpoint(host, RESP_SENTINEL_PORT)).collect();
    let ca_cert = bundle.get(CA_CERT).map(|_| path(CA_CERT));
    let (written, mut json) = summary(asked, &files);
    let start = start_command(&asked.dir, asked.instances.is_some());
    let steps = if loopback_of(asked).is_some() {
        format!("Only this host can connect to the Redis ports.\nThen run: {start}")
    } else if hosts.len() == 1 {
        format!("The Redis ports listen on all addresses of this host.\nThen run: {start}")
    } else {
        format!(
            "Copy the bundle, which holds the cluster's keys, to each other host:\n  scp {} root@HOST:\n\
             Run there: haystackctl install {BUNDLE}\nThen, on every host: {start}",
            shell_word(&path(BUNDLE))
        )
    };
    let password = match token {
        Some(_) => "Save the URL now: its password is not stored.".to_owned(),
        None => format!("Replace {PLACEHOLDER} with yours, percent-encoded (`@` is %40)."),
    };
    let text = format!(
        "{written}\n{steps}\n\nFor applications:\n  URL             {url}\n  CA certificate  {}\n  \
         Sentinels       {}\n  Master name     {MASTER_NAME}\n{password}\nTry it with: redis-cli -u URL --cacert {}\n\
         Every host serves all keys. To fail over, give clients the Sentinels and the master name, with the same password and TLS.",
        ca_cert.as_deref().unwrap_or("that of your certificate's issuer"),
        sentinels.join(","),
        ca_cert.as_deref().map_or("CA_FILE".to_owned(), |path| shell_word(path).to_string()),
    );
    json["url"] = json!(url);
    json["ca_cert"] = json!(ca_cert);
    json["sentinels"] = json!(sentinels);
    json["master_name"] = json!(MASTER_NAME);
    report(context, &text, &json)
}

/// The stored form of the chosen password or of a new token, and that token, which needs no escaping in a URL.
fn credential(file: Option<&Path>) -> Result<(Credential, Option<String>), Failure> {
    let random = random()?;
    let Some(file) = file else {
        let token = haystack_password::token(random);
        return Ok((Credential::of_token(token.as_bytes()), Some(token)));
    };
    let password = haystack_password::read_file(file)
        .map_err(|problem| Failure::usage(problem).prefixed("--password-file"))?;
    let salt = *random.first_chunk().expect("a salt is shorter than a token");
    Ok((Credential::of_password(password.as_bytes(), salt), None))
}

fn endpoint(host: &str, port: u16) -> String {
    if host.parse::<Ipv6Addr>().is_ok() { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}
