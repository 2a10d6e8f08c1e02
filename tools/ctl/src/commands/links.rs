//! `status --links`: the link matrix of the status page, for a terminal.

mod text;

use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use haystack_client::{AdminTarget, Error, Status};
use haystack_status::{Health, Overview, Survey};
use haystack_wire::message::details::Details;
use haystack_wire::message::directory::NodeState;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::status::{self, View};
use crate::context::Context;
use crate::failure::{Exit, Failure};

/// How long to wait for each node without `--timeout`: several times the 400 ms that a daemon waits for its peers.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
enum State {
    Up,
    OneWay,
    Silent,
    Arriving,
    Unknown,
}

/// One direction of a link, as its receiver reports it.
#[derive(Clone, Copy, Debug, Deserialize, Serialize, JsonSchema)]
struct Link {
    /// `up`; `silent` if nothing arrives; `one-way` if only the opposite direction delivers; `arriving` if packets arrive
    /// but round trips fail; or `unknown` if the receiver does not answer.
    state: State,
    /// The round-trip time, or null unless the link is up.
    rtt_us: Option<u64>,
    /// The loss rate in this direction in parts per million, or null unless the link is up.
    loss_ppm: Option<u32>,
}

/// The links between all nodes, and what follows from them.
struct Matrix {
    health: String,
    problems: Vec<String>,
    nodes: Vec<String>,
    /// The number of nodes that the matrix of a large cluster lacks.
    omitted: usize,
    /// The links by the indexes of their sender and their receiver in `nodes`. `None` if the two need no link.
    links: Vec<Vec<Option<Link>>>,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct LinksJson<'a> {
    /// `ok`, `degraded` or `unavailable`. A cut link between two running nodes counts as degraded.
    health: &'a str,
    /// The cut links, and the cluster's other problems.
    problems: &'a [String],
    /// The number of nodes whose links are omitted in a large cluster. Nodes with a failed link are omitted last.
    omitted: usize,
    /// Each direction of each link.
    links: Vec<LinkJson<'a>>,
}

#[derive(Serialize, JsonSchema)]
struct LinkJson<'a> {
    /// The name of the sender.
    from: &'a str,
    /// The name of the receiver.
    to: &'a str,
    #[serde(flatten)]
    link: Link,
}

/// The parts of the status page's document that this command shows.
#[derive(Deserialize)]
struct Page {
    health: String,
    problems: Vec<String>,
    nodes: Vec<PageNode>,
    links: PageMatrix,
}

#[derive(Deserialize)]
struct PageNode {
    name: String,
}

#[derive(Deserialize)]
struct PageMatrix {
    /// Indexes into [`Page::nodes`].
    nodes: Vec<usize>,
    rows: Vec<Vec<Option<Link>>>,
}

/// Prints the link matrix.
///
/// # Errors
/// If no daemon answers.
pub(crate) fn links(context: &Context) -> Result<Exit, Failure> {
    let first = status::ask(context)?;
    let all = View::of(ask_all(&first, context)).map_err(|error| context.failure(&error, false))?;
    let matrix = Matrix::of(&View { plans: first.plans, ..all });
    context.print(&text::text(&matrix), &matrix.json())?;
    Ok(match &*matrix.health {
        word if word == Health::Ok.word() => Exit::Done,
        word if word == Health::Degraded.word() => Exit::No,
        _ => Exit::Unreachable,
    })
}

/// Adds the status of every other node to the answers in `first`, since only a link's receiver knows what arrives. The
/// nodes are asked concurrently, so that the silent ones cost one timeout in all.
fn ask_all(first: &View, context: &Context) -> Survey {
    let mut survey =
        Survey { answers: first.answers.clone(), details: first.details.clone(), ..Survey::default() };
    let others =
        first.nodes.iter().filter(|row| row.state != Some(NodeState::Gone) && !first.answered(row.node));
    let mut addresses = Vec::from_iter(others.map(|row| row.addr).filter(|addr| !addr.ip().is_unspecified()));
    addresses.sort_unstable();
    addresses.dedup();
    thread::scope(|scope| {
        let threads = Vec::from_iter(addresses.iter().map(|addr| scope.spawn(|| ask(*addr, context))));
        for (addr, thread) in addresses.iter().zip(threads) {
            match thread.join().expect("asking for a status does not panic") {
                // The address of a dead node may have passed to another cluster.
                Ok((status, _)) if status.cluster.is_some() && status.cluster != first.base.cluster => {}
                // A restarted node shares its address with its previous process.
                Ok((status, _)) if first.answered(Some(status.node)) => {}
                Ok((status, details)) => {
                    survey.add(addr.to_string(), status, details);
                }
                Err(error) => survey.silent.push((addr.to_string(), error)),
            }
        }
    });
    survey
}

fn ask(addr: SocketAddr, context: &Context) -> Result<(Status, Option<Details>), Error> {
    let options = context.options(&[addr.to_string()]).timeout(context.limit.unwrap_or(ANSWER_TIMEOUT));
    let mut connection = haystack_client::Connection::open(options)?;
    let status = connection.status_of(AdminTarget::Address(addr))?;
    let details = connection.details_of(status.node);
    Ok((status, details))
}

impl Matrix {
    /// Takes the matrix from the status page's document, so that the page and the terminal judge links alike.
    fn of(view: &View) -> Self {
        let mut overview = Overview::default();
        for (_, status) in &view.answers {
            overview.observe(Duration::ZERO, status, &view.details[&status.node]);
        }
        let page = overview.render(Duration::ZERO, view.base.node, view, &[]);
        let Page { health, problems, nodes, links } =
            serde_json::from_value(page).expect("the page of this release has these fields");
        Self {
            health,
            problems,
            nodes: links.nodes.iter().map(|place| nodes[*place].name.clone()).collect(),
            omitted: nodes.len() - links.nodes.len(),
            links: links.rows,
        }
    }

    fn json(&self) -> LinksJson<'_> {
        let mut links = Vec::new();
        for (from, row) in self.nodes.iter().zip(&self.links) {
            let cells = self.nodes.iter().zip(row);
            links.extend(cells.filter_map(|(to, link)| Some(LinkJson { from, to, link: (*link)? })));
        }
        LinksJson { health: &self.health, problems: &self.problems, omitted: self.omitted, links }
    }
}

#[cfg(test)]
mod tests;
