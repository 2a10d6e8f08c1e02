//! `addresses`: where applications reach the current members.

use std::net::{SocketAddr, ToSocketAddrs as _};

use haystack_client::{DEFAULT_PORT, NodeId, NodeStatus};
use haystack_wire::address::Address;
use haystack_wire::message::directory::NodeState;
use haystack_wire::message::membership::{RESP_SENTINEL_TAG, RESP_TAG};
use schemars::JsonSchema;
use serde::Serialize;

use super::status::{self, View};
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::instances::{self, Config};
use crate::output;

/// The host names in a config, with their addresses. Operators know their hosts by these, and so may certificates.
pub(super) struct Names(Vec<(SocketAddr, String)>);

impl Names {
    pub(super) fn resolve(members: &[String]) -> Self {
        let mut names = Vec::new();
        for member in members {
            let Ok(Address::Name(name, port)) = member.parse() else { continue };
            let addrs = (name.as_str(), port).to_socket_addrs().into_iter().flatten();
            names.extend(addrs.map(|addr| (addr, name.clone())));
        }
        Self(names)
    }

    /// `HOST:PORT` for another port of the node at `addr`.
    pub(super) fn endpoint(&self, addr: SocketAddr, port: u16) -> String {
        let name = self.0.iter().find(|(known, _)| *known == addr);
        name.map_or_else(
            || SocketAddr::new(addr.ip(), port).to_string(),
            |(_, name)| format!("{name}:{port}"),
        )
    }
}

/// The addresses of the members that run and are not leaving.
#[derive(Serialize, JsonSchema)]
pub(super) struct Endpoints {
    /// A URL for Redis clients, without a password. It needs this host's config, so it is null with `--connect`.
    url: Option<String>,
    /// The addresses of the Redis ports.
    redis: Vec<String>,
    /// The addresses of the Sentinel ports.
    sentinels: Vec<String>,
    /// The master name for Sentinel clients; null with `--connect`.
    master_name: Option<String>,
    /// The addresses for native clients and `--connect`.
    native: Vec<String>,
}

impl Endpoints {
    fn of(view: &View, config: Option<&Config>, names: &Names, without: Option<NodeId>) -> Self {
        let stays =
            |row: &&NodeStatus| row.up && row.state != Some(NodeState::Draining) && row.node != without;
        let mut rows: Vec<&NodeStatus> = view.members().filter(stays).collect();
        rows.sort_by_key(|row| row.addr);
        let of_tag = |tag| {
            let endpoint = |row: &&NodeStatus| {
                let port = view.about(row.node, |it| it.port(tag))?;
                Some(names.endpoint(row.addr, port.try_into().ok()?))
            };
            Vec::from_iter(rows.iter().filter_map(endpoint))
        };
        let native = rows.iter().map(|row| names.endpoint(row.addr, row.addr.port())).collect();
        let [redis, sentinels] = [RESP_TAG, RESP_SENTINEL_TAG].map(of_tag);
        // A status includes neither whether a port uses TLS, nor the master names.
        let url = config.zip(redis.first()).map(|(config, first)| {
            format!("{}://{first}", if config.resp_tls_cert.is_some() { "rediss" } else { "redis" })
        });
        let master_name = config.filter(|_| !sentinels.is_empty()).map(|it| it.master_name().to_owned());
        Self { url, redis, sentinels, master_name, native }
    }
}

/// This host's config, if the command has found the cluster through it.
fn own_config(context: &Context) -> Option<Config> {
    instances::configs(context.config_dir.as_deref()?).into_iter().next()
}

fn names(config: Option<&Config>) -> Names {
    Names::resolve(&config.map(Config::members).unwrap_or_default())
}

/// Prints the addresses.
///
/// # Errors
/// If no daemon answers, or the cluster is not bootstrapped.
pub(crate) fn addresses(context: &Context) -> Result<Exit, Failure> {
    let view = status::ask(context)?;
    view.founded()?;
    let config = own_config(context);
    let endpoints = Endpoints::of(&view, config.as_ref(), &names(config.as_ref()), None);
    for row in view.members().filter(|row| !row.up) {
        say(&format!("warning: {} does not answer, so its addresses are missing", row.name));
    }
    if context.json {
        return output::json(&endpoints).map(|()| Exit::Done);
    }
    let Endpoints { url, redis, sentinels, master_name, native } = endpoints;
    let lines = [
        ("URL", url.unwrap_or_default()),
        ("Redis ports", redis.join(",")),
        ("Sentinels", sentinels.join(",")),
        ("Master name", master_name.unwrap_or_default()),
        ("Native clients", native.join(",")),
    ];
    let mut lines = lines.iter().filter(|(_, value)| !value.is_empty());
    lines.try_for_each(|(title, value)| output::line(&format!("{title:<16}{value}"))).map(|()| Exit::Done)
}

/// Warns that applications must stop using a node that leaves, unless another has taken over its address.
pub(super) fn warn_of_departure(view: &View, node: NodeId, context: &Context) {
    let Some(addr) = view.row(node).map(|row| row.addr) else { return };
    if view.members().any(|row| row.up && row.addr == addr && row.node != Some(node)) {
        return;
    }
    let names = names(own_config(context).as_ref());
    let Endpoints { redis, sentinels, native, .. } = Endpoints::of(view, None, &names, Some(node));
    let lists = [("Sentinels", sentinels), ("Redis ports", redis), ("nodes", native)];
    let Some((kind, rest)) = lists.into_iter().find(|(_, list)| !list.is_empty()) else { return };
    let endpoint = names.endpoint(addr, addr.port());
    say(&format!(
        "warning: applications can no longer connect to {} once {} has left. Remove it from their DNS name or \
         their list. The remaining {kind} are {}; `haystackctl addresses` prints all addresses",
        endpoint.strip_suffix(&format!(":{DEFAULT_PORT}")).unwrap_or(&endpoint),
        view.name_of(node),
        rest.join(",")
    ));
}
