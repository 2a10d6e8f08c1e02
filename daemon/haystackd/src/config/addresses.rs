//! Resolves the addresses of a node and its peers at startup. The same settings serve every node: one that finds its
//! address among the initial members may bootstrap a cluster, and any other only joins one.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use haystack_core::config::Config;
use haystack_wire::address::{Address, DEFAULT_PORT};
use haystack_wire::message::directory::FOUNDERS_LIMIT;

use super::Settings;
use super::dns::is_name;
use super::names::Names;
use super::resolve::Check;
use crate::error::Problem;

/// The bootstrap delay of a sole initial member that its peers find through DNS, which learns a new address late. A first
/// start still fits the default timeout of `haystackctl`, 10 s.
const DNS_BOOTSTRAP_DELAY: Duration = Duration::from_secs(8);

impl Check<'_> {
    /// Fills in the addresses of `node`, and returns the settings to resolve again later. `members` are those that
    /// the node remembers, if it is in a cluster already.
    pub(super) fn addresses(
        &mut self,
        settings: &Settings,
        listen: SocketAddr,
        members: Option<&[SocketAddr]>,
        node: &mut Config,
    ) -> Names {
        let belongs = members.is_some();
        let found = self.founders(&settings.founders, &settings.seeds, listen);
        let seeds = self.seeds(&settings.seeds, listen);
        let peers = [&found[..], &seeds.concat()].concat();
        let mut is_routed = false;
        let own = match &settings.advertise {
            Some(text) => self.address("advertise", text, listen).map(|own| match is_name(text) {
                true if !found.contains(&own) => self.host.facing(own, listen, &peers),
                _ => own,
            }),
            None if !listen.ip().is_unspecified() => Some(listen),
            None => match self.host.own_founders(listen, &found)[..] {
                [own] => Some(own),
                [] => {
                    is_routed = true;
                    // The configured hosts may all have been replaced, and their names deleted.
                    let targets = if peers.is_empty() { members.unwrap_or_default() } else { &peers };
                    self.routed(settings, listen, targets)
                }
                _ => {
                    let text = "missing, and several founders have addresses of this host: set it to this daemon's \
                                entry in `founders`";
                    self.wrong_address("advertise", text, settings.founders.iter().any(|text| is_name(text)));
                    None
                }
            },
        };
        match own.filter(|own| own.ip().is_loopback()) {
            // A member that has only seeds keeps its vote at any address.
            Some(own) if !found.contains(&own) && (!belongs || !settings.founders.is_empty()) => {
                self.reachable(settings, own, listen, &peers);
            }
            // The image's default `founders` was left in place beside `seeds`.
            Some(own) if !belongs && !listen.ip().is_loopback() => {
                self.reachable(settings, own, listen, &seeds.concat())
            }
            _ => {}
        }
        // A node can join, or wait for the other initial members, as soon as it has an address. A loopback address may be
        // a mistake that only the missing names would reveal.
        let is_sure = |own: SocketAddr| {
            belongs || !own.ip().is_loopback() || listen.ip().is_loopback() && !found.is_empty()
        };
        if !own.is_some_and(is_sure) {
            self.require_founders();
        }
        node.advertise = own.unwrap_or(listen);
        // Without all initial members there is no bootstrap, and the others serve as seeds.
        (node.founders, node.seeds) =
            if self.absent.is_empty() { (found, seeds.concat()) } else { (Vec::new(), peers) };
        if belongs {
            self.absent.clear();
        }
        if matches!(&settings.founders[..], [own] if is_name(own)) && !node.advertise.ip().is_loopback() {
            node.bootstrap_delay = DNS_BOOTSTRAP_DELAY;
        }
        let unresolved = settings.seeds.iter().zip(&seeds).filter(|(_, addrs)| addrs.is_empty());
        node.unresolved_seeds = unresolved.map(|(name, _)| name.clone()).collect();
        node.founder_names.clone_from(&settings.founders);
        node.seed_names.clone_from(&settings.seeds);
        Names {
            founders: settings.founders.clone(),
            seeds: settings.seeds.clone(),
            advertise: settings.advertise.clone(),
            known: seeds,
            listen: Some(listen),
            is_routed,
        }
    }

    /// The address from which this host reaches its peers.
    fn routed(
        &mut self,
        settings: &Settings,
        listen: SocketAddr,
        peers: &[SocketAddr],
    ) -> Option<SocketAddr> {
        let own = self.host.routed(listen, peers);
        if own.is_none() && !peers.is_empty() {
            let text = format!(
                "this host has no route to {} (`ip addr` lists its addresses): bring the network up, or set \
                 `advertise` to the address at which peers reach this node",
                peers[0]
            );
            self.wrong_address("advertise", text, true);
        } else if own.is_none() && !settings.seeds.is_empty() {
            let text = format!("no address found for {}: check DNS or /etc/hosts", settings.seeds.join(", "));
            self.wrong_address("seeds", text, true);
        }
        own
    }

    /// Reports a problem if the node would advertise the loopback address `own` to a cluster on the network.
    fn reachable(&mut self, settings: &Settings, own: SocketAddr, listen: SocketAddr, peers: &[SocketAddr]) {
        // A node with only seeds may join a daemon of its own host at any address.
        let is_local = |ip: IpAddr| ip.is_loopback() || settings.founders.is_empty() && (self.host.owns)(ip);
        let Some(peer) = peers.iter().find(|peer| !is_local(peer.ip())) else { return };
        let (key, remedy) = match settings.advertise {
            Some(_) => ("advertise", "use an address that it can reach"),
            None if listen.ip().is_unspecified() => ("founders", "leave it empty to join through `seeds`"),
            None => ("listen", "set `listen = \"[::]\"`"),
        };
        let text = format!("{own} is a loopback address, but {peer} is on another host: {remedy}");
        // A name may resolve to loopback only until the host has an address.
        let may_clear = settings.advertise.as_deref().is_some_and(is_name) && !listen.ip().is_loopback();
        self.wrong_address(key, text, may_clear);
    }

    pub(super) fn listen(&mut self, text: Option<&str>) -> SocketAddr {
        let default = SocketAddr::from((Ipv4Addr::LOCALHOST, DEFAULT_PORT));
        let problem = match text.map(str::parse) {
            None => return default,
            Some(Ok(Address::Ip(addr))) if addr.ip().is_multicast() => {
                format!("{addr} is not a unicast address: use an address of this host")
            }
            Some(Ok(Address::Ip(addr))) => return addr,
            Some(Ok(Address::Name(name, _))) => {
                format!("`{name}` is a hostname: use an IP address, or `[::]:7400` for all addresses")
            }
            Some(Err(problem)) => problem,
        };
        self.wrong("listen", problem);
        default
    }

    /// Resolves the seeds. An unresolved seed is not an error, since it may resolve later.
    fn seeds(&mut self, names: &[String], listen: SocketAddr) -> Vec<Vec<SocketAddr>> {
        if names.len() > FOUNDERS_LIMIT {
            self.wrong("seeds", format!("too many seeds ({}): the maximum is {FOUNDERS_LIMIT}", names.len()));
            return Vec::new();
        }
        let mut found = Vec::new();
        for name in names {
            match name.parse::<Address>() {
                Err(problem) => self.wrong("seeds", problem),
                Ok(Address::Ip(_)) => found.push(self.address("seeds", name, listen).into_iter().collect()),
                Ok(Address::Name(..)) => found.push(self.answers.addresses(name, Some(listen))),
            }
        }
        found
    }

    fn founders(&mut self, names: &[String], seeds: &[String], listen: SocketAddr) -> Vec<SocketAddr> {
        if names.is_empty() && seeds.is_empty() && !self.places.is_broken("seeds") {
            let text = "missing. List the addresses of all initial members, identically on each of them, as in `founders \
                 = [\"n1.example:7400\", \"n2.example:7400\", \"n3.example:7400\"]`. To join an existing cluster, \
                 list some of its members as `seeds`. For a local test cluster, run `haystackd dev`";
            self.wrong("founders", text);
        }
        if names.len() > FOUNDERS_LIMIT {
            self.wrong(
                "founders",
                format!("too many founders ({}): the maximum is {FOUNDERS_LIMIT}", names.len()),
            );
            return Vec::new();
        }
        let mut found: Vec<SocketAddr> = Vec::new();
        let mut resolved = Vec::new();
        for name in names {
            let Some(addr) = self.address("founders", name, listen) else { continue };
            if let Some(same) = found.iter().position(|other| *other == addr) {
                let other: &String = resolved[same];
                let text =
                    format!("`{other}` and `{name}` are the same address, {addr}: each daemon needs its own");
                self.wrong_address("founders", text, other != name && (is_name(other) || is_name(name)));
            }
            found.push(addr);
            resolved.push(name);
        }
        let inside = found.iter().position(|addr| addr.ip().is_loopback());
        let outside = found.iter().position(|addr| !addr.ip().is_loopback());
        if let (Some(inside), Some(outside), true) = (inside, outside, found.len() == names.len()) {
            let text = format!(
                "`{}` is {}, which no other host can reach, but `{}` is a remote address. If it is this host's \
                 name, correct its line in /etc/hosts; otherwise use IP addresses",
                names[inside], found[inside], names[outside]
            );
            // With a host name this may be transient: nss-myhostname maps it to loopback until the host has an address.
            self.wrong_address("founders", text, is_name(&names[inside]));
        }
        found
    }

    /// The address that `text` stands for, if a socket bound to `listen` can use it.
    fn address(&mut self, key: &str, text: &str, listen: SocketAddr) -> Option<SocketAddr> {
        let addr = match self.accept(key, text.parse())? {
            Address::Ip(addr) => addr,
            Address::Name(name, _) => match self.answers.address(text, Some(listen)) {
                Some(addr) => addr,
                None => {
                    let kind = if listen.is_ipv4() { "IPv4 " } else { "" };
                    let text = format!("the name `{name}` has no {kind}address: check DNS or /etc/hosts");
                    if key == "founders" {
                        self.absent.push(Problem { place: self.places.of(key), text });
                    } else {
                        self.wrong_address(key, text, true);
                    }
                    return None;
                }
            },
        };
        if addr.ip().is_unspecified() || addr.ip().is_multicast() {
            self.wrong_address(
                key,
                format!("`{text}` is not a unicast address: use an address that peers can reach"),
                is_name(text),
            );
            return None;
        }
        if listen.is_ipv4() != addr.is_ipv4() && !(listen.is_ipv6() && listen.ip().is_unspecified()) {
            let text = format!(
                "this daemon listens on {listen} and cannot reach {addr}: listen on `[::]` for both IPv4 and IPv6"
            );
            self.wrong(key, text);
            return None;
        }
        Some(addr)
    }
}
