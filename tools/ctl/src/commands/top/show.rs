//! Renders the rankings as text and as JSON (docs/reference/json.md).

use std::time::Duration;

use haystack_client::CollectionType;
use haystack_status::json::Bytes;
use haystack_status::units::{about, about_micros, about_rate, about_time, per_second};
use haystack_wire::database::Database;
use haystack_wire::message::inspection::{ClientRate, KeyName, KeySize};
use schemars::JsonSchema;
use serde::Serialize;

use super::gather::Gathered;
use super::rankings::{Rankings, Slow};
use crate::clock::unix_ms;
use crate::output::{self, Column};

/// The most characters of a client's text in a table cell.
const CELL_CHARS_MAX: usize = 72;

/// Makes a client's bytes safe for a terminal.
fn cell(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        for char in chunk.valid().chars() {
            if matches!(char, '"' | '\'') { text.push(char) } else { text.extend(char.escape_debug()) }
        }
        text += &chunk.invalid().escape_ascii().to_string();
    }
    match text.char_indices().nth(CELL_CHARS_MAX) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None if text.is_empty() => "-".to_owned(),
        None => text,
    }
}

fn key_cells(key: &KeyName) -> [String; 2] {
    let (database, name) = Database::split(&key.start);
    [database.number().to_string(), cell(name)]
}

fn type_name(size: &KeySize) -> &'static str {
    size.kind.map_or("string", CollectionType::name)
}

/// The address of a client, without a port if it has several connections.
fn address(client: &ClientRate) -> String {
    if client.addr.port() == 0 { client.addr.ip().to_string() } else { client.addr.to_string() }
}

const fn protocol(client: &ClientRate) -> &'static str {
    if client.native.is_some() { "native" } else { "redis" }
}

fn section(title: &str, columns: &[Column], rows: impl ExactSizeIterator<Item = Vec<String>>) -> String {
    if rows.len() == 0 {
        format!("{title}: none")
    } else {
        format!("{title}\n{}", output::table(columns, rows))
    }
}

pub(super) fn text(rankings: &Rankings<'_>, gathered: &Gathered, warnings: &[String]) -> String {
    let left = Column::left;
    let right = Column::right;
    let rate = |per_minute| if per_minute == 0 { "-".to_owned() } else { about_rate(per_minute) };
    let hottest = rankings
        .hottest
        .iter()
        .map(|(key, heat)| [[rate(heat.commands), rate(heat.requests)], key_cells(key)].concat());
    let largest = rankings.largest.iter().map(|size| {
        let elements = size.kind.map_or_else(|| "-".to_owned(), |_| size.elements.to_string());
        [&[about(size.bytes), type_name(size).to_owned(), elements][..], &key_cells(&size.key)].concat()
    });
    let slowest = rankings.slowest.iter().map(|Slow { node, entry, count }| {
        let age = Duration::from_secs((unix_ms() / 1000).saturating_sub(entry.unix_s));
        let client = format!("{} {}", entry.addr, entry.name);
        let texts = [node.as_bytes(), client.trim_end().as_bytes(), &entry.words.join(&b' ')].map(cell);
        [[about_micros(entry.micros), count.to_string(), about_time(age)], texts].concat()
    });
    let mut parts = vec![
        section(
            "Hottest keys",
            &[right("Redis commands/s"), right("leader requests/s"), right("db"), left("key")],
            hottest,
        ),
        section(
            "Largest keys",
            &[right("memory"), left("type"), right("elements"), right("db"), left("key")],
            largest,
        ),
        section(
            "Slowest commands",
            &[right("took"), right("logged"), right("age"), left("node"), left("client"), left("command")],
            slowest,
        ),
    ];
    parts.push(match &rankings.busiest {
        None => "Busiest clients: not shown, because this key lacks the admin right".to_owned(),
        Some(clients) => {
            let rows = clients.iter().map(|(client, nodes)| {
                let nodes = Vec::from_iter(nodes.iter().copied()).join(",");
                let texts = [&client.user, &client.name, &nodes].map(|text| cell(text.as_bytes()));
                [[rate(client.per_minute), protocol(client).to_owned(), address(client)], texts].concat()
            });
            let columns = [
                right("requests/s"),
                left("protocol"),
                left("address"),
                left("user"),
                left("name"),
                left("nodes"),
            ];
            section("Busiest clients", &columns, rows)
        }
    });
    parts.extend(warnings.iter().map(|warning| format!("warning: {warning}")));
    let mut gaps: Vec<String> =
        gathered.missing_nodes.iter().map(|(name, why)| format!("{name} {why}")).collect();
    if let missing @ 1.. = gathered.missing_partitions.len() {
        gaps.push(format!("the keys of {} were not measured", output::count(missing as u64, "partition")));
    }
    parts.extend((!gaps.is_empty()).then(|| format!("incomplete: {}", gaps.join("; "))));
    parts.join("\n\n")
}

#[derive(Serialize, JsonSchema)]
struct RankedKey {
    /// The database.
    db: u8,
    /// The key.
    key: Bytes,
    /// Whether the key is longer than the 512 bytes that are shown.
    truncated: bool,
}

fn ranked(key: &KeyName) -> RankedKey {
    let (database, name) = Database::split(&key.start);
    RankedKey { db: database.number(), key: Bytes::new(name), truncated: key.len > key.start.len() as u64 }
}

#[derive(Serialize, JsonSchema)]
struct HotKeyJson {
    #[serde(flatten)]
    key: RankedKey,
    /// The rate of Redis commands on the key.
    commands_per_s: f64,
    /// The rate of requests for the key that reach its leader.
    requests_per_s: f64,
}

#[derive(Serialize, JsonSchema)]
struct LargeKeyJson {
    #[serde(flatten)]
    key: RankedKey,
    /// Its size.
    bytes: u64,
    /// Its type.
    r#type: &'static str,
    /// The number of its elements, or null for a string.
    elements: Option<u64>,
}

#[derive(Serialize, JsonSchema)]
struct SlowCommandJson {
    /// The time that the command took.
    duration_us: u64,
    /// The number of logged commands with this name and first argument, of which this is the slowest.
    count: usize,
    /// When it ran, in Unix time.
    unix_s: u64,
    /// The node that served it.
    node: String,
    /// The client's address.
    address: String,
    /// The client's user.
    user: String,
    /// The name that the client has set.
    name: String,
    /// The words of the command.
    command: Vec<String>,
}

#[derive(Serialize, JsonSchema)]
struct BusyClientJson {
    /// The rate of its requests.
    requests_per_s: f64,
    /// `redis` or `native`.
    protocol: &'static str,
    /// Its address, without a port if it has several connections.
    address: String,
    /// Its user.
    user: String,
    /// The name that it has set.
    name: String,
    /// The nodes that it uses.
    nodes: Vec<String>,
}

#[derive(Serialize, JsonSchema)]
struct MissingNodeJson {
    /// The name of the node.
    name: String,
    /// Why it is missing.
    reason: &'static str,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct TopJson {
    /// The most used keys.
    hottest_keys: Vec<HotKeyJson>,
    /// The largest keys.
    largest_keys: Vec<LargeKeyJson>,
    /// The slowest Redis commands.
    slowest_commands: Vec<SlowCommandJson>,
    /// The clients with the most requests, or null without the admin right.
    busiest_clients: Option<Vec<BusyClientJson>>,
    /// Advice on applications whose transactions span partitions.
    warnings: Vec<String>,
    /// The nodes that the rankings do not cover.
    missing_nodes: Vec<MissingNodeJson>,
    /// The partitions that the rankings do not cover.
    missing_partitions: Vec<u32>,
}

pub(super) fn json(rankings: &Rankings<'_>, gathered: &Gathered, warnings: &[String]) -> TopJson {
    let hottest = rankings.hottest.iter().map(|(key, heat)| HotKeyJson {
        key: ranked(key),
        commands_per_s: per_second(heat.commands),
        requests_per_s: per_second(heat.requests),
    });
    let largest = rankings.largest.iter().map(|size| LargeKeyJson {
        key: ranked(&size.key),
        bytes: size.bytes,
        r#type: type_name(size),
        elements: size.kind.map(|_| size.elements),
    });
    let slowest = rankings.slowest.iter().map(|&Slow { node, entry, count }| SlowCommandJson {
        duration_us: entry.micros,
        count,
        unix_s: entry.unix_s,
        node: node.to_owned(),
        address: entry.addr.to_string(),
        user: entry.user.clone(),
        name: entry.name.clone(),
        command: entry.words.iter().map(|word| String::from_utf8_lossy(word).into()).collect(),
    });
    let busiest = rankings.busiest.as_ref().map(|clients| {
        Vec::from_iter(clients.iter().map(|(client, nodes)| BusyClientJson {
            requests_per_s: per_second(client.per_minute),
            protocol: protocol(client),
            address: address(client),
            user: client.user.clone(),
            name: client.name.clone(),
            nodes: nodes.iter().copied().map(str::to_owned).collect(),
        }))
    });
    let missing =
        gathered.missing_nodes.iter().map(|(name, reason)| MissingNodeJson { name: name.clone(), reason });
    TopJson {
        hottest_keys: Vec::from_iter(hottest),
        largest_keys: Vec::from_iter(largest),
        slowest_commands: Vec::from_iter(slowest),
        busiest_clients: busiest,
        warnings: warnings.to_vec(),
        missing_nodes: Vec::from_iter(missing),
        missing_partitions: Vec::from_iter(gathered.missing_partitions.iter().map(|group| group.0)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_are_escaped_and_shortened() {
        assert_eq!(cell("grün 'a'\n\x1b[2J\u{202e}".as_bytes()), r"grün 'a'\n\u{1b}[2J\u{202e}");
        assert_eq!(cell(b"a\xff\\"), r"a\xff\\");
        assert_eq!(cell("ü".repeat(100).as_bytes()), "ü".repeat(CELL_CHARS_MAX) + "...");
    }
}
