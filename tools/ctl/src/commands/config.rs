//! `config get` and `config set`: the cluster-wide settings.

mod memory;
mod mode;

use std::time::Duration;

use haystack_client::Connection;
use haystack_input::near::did_you_mean;
use haystack_input::units;
use haystack_status::View;
use haystack_wire::message::directory::REPLICAS_LIMIT;
use haystack_wire::message::maintenance::ClusterMode;
use haystack_wire::message::plan::{Order, PLANS_LIMIT, Settings};
use haystack_wire::message::shared::{Change, Summary};
use serde_json::{Value, json};

use super::ask::{self, Accepted};
use super::shared::{self, CATCHES_UP, Editor};
use super::status::look;
use crate::cli::{Config, ConfigCommand};
use crate::context::{Context, say};
use crate::failure::{Exit, Failure};
use crate::output;

/// The minimum `snapshot_rate` in bytes per second. A lower value probably means that the user forgot the unit.
const RATE_MIN: u64 = 1 << 20;
/// The minimum delay before a silent node is replaced, as in the daemon's configuration.
const REPAIR_AFTER_MIN: Duration = Duration::from_secs(1);
/// The names of the settings.
const KEYS: [&str; 5] =
    ["min_replicas_for_writes", "repair_after", "max_concurrent_repairs", "snapshot_rate", "pause_repairs"];

/// Shows or changes settings.
///
/// # Errors
/// If there is no such setting, or the coordinator does not answer or refuses.
pub(crate) fn config(asked: &Config, context: &Context) -> Result<Exit, Failure> {
    match &asked.command {
        ConfigCommand::Get(asked) => {
            let key = asked.key.as_deref().map(known).transpose()?;
            let mut connection = context.open_for_status()?;
            let (settings, mode, view) = newest(&mut connection, context)?;
            let summary = Summary::from_status(&view.base);
            if context.json {
                output::json(&shape(&settings, mode, summary))?;
            } else if key == Some(memory::KEY) {
                output::line(&memory::text(summary.and_then(|it| it.memory_limit)))?;
            } else if let Some(key) = key.filter(|key| mode::KEYS.contains(key)) {
                output::line(&mode::text(mode.unwrap_or_default(), key))?;
            } else {
                output::line(&text(&settings, key))?;
                if let (None, Some(mode)) = (key, mode) {
                    for key in mode::KEYS {
                        output::line(&format!("{key} = {}", mode::text(mode, key)))?;
                    }
                }
                if let (None, Some(summary)) = (key, summary) {
                    output::line(&format!("{} = {}", memory::KEY, memory::text(summary.memory_limit)))?;
                }
            }
        }
        ConfigCommand::Set(asked) if asked.key == memory::KEY => {
            let memory_limit = memory::parse(&asked.value)?;
            let mut connection = context.open_for_status()?;
            let (settings, mode, view) = newest(&mut connection, context)?;
            memory::check(&view, memory_limit)?;
            let mut editor = Editor::over(connection, &view, context)?;
            editor.change_with(|_, _, _| Ok(Some(Change::MemoryLimit(memory_limit))))?;
            editor.confirm(CATCHES_UP);
            memory::report(memory_limit);
            if context.json {
                let summary = Summary::from_status(&view.base).map(|it| Summary { memory_limit, ..it });
                output::json(&shape(&settings, mode, summary))?;
            }
        }
        ConfigCommand::Set(asked) if mode::KEYS.contains(&asked.key.as_str()) => {
            let change = mode::parse(&asked.key, &asked.value)?;
            let mut connection = context.open_for_status()?;
            let (settings, before, view) = newest(&mut connection, context)?;
            mode::check_support(&view, change)?;
            let mode = before.unwrap_or_default().with(change);
            let next = ask::set_splitting(&mut connection, view.admin_target(), change)
                .map_err(|denial| denial.failure_of_order(context))?;
            say(&format!("{} is {}: {next}", asked.key, mode::text(mode, &asked.key)));
            if context.json {
                output::json(&shape(&settings, Some(mode), Summary::from_status(&view.base)))?;
            }
        }
        ConfigCommand::Set(asked) => {
            let key = known(&asked.key)?;
            // Validate the value before contacting the cluster.
            with(Settings::default(), key, &asked.value)?;
            let mut connection = context.open_for_status()?;
            let (before, mode, view) = newest(&mut connection, context)?;
            let mut settings = with(before, key, &asked.value)?;
            if settings == before {
                say(&format!("{key} is already {}", text(&settings, Some(key))));
            } else if shared::is_supported(&view) {
                Editor::over(connection, &view, context)?.change_with(|connection, target, _| {
                    let expected =
                        ask::settings(connection, target).map_err(|denial| denial.failure(context))?;
                    settings = with(expected, key, &asked.value)?;
                    Ok(Some(Change::Settings { expected, new: settings }))
                })?;
                say(&format!("{key} is {}: the settings are in effect", text(&settings, Some(key))));
            } else {
                // An earlier feature level can only replace all settings, whatever they are by then.
                let taken = ask::order(&mut connection, view.admin_target(), Order::Set(settings), false);
                if let Accepted::Done(next) = taken.map_err(|denial| denial.failure_of_order(context))? {
                    say(&format!("{key} is {}: {next}", text(&settings, Some(key))));
                }
            }
            if context.json {
                output::json(&shape(&settings, mode, Summary::from_status(&view.base)))?;
            }
        }
    }
    Ok(Exit::Done)
}

/// Returns the coordinator's current settings, and the view of the daemon through which to change them. Those of the mode are
/// `None` if the release of that daemon or of the coordinator lacks them.
fn newest(
    connection: &mut Connection,
    context: &Context,
) -> Result<(Settings, Option<ClusterMode>, View), Failure> {
    let view = look(connection, context.timeout).map_err(|error| context.failure(&error, false))?;
    view.founded()?;
    connection.set_timeout(context.timeout);
    let settings =
        ask::settings(connection, view.admin_target()).map_err(|denial| denial.failure(context))?;
    Ok((settings, mode::newest(connection, &view), view))
}

/// Validates the name of a setting.
fn known(key: &str) -> Result<&'static str, Failure> {
    if key == "durable" {
        return Err(Failure::usage(
            "`durable` is set in each daemon's config file. Restart one node at a time with `durable = true`, and run \
             `haystackctl rolling-check --wait` before each",
        ));
    }
    if key == "partitions" {
        return Err(Failure::usage(
            "`partitions` applies only at bootstrap. To let this cluster split automatically, run \
             `haystackctl config set auto_split yes`",
        ));
    }
    let keys = [&KEYS[..], &mode::KEYS, &[memory::KEY]].concat();
    keys.iter().copied().find(|known| *known == key).ok_or_else(|| {
        let near = did_you_mean(key, keys.iter().copied());
        Failure::usage(format!("unknown setting `{key}`{near}\nThe settings are {}", keys.join(", ")))
    })
}

/// Parses `value`, and returns `settings` with the setting `key` changed to it.
fn with(mut settings: Settings, key: &str, value: &str) -> Result<Settings, Failure> {
    let count = |most: usize| {
        let count = value.parse().ok().filter(|count| (1..=most as u32).contains(count));
        count.ok_or_else(|| format!("`{value}` is not a number from 1 to {most}"))
    };
    let changed = match key {
        "min_replicas_for_writes" => count(REPLICAS_LIMIT).map(|n| settings.min_replicas_for_writes = n),
        "max_concurrent_repairs" => count(PLANS_LIMIT).map(|n| settings.max_concurrent_repairs = n),
        "repair_after" if value.eq_ignore_ascii_case("default") => {
            settings.repair_after_ms = None;
            Ok(())
        }
        "repair_after" if units::seconds(value).is_ok_and(|time| time < REPAIR_AFTER_MIN) => {
            Err(format!("`{value}` is too short: use at least 1s, or `default`"))
        }
        "repair_after" => units::seconds(value)
            .map(|time| settings.repair_after_ms = Some(u64::try_from(time.as_millis()).unwrap_or(u64::MAX)))
            .map_err(|said| format!("{said}, or `default` for the value in the coordinator's config file")),
        "snapshot_rate" if value.eq_ignore_ascii_case("unlimited") => {
            settings.snapshot_rate = 0;
            Ok(())
        }
        "snapshot_rate" => match units::size(value.strip_suffix("/s").unwrap_or(value)) {
            Ok(bytes) if bytes < RATE_MIN => {
                Err(format!("`{value}` is too slow for repairs to finish: use at least 1MiB, or `unlimited`"))
            }
            Ok(bytes) => {
                settings.snapshot_rate = bytes;
                Ok(())
            }
            Err(said) => Err(format!("{said}, or `unlimited`")),
        },
        _ => units::boolean(value).map(|choice| settings.pause_repairs = choice),
    };
    changed.map_err(|said| Failure::usage(format!("{key}: {said}")))?;
    Ok(settings)
}

/// Formats all settings, or only the value of `key`.
fn text(settings: &Settings, key: Option<&str>) -> String {
    let rate = match settings.snapshot_rate {
        0 => "unlimited".to_owned(),
        rate => format!("{}/s", units::format_size(rate)),
    };
    let values = [
        settings.min_replicas_for_writes.to_string(),
        settings.repair_after_ms.map_or_else(|| "default".to_owned(), units::format_millis),
        settings.max_concurrent_repairs.to_string(),
        rate,
        if settings.pause_repairs { "yes" } else { "no" }.to_owned(),
    ];
    let all = || KEYS.into_iter().zip(&values);
    match key {
        Some(key) => all().filter(|(name, _)| *name == key).map(|(_, value)| value.clone()).collect(),
        None => all().map(|(name, value)| format!("{name} = {value}")).collect::<Vec<_>>().join("\n"),
    }
}

/// The settings as JSON (docs/reference/json.md).
fn shape(settings: &Settings, mode: Option<ClusterMode>, summary: Option<Summary>) -> Value {
    let mut shape = json!({
        "min_replicas_for_writes": settings.min_replicas_for_writes,
        "repair_after_ms": settings.repair_after_ms,
        "max_concurrent_repairs": settings.max_concurrent_repairs,
        "snapshot_rate": settings.snapshot_rate,
        "pause_repairs": settings.pause_repairs,
    });
    if let Some(mode) = mode {
        shape["auto_split"] = mode.splitting.auto_split.into();
        shape["partition_size"] = mode.splitting.partition_size.into();
        shape["read_lease_ms"] = mode.read_lease_ms.into();
    }
    if let Some(summary) = summary {
        shape[memory::KEY] = summary.memory_limit.into();
    }
    shape
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_setting_is_displayed_in_the_form_in_which_it_was_set() {
        let changes = [
            ("min_replicas_for_writes", "2"),
            ("repair_after", "90s"),
            ("max_concurrent_repairs", "3"),
            ("snapshot_rate", "10MiB/s"),
            ("pause_repairs", "yes"),
        ];
        let mut settings = Settings::default();
        for (key, value) in changes {
            settings = with(settings, key, value).unwrap();
            assert_eq!(text(&settings, Some(key)), value);
        }
        let lines = changes.map(|(key, value)| format!("{key} = {value}")).join("\n");
        assert_eq!(text(&settings, None), lines);
        for (key, value) in
            [("repair_after", "default"), ("snapshot_rate", "unlimited"), ("pause_repairs", "no")]
        {
            settings = with(settings, key, value).unwrap();
            assert_eq!(text(&settings, Some(key)), value);
        }
    }

    #[test]
    fn a_snapshot_rate_below_1_mib_per_second_is_rejected() {
        for value in ["50", "0", "1023KiB"] {
            assert!(with(Settings::default(), "snapshot_rate", value).is_err(), "{value}");
        }
    }

    #[test]
    fn an_unknown_setting_error_suggests_a_name_and_lists_all() {
        for (key, meant) in [("repair_after_ms", "repair_after"), ("snapshotrate", "snapshot_rate")] {
            let said = known(key).unwrap_err().message;
            assert!(
                said.contains(&format!("Did you mean `{meant}`?")) && said.contains("pause_repairs"),
                "{said}"
            );
        }
        assert!(known("partitions").unwrap_err().message.contains("config set auto_split yes"));
        assert_eq!(known("colour").unwrap_err().exit, Exit::Usage);
    }

    #[test]
    fn an_invalid_value_error_states_the_valid_values() {
        for (key, value, right) in [
            ("min_replicas_for_writes", "0", "from 1 to 9"),
            ("min_replicas_for_writes", "10", "from 1 to 9"),
            ("max_concurrent_repairs", "many", "from 1 to 1025"),
            ("repair_after", "soon", "`default`"),
            ("snapshot_rate", "fast", "`unlimited`"),
            ("pause_repairs", "maybe", "`yes`"),
        ] {
            let failure = with(Settings::default(), key, value).unwrap_err();
            assert_eq!(failure.exit, Exit::Usage);
            assert!(
                failure.message.starts_with(key) && failure.message.contains(right),
                "{}",
                failure.message
            );
        }
    }

    #[test]
    fn settings_json_has_the_documented_shape() {
        assert_eq!(
            shape(&Settings::default(), Some(ClusterMode::default()), Some(Summary::default())),
            json!({
                "min_replicas_for_writes": 1, "repair_after_ms": null, "max_concurrent_repairs": 8,
                "snapshot_rate": 0, "pause_repairs": false, "auto_split": false, "partition_size": null,
                "read_lease_ms": null, "memory_limit": null
            })
        );
    }
}
