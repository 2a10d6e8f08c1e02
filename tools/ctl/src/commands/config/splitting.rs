//! The settings for automatic splits. They travel apart from the other settings, whose encoding cannot grow.

use std::time::Duration;

use haystack_client::{AdminTarget, Connection};
use haystack_input::units;
use haystack_status::View;
use haystack_wire::message::splitting::{PARTITION_SIZE_MIN, SplitSetting, SplitSettings};

use crate::failure::{Exit, Failure};

pub(super) const KEYS: [&str; 2] = ["auto_split", "partition_size"];
/// How long to wait for the coordinator, which may be unreachable from this host.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(2);

/// Reads the settings from the coordinator if possible, since other nodes learn of a change slightly later.
pub(super) fn newest(connection: &mut Connection, view: &View) -> Option<SplitSettings> {
    let known = SplitSettings::from_status(&view.base)?;
    let coordinator = view.base.coordinator.filter(|ballot| ballot.node != view.base.node);
    let Some(row) = coordinator.and_then(|ballot| view.row(ballot.node)) else { return Some(known) };
    let timeout = connection.timeout();
    connection.set_timeout(timeout.min(COORDINATOR_TIMEOUT));
    let status = connection.status_of(AdminTarget::Address(row.addr));
    connection.set_timeout(timeout);
    status.map_or(Some(known), |status| SplitSettings::from_status(&status))
}

pub(super) fn unsupported() -> Failure {
    let remedy = "upgrade all nodes, and run `haystackctl upgrade finalize`";
    Failure::new(Exit::Refused, format!("refused: automatic splits need feature level 4: {remedy}"))
}

/// Parses a new value for one of [`KEYS`].
pub(super) fn parse(key: &str, value: &str) -> Result<SplitSetting, Failure> {
    let setting = match key {
        "auto_split" => units::boolean(value).map(SplitSetting::AutoSplit),
        _ if value.eq_ignore_ascii_case("default") => Ok(SplitSetting::PartitionSize(None)),
        _ => match units::size(value) {
            Ok(..PARTITION_SIZE_MIN) => {
                Err(format!("`{value}` is too small: use at least 1MiB, or `default`"))
            }
            Ok(bytes) => Ok(SplitSetting::PartitionSize(Some(bytes))),
            Err(problem) => Err(format!("{problem}, or `default`")),
        },
    };
    setting.map_err(|problem| Failure::usage(format!("{key}: {problem}")))
}

/// Formats the value of one of [`KEYS`].
pub(super) fn text(settings: SplitSettings, key: &str) -> String {
    match key {
        "auto_split" => if settings.auto_split { "yes" } else { "no" }.to_owned(),
        _ => settings.partition_size.map_or_else(|| "default".to_owned(), units::format_size),
    }
}
