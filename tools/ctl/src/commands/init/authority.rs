//! `authority`: replaces the certificate authority on one host. Its bundle takes each step to the other hosts, so the new
//! key never travels under the cluster key, which may have leaked along with the old one.
//!
//! | After | `ca.key` | `ca.crt` | Issuer of `redis.pem` |
//! |---|---|---|---|
//! | `add` | old, new | old, new | old |
//! | `use` | new | new, old | new |
//! | `retire` | new | new | new |
//!
//! Earlier releases read the first entry of each file. `ca.key` is written first, and the rest follows from it, so
//! repeating an interrupted step completes it.

use std::path::Path;

use super::bundle::{Bundle, authority_in, installed_configs};
use super::files::{self, BUNDLE, CA_CERT, CA_KEY, TLS};
use super::tls::{Authority, is_from_init};
use super::{CONFIG_DIR, refresh, report};
use crate::cli::AuthorityCommand;
use crate::commands::ask::refused;
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};

/// Takes one step of the rotation, and rebuilds the bundle.
///
/// # Errors
/// If the host does not use the cluster's authority, the step is out of order, or a file cannot be written.
pub(crate) fn authority(command: &AuthorityCommand, context: &Context) -> Result<Exit, Failure> {
    let (AuthorityCommand::Add(asked) | AuthorityCommand::Use(asked) | AuthorityCommand::Retire(asked)) =
        command;
    let dir = &asked.dir;
    installed_configs(dir)?;
    let _lock = files::lock(dir)?;
    let served = files::read(&dir.join(TLS))?;
    let old = authority_in(dir)?.filter(|_| is_from_init(&served)).ok_or_else(|| {
        Failure::usage(
            "this host does not use the cluster's CA: run this on a host that does, or replace your own certificate with \
             `haystackctl certificate --tls-cert FILE --tls-key FILE`",
        )
    })?;
    let new = after(command, &old)?;
    let reissued = new.take_over(&served, &served)?.map(|identity| (TLS, identity.to_pem()));
    let mut wanted = vec![(CA_KEY, new.key), (CA_CERT, new.certificate)];
    if let Some(file) = reissued {
        // Before `ca.crt`, which must always list the issuer of the served certificate.
        wanted.insert(1, file);
    }
    files::check_no_links(dir, wanted.iter().map(|(name, _)| *name))?;
    let mut written = Vec::new();
    // The daemons also read `ca.crt`, from which they tell which hosts have a retired CA.
    refresh::request_reload(dir)?;
    for (name, text) in wanted {
        refresh::update(dir, name, &text, &mut written)?;
    }
    refresh::prepare_bundle(dir)?;
    refresh::update(dir, BUNDLE, &Bundle::of_host(dir)?.to_text(), &mut written)?;
    refresh::reload(dir)?;

    let (text, json) = files::written(dir, written.iter().copied());
    let place = if dir == Path::new(CONFIG_DIR) { "" } else { ", with the same --dir" };
    let hosts = "every host has the new bundle (`install --replace`)";
    let next = match command {
        AuthorityCommand::Add(_) => format!(
            "Once {hosts}, and every application the new ca.crt, run here{place}: haystackctl authority use"
        ),
        AuthorityCommand::Use(_) => format!("Once {hosts}, run here{place}: haystackctl authority retire"),
        AuthorityCommand::Retire(_) => {
            format!("The old CA is trusted until {hosts}, and every application the new ca.crt")
        }
    };
    let text = format!("{}\n{next}", if written.is_empty() { "nothing has changed" } else { &text });
    report(context, &text, &json)
}

/// The authority after a step.
fn after(command: &AuthorityCommand, authority: &Authority) -> Result<Authority, Failure> {
    let mut pairs = authority.pairs()?;
    let mut others = authority.others(&pairs);
    let is_added = pairs.len() > 1;
    let is_used = !is_added && others.iter().any(|it| is_from_init(it));
    match command {
        AuthorityCommand::Add(_) if is_used => {
            return Err(refused(
                "ca.crt still lists an earlier CA: finish that rotation with `haystackctl authority retire` first",
            ));
        }
        AuthorityCommand::Add(_) if is_added => {
            say(
                "a new CA was added earlier. If that one has leaked too, finish this rotation and begin another",
            );
        }
        AuthorityCommand::Add(_) => pairs.push(authority.successor()?),
        // After an interrupted `add`, no application can have the new certificate.
        AuthorityCommand::Use(_) if is_added && authority.has_issued(&pairs[1].certificate) => {
            others.insert(0, pairs.remove(0).certificate);
        }
        AuthorityCommand::Use(_) if is_used => {}
        AuthorityCommand::Use(_) => {
            return Err(refused("ca.crt lists no new CA: run `haystackctl authority add` first"));
        }
        AuthorityCommand::Retire(_) if is_added => {
            return Err(refused(
                "the old CA still issues the certificates: run `haystackctl authority use` first",
            ));
        }
        AuthorityCommand::Retire(_) => others.retain(|it| !is_from_init(it)),
    }
    Ok(Authority {
        key: pairs.iter().map(|pair| pair.key.as_str()).collect(),
        certificate: pairs.into_iter().map(|pair| pair.certificate).chain(others).collect(),
    })
}
