//! `config get` and `config set`: reads and changes the cluster-wide [settings].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use haystack_client::{AdminTarget, Connection};
use haystack_status::View;
use haystack_wire::message::maintenance::ClusterMode;
use haystack_wire::message::memory::MemoryUsage;
use haystack_wire::message::plan::{Order, Settings};
use haystack_wire::message::shared::{Change, Summary};

use super::ask;
use super::orders::warn_of_zones;
use super::shared::{CATCHES_UP, Editor};
use super::status::connect_founded;
use crate::cli::ConfigCommand;
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::settings::{self, Home, Number, Records, Setting, Value};
use crate::{output, units};

/// How long to wait for the coordinator, which may be unreachable from this host.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(2);

/// Shows or changes settings.
///
/// # Errors
/// If there is no such setting, or the coordinator does not answer or refuses.
pub(crate) fn config(asked: &ConfigCommand, context: &Context) -> Result<Exit, Failure> {
    let values = match asked {
        ConfigCommand::Get(asked) => {
            let setting = asked.key.as_deref().map(settings::find).transpose()?;
            let records = read(context)?;
            if !context.json {
                let one = |it: &Setting| it.format(&it.get(&records));
                output::line(setting.map_or_else(|| records.to_text(), one).trim_end())?;
            }
            Vec::from_iter(records.values())
        }
        ConfigCommand::Set(asked) => {
            let setting = settings::find(&asked.key)?;
            let new = setting.parse(&asked.value)?;
            let before = set(setting, &new, context)?;
            before
                .values()
                .map(|(it, old)| (it, if it.name == setting.name { new.clone() } else { old }))
                .collect()
        }
    };
    if context.json {
        output::json(&BTreeMap::from_iter(values.into_iter().map(|(it, value)| it.to_json(&value))))?;
    }
    Ok(Exit::Done)
}

/// Fetches the current settings.
///
/// # Errors
/// If the coordinator does not answer.
pub(crate) fn read(context: &Context) -> Result<Records, Failure> {
    let (mut connection, view) = connect_founded(context)?;
    newest(&mut connection, &view, context)
}

/// Changes a setting, and says so. Returns the settings from before.
///
/// # Errors
/// If the change is refused, or its outcome is unknown.
pub(crate) fn set(setting: &Setting, new: &Value, context: &Context) -> Result<Records, Failure> {
    let (mut connection, view) = connect_founded(context)?;
    let before = newest(&mut connection, &view, context)?;
    let name = setting.name;
    let text = setting.format(new);
    let value = new.number();
    let effect = match setting.home {
        // Even an unchanged value goes to the coordinator, since a change that has timed out may still be in its log.
        Home::Map { set, .. } => change_map(connection, &view, before.map, |map| set(map, value), context)?,
        Home::Mode { change, .. } => {
            ask::execute(&mut connection, |it| it.set_splitting(view.admin_target(), change(value)))
                .map_err(|denial| denial.failure_of_order(context))?
        }
        Home::MemoryLimit => set_memory_limit(connection, &view, value, context)?,
        Home::PreferredZones => set_preferred_zones(connection, &view, new.zones(), context)?,
        Home::Named => {
            let mut editor = Editor::over(connection, &view, context);
            editor.change_with(|_, _, _| Ok(Some(Change::Setting { name: name.to_owned(), value })))?;
            editor.confirm(CATCHES_UP);
            "it applies to the whole cluster".to_owned()
        }
    };
    say(&format!("{name} is {text}: {effect}"));
    Ok(before)
}

/// Returns the coordinator's current settings.
fn newest(connection: &mut Connection, view: &View, context: &Context) -> Result<Records, Failure> {
    let map = ask::settings(connection, view.admin_target()).map_err(|denial| denial.failure(context))?;
    let details = view.base_details();
    Ok(Records {
        zones: details.preferred_zones.clone(),
        map,
        mode: newest_mode(connection, view).unwrap_or_default(),
        shared: Summary::from_status(&view.base).unwrap_or_default(),
        named: details.settings.clone().unwrap_or_default(),
    })
}

/// Reads the mode from the coordinator if possible, since other nodes learn of a change slightly later.
fn newest_mode(connection: &mut Connection, view: &View) -> Option<ClusterMode> {
    let known = ClusterMode::settings_from_status(&view.base)?;
    let coordinator = view.base.coordinator.filter(|ballot| ballot.node != view.base.node);
    let Some(row) = coordinator.and_then(|ballot| view.row(ballot.node)) else { return Some(known) };
    let timeout = connection.timeout();
    connection.set_timeout(timeout.min(COORDINATOR_TIMEOUT));
    let status = connection.status_of(AdminTarget::Address(row.addr));
    connection.set_timeout(timeout);
    status.map_or(Some(known), |status| ClusterMode::settings_from_status(&status))
}

/// Changes the settings in the partition map, which were `before`, and describes the effect.
fn change_map(
    connection: Connection,
    view: &View,
    before: Settings,
    change: impl Fn(&mut Settings),
    context: &Context,
) -> Result<String, Failure> {
    let changed = |mut settings: Settings| {
        change(&mut settings);
        settings
    };
    warn_of_zones(view, &Order::Set(changed(before)));
    Editor::over(connection, view, context).change_with(|connection, target, _| {
        let expected = ask::settings(connection, target).map_err(|denial| denial.failure(context))?;
        Ok(Some(Change::Settings { expected, new: changed(expected) }))
    })?;
    Ok("the settings are in effect".to_owned())
}

/// Sets the limit of all nodes, and describes the effect.
fn set_memory_limit(
    connection: Connection,
    view: &View,
    limit: Number,
    context: &Context,
) -> Result<String, Failure> {
    // A limit that a node exceeds already would stop writes, and cause automatic splits, which cannot be undone. Raising
    // the limit is always allowed.
    let is_too_low =
        |usage: &MemoryUsage| limit.is_some_and(|limit| limit <= usage.used && limit < usage.limit);
    for node in &view.nodes {
        let usage = view.about(node.node, |it| it.protected_memory());
        if let Some(MemoryUsage { used, .. }) = usage.filter(is_too_low) {
            let used = units::about(used);
            let remedy = "choose a higher limit, or delete keys first";
            return Err(ask::refused(&format!("{} already stores {used}: {remedy}", node.name)));
        }
    }
    let mut editor = Editor::over(connection, view, context);
    editor.change_with(|_, _, _| Ok(Some(Change::MemoryLimit(limit))))?;
    editor.confirm(CATCHES_UP);
    let effect = match limit {
        None => "each node follows its own config file",
        Some(_) => {
            "it applies to every node. `haystackctl status` warns if a host has too little memory for it"
        }
    };
    Ok(effect.to_owned())
}

/// Sets the preferred zones, and describes the effect.
fn set_preferred_zones(
    connection: Connection,
    view: &View,
    zones: &[String],
    context: &Context,
) -> Result<String, Failure> {
    let known: BTreeSet<&str> =
        view.nodes.iter().map(|node| node.zone.as_str()).filter(|zone| !zone.is_empty()).collect();
    let remedy = if known.is_empty() {
        "Set `zone` in each daemon's config file, and restart one daemon at a time".to_owned()
    } else {
        format!("The nodes' zones are {:?}", Vec::from_iter(&known))
    };
    for (rank, zone) in zones.iter().enumerate().filter(|(_, zone)| !known.contains(zone.as_str())) {
        let problem = format!("no node is in the zone {zone:?}. {remedy}");
        // A typing error here would move all roles to the second zone.
        if rank == 0 {
            return Err(ask::refused(&problem));
        }
        say(&format!("warning: {problem}"));
    }
    if let Some(zone) = zones.first().filter(|_| known.len() == 2) {
        say(&format!(
            "with two zones, majorities move to {zone} if it has enough nodes. Its loss then stops service, and can lose \
             acknowledged writes"
        ));
    }
    let mut editor = Editor::over(connection, view, context);
    editor.change_with(|_, _, _| Ok(Some(Change::PreferredZones(zones.to_vec()))))?;
    editor.confirm(CATCHES_UP);
    Ok(match zones.first() {
        None => "leaders are spread over all zones".to_owned(),
        Some(zone) => format!(
            "leaders move to {zone} while it is healthy. `haystackctl plans` shows the replicas that move too"
        ),
    })
}
