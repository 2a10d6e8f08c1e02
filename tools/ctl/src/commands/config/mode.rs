//! The settings for automatic splits and read leases. They travel apart from the other settings, whose encoding cannot grow.

use std::time::Duration;

use haystack_client::{AdminTarget, Connection};
use haystack_input::units;
use haystack_status::View;
use haystack_wire::message::election::{LEASE_MAX, LEASE_MIN, LEVEL_READS};
use haystack_wire::message::maintenance::{ClusterMode, Condition};
use haystack_wire::message::splitting::{LEVEL_SPLITTING, PARTITION_SIZE_MIN, SplitSetting};

use crate::failure::{Exit, Failure};

pub(super) const KEYS: [&str; 3] = ["auto_split", "partition_size", "read_lease"];
/// The milliseconds of a lease that is simply turned on. It survives the loss of a heartbeat, and ends before an election does.
const LEASE_ON: u16 = 400;
/// How long to wait for the coordinator, which may be unreachable from this host.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(2);

/// Reads the settings from the coordinator if possible, since other nodes learn of a change slightly later.
pub(super) fn newest(connection: &mut Connection, view: &View) -> Option<ClusterMode> {
    let known = ClusterMode::settings_from_status(&view.base)?;
    let coordinator = view.base.coordinator.filter(|ballot| ballot.node != view.base.node);
    let Some(row) = coordinator.and_then(|ballot| view.row(ballot.node)) else { return Some(known) };
    let timeout = connection.timeout();
    connection.set_timeout(timeout.min(COORDINATOR_TIMEOUT));
    let status = connection.status_of(AdminTarget::Address(row.addr));
    connection.set_timeout(timeout);
    status.map_or(Some(known), |status| ClusterMode::settings_from_status(&status))
}

/// Refuses a change that the connected daemon could not read, and so would not answer.
pub(super) fn check_support(view: &View, change: SplitSetting) -> Result<(), Failure> {
    let level = if matches!(change, SplitSetting::ReadLease(_)) { LEVEL_READS } else { LEVEL_SPLITTING };
    if ClusterMode::settings_from_status(&view.base).is_some()
        && Condition::from_status(&view.base, view.base.node).is_none_or(|it| it.supported >= level)
    {
        return Ok(());
    }
    let remedy = "upgrade all nodes, and run `haystackctl upgrade finalize`";
    Err(Failure::new(Exit::Refused, format!("refused: this setting needs feature level {level}: {remedy}")))
}

fn parse_lease(value: &str) -> Result<Option<u16>, String> {
    if value.eq_ignore_ascii_case("default") {
        return Ok(None);
    }
    let millis = match units::boolean(value) {
        // Like any other number, `1` counts as milliseconds.
        Ok(is_on) if value != "1" => Some(if is_on { LEASE_ON } else { 0 }),
        _ => units::duration(value, Duration::from_millis(1))
            .ok()
            .and_then(|it| it.as_millis().try_into().ok()),
    };
    match millis {
        Some(0 | LEASE_MIN..=LEASE_MAX) => Ok(millis),
        _ => Err(format!(
            "`{value}` is not a lease: use `on`, `off`, {LEASE_MIN}ms to {LEASE_MAX}ms, or `default` for the value in each \
             daemon's config file"
        )),
    }
}

/// Parses a new value for one of [`KEYS`].
pub(super) fn parse(key: &str, value: &str) -> Result<SplitSetting, Failure> {
    let setting = match key {
        "auto_split" => units::boolean(value).map(SplitSetting::AutoSplit),
        "read_lease" => parse_lease(value).map(SplitSetting::ReadLease),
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
pub(super) fn text(mode: ClusterMode, key: &str) -> String {
    let value = match key {
        "auto_split" => Some(if mode.splitting.auto_split { "yes" } else { "no" }.to_owned()),
        "read_lease" => mode.read_lease_ms.map(|millis| match millis {
            0 => "off".to_owned(),
            _ => units::format_millis(millis.into()),
        }),
        _ => mode.splitting.partition_size.map(units::format_size),
    };
    value.unwrap_or_else(|| "default".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_is_a_switch_or_a_duration_within_its_limits() {
        let shown =
            |value| parse("read_lease", value).map(|it| text(ClusterMode::default().with(it), "read_lease"));
        for (value, expected) in
            [("on", "400ms"), ("OFF", "off"), ("0", "off"), ("0.2s", "200ms"), ("1000", "1s")]
        {
            assert_eq!(shown(value).unwrap(), expected);
        }
        assert_eq!(shown("default").unwrap(), "default");
        for value in ["1", "199ms", "1001", "70s", "soon", ""] {
            assert!(shown(value).unwrap_err().message.contains("200ms to 1000ms"), "{value}");
        }
    }
}
