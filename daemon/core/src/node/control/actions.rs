//! Describes the admin requests that change the cluster, for the audit trail (docs/security.md#audit-trail).

use haystack_wire::link::LinkId;
use haystack_wire::message::actions::Action;
use haystack_wire::message::admin::AdminRequest;
use haystack_wire::message::ledger::{BACKUP_AT, BACKUP_EVERY};
use haystack_wire::message::maintenance::Maintenance;
use haystack_wire::message::plan::{Order, Settings};
use haystack_wire::message::roles::PREFERRED_ZONES;
use haystack_wire::message::shared::{Change, UserEntry};
use haystack_wire::message::splitting::ModeSetting;
use haystack_wire::unlisted_variant;

use super::cluster::Cluster;
use super::coordinator::Request;
use crate::node::transport::Transport;

/// The action of the native client on `link`.
pub(super) fn of_client(transport: &Transport, link: LinkId, description: &str) -> Option<Action> {
    let remote = transport.endpoint().remote(link)?;
    Some(Action::new(transport.access_of(link)?.actor(), remote.addr, description))
}

/// What a request does, in the terms of `haystackctl`. `None` if it changes nothing, or is part of a scheduled backup.
pub(super) fn describe(cluster: &Cluster, request: Request<'_>) -> Option<String> {
    Some(match request {
        Request::Admin(AdminRequest::Order { order, dry: false }) => of_order(cluster, order),
        Request::Admin(AdminRequest::AbandonOldData) => "found --abandon-old-data".to_owned(),
        Request::Admin(AdminRequest::Recover { group, .. }) => format!("recover partition {group}"),
        Request::Admin(AdminRequest::Resume) => "recover --not-promoted".to_owned(),
        Request::Admin(_) | Request::Maintain(_, Maintenance::NewHistory { .. }) => return None,
        Request::Maintain(_, Maintenance::RaiseLevel { level }) => {
            format!("upgrade to feature level {level}")
        }
        Request::Maintain(_, Maintenance::BeginRestore { .. }) => "begin a restore".to_owned(),
        Request::Maintain(_, Maintenance::EndRestore) => "end the restore".to_owned(),
        Request::SetMode(ModeSetting::AutoSplit(is_on)) => config_set("auto_split", Some(is_on)),
        Request::SetMode(ModeSetting::PartitionSize(bytes)) => config_set("partition_size", bytes),
        Request::SetMode(ModeSetting::ReadLease(millis)) => {
            config_set("read_lease", millis.map(|millis| format!("{millis}ms")))
        }
        Request::SetMode(other) => format!("config set {other:?}"),
        Request::Configure(Change::MemoryLimit(bytes)) => config_set("memory_limit", *bytes),
        Request::Configure(Change::Setting { name, value }) => {
            config_set(name, value.map(|value| named_value(name, value)))
        }
        Request::Configure(Change::PreferredZones(zones)) => {
            config_set(PREFERRED_ZONES, (!zones.is_empty()).then(|| zones.join(",")))
        }
        Request::Configure(Change::Settings { expected, new }) => of_settings(Some(expected), new),
        Request::Configure(Change::User { name, expected, new }) => {
            of_user(name, expected.as_ref(), new.as_ref())
        }
        Request::Configure(Change::Rotate { expected, skips_absent, .. }) => {
            let flag = if *skips_absent { " --skip-absent" } else { "" };
            format!("key rotate{flag}: {}", if expected.len() == 1 { "add a key" } else { "next step" })
        }
        Request::Configure(Change::Cache { scope, policy }) => match policy {
            Some(policy) => format!("cache add {scope} ({})", policy.name()),
            None => format!("cache remove {scope}"),
        },
        Request::Configure(Change::SkipRestore) => "found --without-restore".to_owned(),
        Request::Configure(_) => return None,
        _ => unlisted_variant(),
    })
}

fn of_order(cluster: &Cluster, order: &Order) -> String {
    let name = |node: &_| cluster.name_of(*node);
    match order {
        Order::Drain { node } | Order::Leave { node } => format!("drain {}", name(node)),
        Order::Keep { node } => format!("cancel the drain of {}", name(node)),
        Order::Remove { node, accept_data_loss: false } => format!("remove {}", name(node)),
        Order::Remove { node, accept_data_loss: true } => {
            format!("remove {}, accepting data loss", name(node))
        }
        Order::Replace { old, new } => format!("replace {} by {}", name(old), name(new)),
        Order::Rebalance => "rebalance".to_owned(),
        Order::Degree { degree } => format!("set replicas {degree}"),
        Order::Split { group } => format!("split partition {group}"),
        Order::Lead { group, node } => format!("move the leader of partition {group} to {}", name(node)),
        Order::Abort { plan } => format!("abort plan {plan}"),
        Order::Set(settings) => of_settings(cluster.map().map(|map| &map.settings), settings),
        _ => unlisted_variant(),
    }
}

fn config_set(name: &str, value: Option<impl ToString>) -> String {
    let value = value.map_or_else(|| "default".to_owned(), |value| value.to_string());
    format!("config set {} {}", word(name), word(&value))
}

/// Quotes a client's text, unless it is one plain word.
fn word(text: &str) -> String {
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.,:".contains(c));
    if is_plain { text.to_owned() } else { format!("{text:?}") }
}

/// A named setting's value, as `config set` would take it.
fn named_value(name: &str, value: u64) -> String {
    let seconds = value / 1000;
    match name {
        BACKUP_EVERY if value == 0 => "never".to_owned(),
        BACKUP_EVERY => format!("{seconds}s"),
        BACKUP_AT => format!("{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60),
        _ => value.to_string(),
    }
}

/// The settings that differ from the `old` ones.
fn of_settings(old: Option<&Settings>, new: &Settings) -> String {
    let lines = |it: &Settings| {
        [
            config_set("min_replicas_for_writes", Some(it.min_replicas_for_writes)),
            config_set("repair_after", it.repair_after_ms.map(|millis| format!("{millis}ms"))),
            config_set("max_concurrent_repairs", Some(it.max_concurrent_repairs)),
            config_set("snapshot_rate", Some(it.snapshot_rate)),
            config_set("pause_repairs", Some(it.pause_repairs)),
        ]
    };
    let old = old.map(lines).unwrap_or_default();
    let changed = Vec::from_iter(lines(new).into_iter().filter(|line| !old.contains(line)));
    if changed.is_empty() { "config set, without a change".to_owned() } else { changed.join("; ") }
}

/// The hashes stay out, since a reader of the log could try passwords against them.
fn of_user(name: &str, old: Option<&UserEntry>, new: Option<&UserEntry>) -> String {
    let Some(UserEntry { user, replaces }) = new else { return format!("user reset {name}") };
    let has_other_key = old.and_then(|old| old.user.key) != user.key;
    let was_suspended = old.is_some_and(|old| old.user.is_suspended);
    let verb = match old.map(|old| &old.user.hashes) {
        _ if user.hashes.is_empty() => return format!("user remove {name}"),
        _ if user.is_suspended && !was_suspended => "suspend",
        _ if was_suspended && !user.is_suspended => "resume",
        _ if has_other_key && user.key.is_some() => "key",
        _ if has_other_key => "revoke --key",
        None if replaces.is_some() => "change",
        None => "add",
        Some(old) if old.is_empty() => "add",
        Some(old) if user.hashes.iter().any(|hash| !old.contains(hash)) => "passwd",
        Some(old) if *old != user.hashes => "revoke",
        Some(_) => "rights",
    };
    let counts = format!("passwords: {}, prefixes: {}", user.hashes.len(), user.prefixes.len());
    format!("user {verb} {name} (rights: {}, {counts})", user.grant().to_words())
}
