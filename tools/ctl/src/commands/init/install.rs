//! `install`: writes a host's files from a bundle. `certificate`: renews or replaces one of them.

use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use haystack_wire::keys::{KeyRing, Rights};

use super::bundle::{Bundle, authority_in, installed_configs};
use super::files::{
    self, ADMIN_KEY, BACKUP, BOOTSTRAP, CA_CERT, CA_KEY, CLUSTER_KEY, CONFIG, Files, TLS, TLS_NAMES, USERS,
    is_config,
};
use super::host::{Host, own_entry, without_ports};
use super::tls::{Authority, Identity, subject_name};
use super::{disk, mandate, refresh, replace, report, site, start_command, unit};
use crate::cli::{Certificate, Install};
use crate::clock::unix_ms;
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::instances::{self, Config};

/// Writes the files that this host lacks. In existing ones it changes only what `--replace`, `--zone` and `--metrics` ask
/// for, so repeating it is harmless.
///
/// # Errors
/// If the bundle is invalid, the directory has files of another cluster, or a file cannot be written.
pub(crate) fn install(asked: &Install, context: &Context) -> Result<Exit, Failure> {
    let dir = &asked.dir;
    let is_piped = asked.bundle == Path::new("-");
    let source = if is_piped { Path::new("/dev/stdin") } else { &asked.bundle };
    let shown = source.display().to_string();
    let bundle = Bundle::parse(&files::read(source)?).map_err(|failure| failure.prefixed(&shown))?;
    if !is_piped && fs::metadata(source).is_ok_and(|it| it.is_file() && it.permissions().mode() & 0o007 != 0)
    {
        say(&format!(
            "warning: {shown} holds the cluster's keys, and all users on this host can read it: delete it"
        ));
    }
    let supplied = Identity::supplied(&asked.certificate)?;
    let replaces = asked.replace && dir.exists();
    let wanted = if replaces {
        files_of_installed_host(asked, &bundle, supplied)?
    } else {
        files_of_host(&bundle, asked.announce.as_deref(), supplied)?
    };
    let mut wanted = site::apply(&asked.site, wanted)?;

    let own_key = existing(dir, CLUSTER_KEY)?;
    // During a key rotation, one side has a second key.
    let is_member = own_key.as_ref().is_some_and(|own| share_a_key(own, bundle.get(CLUSTER_KEY)));
    check_layout(dir, &bundle)?;
    if !replaces {
        check_existing(asked, &bundle, &wanted, is_member)?;
    }
    if own_key.is_none() && !asked.keep_data {
        files::check_no_former_cluster(
            dir,
            ". If it was a node of this very cluster, add --keep-data instead",
        )?;
    }
    let mut changed =
        if replaces { replace::outdated_files(asked, &bundle, &wanted, is_member)? } else { Vec::new() };
    wanted.retain(|(name, _)| !files::is_taken(dir, name));
    create_with_mandate(asked, &bundle, is_member, &mut wanted)?;
    let is_new = files::names(&wanted).any(is_config);
    if is_new {
        disk::warn_if_small(dir);
    }
    changed.extend(site::update(&asked.site, dir)?);
    if changed.iter().any(|name| is_config(name)) {
        // No majority depends on a host that has yet to join.
        let is_outside = replaces && !mandate::has_joined(dir);
        say(&format!(
            "a running daemon needs a restart for the new settings: {}systemctl restart {}",
            if is_outside { "" } else { "haystackctl rolling-check --wait --host && " },
            unit(bundle.get(CONFIG).is_none())
        ));
    }
    if replaces {
        let mut derived = Vec::new();
        files::lock(dir).and_then(|_lock| refresh::follow_change(dir, &mut derived))?;
        changed.extend(derived.into_iter().map(str::to_owned));
        changed.sort();
        changed.dedup();
    }
    let (mut text, json) =
        files::written(dir, files::names(&wanted).chain(changed.iter().map(String::as_str)));
    // An update of a member whose key is current has nothing to do with starting it.
    if is_new || !is_member || !mandate::has_joined(dir) {
        let when = if replaces && !is_new { "If the daemon is stopped," } else { "Then" };
        text += &format!("\n{when} run: {}", start_command(dir, bundle.get(CONFIG).is_none()));
    }
    report(context, &text, &json)
}

/// Like [`files_of_host`], for an operator who does not repeat the flags of the first installation.
fn files_of_installed_host(
    asked: &Install,
    bundle: &Bundle,
    supplied: Option<Identity>,
) -> Result<Files, Failure> {
    let announced = instances::configs(&asked.dir).into_iter().find_map(|it| it.resp_announce);
    let announce = asked.announce.clone().or_else(|| without_ports(announced.as_slice()).pop());
    let is_bundled = supplied.is_none() && bundle.get(TLS).is_some();
    files_of_host(bundle, announce.as_deref(), supplied).or_else(|failure| {
        // Where each host has its own certificate, the bundle's does not name this one.
        let served = files::read(&asked.dir.join(TLS)).ok().filter(|_| is_bundled);
        let own = served.and_then(|text| Identity::parse(&text, &text).ok()).ok_or(failure)?;
        files_of_host(bundle, announce.as_deref(), Some(own)).inspect(|_| say(replace::KEPT_CERTIFICATE))
    })
}

fn existing(dir: &Path, name: &str) -> Result<Option<String>, Failure> {
    files::is_taken(dir, name).then(|| files::read(&dir.join(name))).transpose()
}

/// Refuses configs that the bundle lacks. A single daemon and instances would compete for the same ports.
fn check_layout(dir: &Path, bundle: &Bundle) -> Result<(), Failure> {
    let mut surplus = files::configs_in(dir);
    surplus.retain(|name| bundle.get(name).is_none());
    let Some(first) = surplus.first() else { return Ok(()) };
    Err(Failure::usage(format!(
        "{} already exists, but the bundle has no such daemon; nothing was written. Move {} away, or use another --dir",
        dir.join(first).display(),
        surplus.join(", ")
    )))
}

/// Refuses existing files that differ from the `wanted` ones, or on a member warns of them.
fn check_existing(asked: &Install, bundle: &Bundle, wanted: &Files, is_member: bool) -> Result<(), Failure> {
    let dir = &asked.dir;
    // Each issued certificate is different.
    let is_issued = asked.certificate.tls_cert.is_none() && bundle.get(TLS).is_none();
    for (name, text) in wanted {
        let Some(own) = existing(dir, name)?.filter(|own| own != text) else { continue };
        if !is_member && name != BACKUP {
            return Err(replace::refusal(dir, name));
        }
        if name == TLS && is_issued || is_config(name) && site::is_expected(&asked.site, &own, text) {
            continue;
        }
        let remedy = if replace::covers(dir, name, &own, text) {
            "repeat the command with --replace"
        } else {
            "delete this file, repeat the command, and reload the daemon"
        };
        say(&format!(
            "warning: kept {}, which differs from the bundle's. To take that one, {remedy}",
            dir.join(name).display()
        ));
    }
    Ok(())
}

/// Writes the `wanted` files, to which it adds the host's mandate. Names the next command if the host has none.
fn create_with_mandate(
    asked: &Install,
    bundle: &Bundle,
    has_key: bool,
    wanted: &mut Files,
) -> Result<(), Failure> {
    let dir = &asked.dir;
    let bundled = bundle.get(BOOTSTRAP).unwrap_or_default();
    let config = bundle.configs().find_map(|(_, text)| Config::parse(text).ok()).unwrap_or_default();
    // An earlier setup for this cluster has settled the mandate, even if it has left no file for that.
    let is_settled = !files::names(wanted).any(is_config) || has_key && files::is_taken(dir, BOOTSTRAP);
    let needs_mandate = !is_settled && !config.is_loopback();
    if needs_mandate {
        wanted.insert(0, (BOOTSTRAP.to_owned(), mandate::of_install(bundled, unix_ms())));
    }
    files::create(dir, wanted)?;
    let Some(member) = own_entry(&config.founders, asked.announce.as_ref()) else { return Ok(()) };
    // Only now, so that an attempt that cannot write its files does not use up the mandate.
    if needs_mandate {
        mandate::take_over(bundled, &member, dir, unix_ms())?;
    }
    if let Some(advice) = mandate::advice(bundled, &config.own_entry(&member).unwrap_or(member), dir) {
        say(&advice);
    }
    Ok(())
}

fn share_a_key(own: &str, other: Option<&str>) -> bool {
    let ids =
        |text| KeyRing::from_file_text(text).map(|ring| ring.cluster_keys().collect()).unwrap_or_default();
    let own: Vec<_> = ids(own);
    let other: Vec<_> = ids(other.unwrap_or_default());
    own.iter().any(|id| other.contains(id))
}

/// This host's files. The cluster key comes first and the configs last: after a crash, a second attempt recognizes the
/// cluster, and no daemon has started without its keys.
pub(super) fn files_of_host(
    bundle: &Bundle,
    announce: Option<&str>,
    supplied: Option<Identity>,
) -> Result<Files, Failure> {
    let invalid = |name: &str, problem: &str| Failure::usage(format!("the bundle's {name}: {problem}"));
    let ring = KeyRing::from_file_text(bundle.get(CLUSTER_KEY).unwrap_or_default()).ok();
    let admin = ring.and_then(|ring| ring.client_key(Rights::ALL));
    let admin = admin.ok_or_else(|| invalid(CLUSTER_KEY, "not a cluster key"))?;
    let (name, text) = bundle.configs().next().expect("a bundle has a config");
    let members = Config::parse(text).map_err(|problem| invalid(name, &problem))?.members();
    let host = Host::among(&members);
    // A host that is a member under an address which it does not have is behind NAT.
    let translated =
        announce.filter(|_| host.entry.is_none()).and_then(|name| without_ports(&[name.to_owned()]).pop());
    let translated = translated.filter(|name| without_ports(&members).contains(name));
    let mut address = announce.map_or_else(|| host.address(), |name| Ok(name.to_owned()))?;
    let mut is_explicit = announce.is_some();

    let identity = match (supplied, bundle.authority()) {
        (Some(supplied), _) => supplied,
        (None, Some(authority)) => {
            issue(&authority, bundle.get(TLS_NAMES).unwrap_or_default(), &host, &address)?
        }
        (None, None) => {
            let text = bundle.get(TLS).unwrap_or_default();
            Identity::parse(text, text).map_err(|failure| invalid(TLS, &failure.message))?
        }
    };
    if !is_explicit && !identity.covers(&address) && identity.covers(&host.hostname) {
        address = host.hostname.clone();
        is_explicit = true;
    }
    identity.require(
        &address,
        "Pass --announce with one of its names that leads to this host, or --tls-cert with this host's own certificate",
    )?;
    if host.entry.is_none() && translated.is_none() {
        say(&format!(
            "this host ({address}) will join the cluster through {}. If it cannot, the daemon's log says what to do",
            without_ports(&members).join(", ")
        ));
    }
    // Without the setting, Sentinel announces the node's IP address, and follows it if it changes.
    let setting = if is_explicit || address.parse::<IpAddr>().is_err() {
        format!(
            "resp_announce = \"{address}\" # Where Sentinel sends clients. The certificate must name it.\n"
        )
    } else {
        String::new()
    };

    let shared = [CLUSTER_KEY, USERS, TLS_NAMES, CA_CERT, CA_KEY, BACKUP].into_iter();
    let shared = shared.filter_map(|name| Some((name.to_owned(), bundle.get(name)?.to_owned())));
    let own = [(ADMIN_KEY.to_owned(), admin), (TLS.to_owned(), identity.to_pem())];
    let advertise = |text: &str| {
        let address = Config::parse(text).ok()?.own_entry(translated.as_deref()?)?;
        Some(format!("advertise = \"{address}\" # Where the other hosts reach this one, through NAT.\n"))
    };
    let configs = bundle.configs().map(|(name, text)| {
        (name.clone(), format!("{text}{setting}{}", advertise(text).unwrap_or_default()))
    });
    Ok(shared.chain(own).chain(configs).collect())
}

/// Issues a certificate for the cluster's `listed` names, and for all by which clients may reach this host.
fn issue(authority: &Authority, listed: &str, host: &Host, address: &str) -> Result<Identity, Failure> {
    let mut names = Vec::new();
    for name in listed.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let invalid = || Failure::usage(format!("{TLS_NAMES}: `{name}` is not a host name or IP address"));
        names.push(subject_name(name).ok_or_else(invalid)?);
    }
    let own = [address, &host.hostname, "localhost", "127.0.0.1", "::1"];
    names
        .extend(own.into_iter().filter_map(subject_name).chain(host.addresses.iter().map(IpAddr::to_string)));
    names.sort();
    names.dedup();
    authority.issue(names)
}

/// Issues a new certificate for this host, or checks and installs the operator's.
///
/// # Errors
/// If the host has no authority and no certificate is given, the certificate is unusable, or a file cannot be written.
pub(crate) fn certificate(asked: &Certificate, context: &Context) -> Result<Exit, Failure> {
    let dir = &asked.dir;
    let name = installed_configs(dir)?.swap_remove(0);
    let _lock = files::lock(dir)?;
    let config = Config::parse(&files::read(&dir.join(&name))?)
        .map_err(|problem| Failure::usage(format!("{}: {problem}", dir.join(&name).display())))?;
    let host = Host::among(&[config.members(), config.current_members(dir).unwrap_or_default()].concat());
    let announced = without_ports(config.resp_announce.as_slice()).pop();
    let address = announced.map_or_else(|| host.address(), Ok)?;
    let mut listed = files::read(&dir.join(TLS_NAMES))?;
    for name in &asked.tls_name {
        if !listed.lines().any(|line| line.trim() == name) {
            listed = format!("{}\n{name}\n", listed.trim_end());
        }
    }
    let identity = match Identity::supplied(&asked.certificate)? {
        Some(supplied) => supplied,
        None => {
            let served = files::read(&dir.join(TLS)).ok();
            // Applications that trust another issuer would reject a certificate of the cluster's own.
            let authority =
                authority_in(dir)?.filter(|it| served.is_none_or(|served| it.has_issued(&served)));
            let authority = authority.ok_or_else(|| {
                Failure::usage(
                    "this host serves a certificate of yours: pass the new one with --tls-cert and --tls-key",
                )
            })?;
            issue(&authority, &listed, &host, &address)?
        }
    };
    identity
        .require(&address, "Add it, or set `resp_announce` to one of those names that leads to this host")?;
    asked.tls_name.iter().try_for_each(|name| identity.require(name, "Add it, or omit --tls-name"))?;
    let mut written = vec![TLS];
    if !asked.tls_name.is_empty() {
        files::replace(dir, TLS_NAMES, &listed)?;
        written.push(TLS_NAMES);
    }
    files::replace(dir, TLS, &identity.to_pem())?;
    let (text, json) = files::written(dir, written);
    report(context, &format!("{text}\nThen run: systemctl reload {}", unit(name != CONFIG)), &json)
}
