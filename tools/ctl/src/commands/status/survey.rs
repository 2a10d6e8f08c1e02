//! Fetches the status from one daemon, which polls its peers. Asks further daemons only if the first may be isolated.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use haystack_client::{AdminTarget, ClusterConflict, Connection, Error, NodeId, Status};
use haystack_status::{Health, Survey, View, judge};
use haystack_wire::message::details::Details;
use haystack_wire::message::directory::Standing;

use crate::clock::Limit;

/// The total time for asking further daemons: a few times the 400 ms that a daemon waits for its peers.
const SECOND_OPINIONS: Duration = Duration::from_secs(2);
/// The timeout for each further daemon: its own 400 ms wait, plus a round trip or two.
const SECOND_OPINION: Duration = Duration::from_millis(700);
/// The timeout for a daemon that has not completed a handshake: a few long-distance round trips.
const STRANGER: Duration = Duration::from_millis(400);

/// The source of statuses: a connection, or a test double.
pub(crate) trait Daemons {
    /// The status from the first daemon that answers.
    fn any(&mut self, limit: Duration) -> Result<Status, Error>;
    /// The status from the daemon at `address`.
    fn at(&mut self, address: SocketAddr, limit: Duration) -> Result<Status, Error>;
    /// The details of the latest status from `node`.
    fn details_of(&mut self, node: NodeId) -> Option<Details>;
    /// The connected daemons.
    fn connected(&self) -> Vec<(NodeId, SocketAddr)>;
    /// The configured addresses.
    fn given(&self) -> Vec<SocketAddr>;
}

impl Daemons for Connection {
    fn any(&mut self, limit: Duration) -> Result<Status, Error> {
        self.set_timeout(limit);
        self.status()
    }

    fn at(&mut self, address: SocketAddr, limit: Duration) -> Result<Status, Error> {
        self.set_timeout(limit);
        self.status_of(AdminTarget::Address(address))
    }

    fn details_of(&mut self, node: NodeId) -> Option<Details> {
        Self::details_of(self, node)
    }

    fn connected(&self) -> Vec<(NodeId, SocketAddr)> {
        Self::connected(self)
    }

    fn given(&self) -> Vec<SocketAddr> {
        self.addresses()
    }
}

/// Collects statuses. The first one suffices if it shows all data as served, or has reports from most nodes. Otherwise
/// the other configured and discovered daemons are asked briefly too.
pub(crate) fn survey(daemons: &mut impl Daemons, limit: Duration) -> Survey {
    let limit = Limit::of(limit);
    let mut found = Survey::default();
    match daemons.any(limit.left()) {
        Ok(status) => add(&mut found, daemons, None, status),
        Err(error) => {
            found.silent.push((String::new(), error));
            return found;
        }
    }
    let limit = limit.at_most(SECOND_OPINIONS);
    let mut asked: BTreeSet<SocketAddr> = BTreeSet::new();
    while !is_enough(&found) && !limit.left().is_zero() {
        let Some(address) = next(daemons, &found, &asked) else { break };
        asked.insert(address);
        let is_linked = daemons.connected().iter().any(|(_, linked)| *linked == address);
        let timeout = if is_linked { SECOND_OPINION } else { STRANGER };
        match daemons.at(address, limit.left().min(timeout)) {
            Ok(status) if found.answers.iter().all(|(_, other)| other.node != status.node) => {
                add(&mut found, daemons, Some(address), status);
            }
            // This daemon has already answered under another address.
            Ok(_) => {}
            Err(error) => found.silent.push((address.to_string(), error)),
        }
    }
    // Report answers from several clusters as a conflict. Merging them would silently pick one cluster.
    let members = found.answers.iter().filter(|(_, status)| status.standing == Standing::Member);
    let members = members.filter_map(|(address, status)| Some((status.cluster?, address.parse().ok()?)));
    match ClusterConflict::among(members) {
        Some(conflict) => Survey { silent: vec![(String::new(), conflict.into())], ..Survey::default() },
        None => found,
    }
}

fn is_enough(found: &Survey) -> bool {
    let sees_most = |view: &View| {
        let members = || view.nodes.iter().filter(|row| row.standing == Some(Standing::Member));
        let told = members().filter(|row| row.reported).count();
        view.base.standing == Standing::Member && told > members().count() / 2
    };
    View::of(found.clone()).is_ok_and(|view| judge(&view).health < Health::Unavailable || sees_most(&view))
}

/// Adds a status that has just arrived, from the address that was `asked` if any.
pub(super) fn add(found: &mut Survey, daemons: &mut impl Daemons, asked: Option<SocketAddr>, status: Status) {
    let address = asked.map_or_else(|| address_of(daemons, &status), |address| address.to_string());
    let details = daemons.details_of(status.node);
    found.add(address, status, details);
}

/// The address of the daemon that sent `status`.
fn address_of(daemons: &impl Daemons, status: &Status) -> String {
    let linked = daemons.connected().into_iter().find(|(node, _)| *node == status.node);
    let own = || status.nodes.iter().find(|row| row.node == Some(status.node)).map(|row| row.addr);
    linked.map(|(_, address)| address).or_else(own).map_or_else(String::new, |address| address.to_string())
}

/// The next daemon to ask: connected ones first, then configured ones, then those listed in the statuses.
fn next(daemons: &impl Daemons, found: &Survey, asked: &BTreeSet<SocketAddr>) -> Option<SocketAddr> {
    let has_answered = |node| found.answers.iter().any(|(_, status)| status.node == node);
    let connected = daemons.connected();
    let known: BTreeSet<SocketAddr> =
        connected.iter().filter(|(node, _)| has_answered(*node)).map(|(_, address)| *address).collect();
    let named = found.answers.iter().flat_map(|(_, status)| &status.nodes);
    let named = named.filter(|row| !row.node.is_some_and(has_answered)).map(|row| row.addr);
    let all = connected.iter().map(|(_, address)| *address).chain(daemons.given()).chain(named);
    all.into_iter().find(|address| !known.contains(address) && !asked.contains(address))
}

#[cfg(test)]
mod tests;
