//! The table of cluster-wide settings. `config get`, `config set`, their help, backups and `restore` all follow it.

mod kind;
#[cfg(test)]
mod tests;

use std::sync::LazyLock;

use haystack_input::near::did_you_mean;
use haystack_wire::message::directory::REPLICAS_LIMIT;
use haystack_wire::message::ledger::{BACKUP_AT, BACKUP_COPY, BACKUP_EVERY};
use haystack_wire::message::maintenance::ClusterMode;
use haystack_wire::message::plan::{PLANS_LIMIT, Settings};
use haystack_wire::message::roles::PREFERRED_ZONES;
use haystack_wire::message::shared::{AUTO_FINALIZE, BACKUP_ISOLATION, MEMORY_LIMIT_MIN, Summary};
use haystack_wire::message::splitting::{ModeSetting, PARTITION_SIZE_MIN};
use schemars::JsonSchema;
use serde::Serialize;

use crate::failure::Failure;
use kind::Kind;
pub(crate) use kind::{INTERVALS, interval_ms, time_of_day_ms};

/// A count, milliseconds, bytes, or 0 or 1 for a switch. `None` is spelled `default`.
pub(crate) type Number = Option<u64>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Value {
    Number(Number),
    /// An empty list is spelled `default`.
    Zones(Vec<String>),
}

impl Value {
    pub(crate) const fn number(&self) -> Number {
        if let Self::Number(number) = self { *number } else { None }
    }

    pub(crate) fn zones(&self) -> &[String] {
        if let Self::Zones(zones) = self { zones } else { &[] }
    }
}

/// One field for each cluster setting, even if the command names one. Durations and times of day are milliseconds, and add
/// `_ms` to the name; sizes are bytes, and zones are an array. `default` is null,
/// and `unlimited`, `never` and a lease that is `off` are 0.
#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
pub(crate) enum SettingJson {
    Number(Number),
    Switch(Option<bool>),
    Zones(Option<Vec<String>>),
}

/// One row of the table.
pub(crate) struct Setting {
    pub(crate) name: &'static str,
    kind: Kind,
    pub(crate) home: Home,
    help: &'static str,
}

/// The record that holds a setting. Their encodings are released, so no setting can move to another.
#[derive(Clone, Copy)]
pub(crate) enum Home {
    /// The settings in the partition map, which are replaced as a whole.
    Map { get: fn(&Settings) -> Number, set: fn(&mut Settings, Number) },
    /// The cluster's mode.
    Mode { get: fn(&ClusterMode) -> Number, change: fn(Number) -> ModeSetting },
    /// The field of that name in the shared configuration.
    MemoryLimit,
    /// Likewise.
    PreferredZones,
    /// The named settings of the shared configuration. All new numbers go there, and need nothing but their row.
    Named,
}

/// All records of a cluster.
#[derive(Default)]
pub(crate) struct Records {
    pub(crate) map: Settings,
    pub(crate) mode: ClusterMode,
    pub(crate) shared: Summary,
    pub(crate) named: Vec<(String, u64)>,
    pub(crate) zones: Vec<String>,
}

pub(crate) const AUTO_SPLIT: &str = "auto_split";
pub(crate) const MEMORY_LIMIT: &str = "memory_limit";

/// All settings, in the order in which `config get` prints them.
pub(crate) static ALL: [Setting; 15] = [
    Setting {
        name: "min_replicas_for_writes",
        kind: Kind::Count { max: REPLICAS_LIMIT as u64 },
        home: Home::Map {
            get: |map| Some(map.min_replicas_for_writes.into()),
            set: |map, value| map.min_replicas_for_writes = value.unwrap_or(0) as u32,
        },
        help: "Refuse writes when fewer replicas respond. A majority is always required",
    },
    Setting {
        name: "repair_after",
        kind: Kind::Duration { min_ms: 1000 },
        home: Home::Map { get: |map| map.repair_after_ms, set: |map, value| map.repair_after_ms = value },
        help: "The delay before an unreachable node is replaced. A node in memory mode that is known to have exited \
               is replaced at once. The default is in the coordinator's config file",
    },
    Setting {
        name: "max_concurrent_repairs",
        kind: Kind::Count { max: PLANS_LIMIT as u64 },
        home: Home::Map {
            get: |map| Some(map.max_concurrent_repairs.into()),
            set: |map, value| map.max_concurrent_repairs = value.unwrap_or(0) as u32,
        },
        help: "How many partitions are repaired or moved at once, not counting splits",
    },
    Setting {
        name: "snapshot_rate",
        kind: Kind::Rate { min: 1 << 20 },
        home: Home::Map {
            get: |map| Some(map.snapshot_rate),
            set: |map, value| map.snapshot_rate = value.unwrap_or(0),
        },
        help: "The bytes of snapshots that a node sends per second",
    },
    Setting {
        name: "pause_repairs",
        kind: Kind::Switch,
        home: Home::Map {
            get: |map| Some(map.pause_repairs.into()),
            set: |map, value| map.pause_repairs = value == Some(1),
        },
        help: "Do not replace unreachable nodes until they are removed, as during network maintenance",
    },
    Setting {
        name: AUTO_SPLIT,
        kind: Kind::Switch,
        home: Home::Mode {
            get: |mode| Some(mode.splitting.auto_split.into()),
            change: |value| ModeSetting::AutoSplit(value == Some(1)),
        },
        help: "Split partitions automatically. A bootstrap with `partitions = \"auto\"` turns this on",
    },
    Setting {
        name: "partition_size",
        kind: Kind::Size { min: PARTITION_SIZE_MIN, max: u64::MAX },
        home: Home::Mode { get: |mode| mode.splitting.partition_size, change: ModeSetting::PartitionSize },
        help: "The size above which auto_split splits. The default is 1GiB, or a quarter of the median memory limit if less. \
               The default applies only if other nodes can take data, or a node holds over 8GiB",
    },
    Setting {
        name: "read_lease",
        kind: Kind::Lease,
        home: Home::Mode {
            get: |mode| mode.read_lease_ms.map(u64::from),
            change: |value| ModeSetting::ReadLease(value.map(|millis| millis as u16)),
        },
        help: "Let leaders serve reads alone, although one whose clock stops can then return stale data. `on` is \
               400ms. The default is in each node's config file",
    },
    Setting {
        name: MEMORY_LIMIT,
        // No host has more, and a larger value could overflow sums.
        kind: Kind::Size { min: MEMORY_LIMIT_MIN, max: 1 << 50 },
        home: Home::MemoryLimit,
        help: "The data that each node stores at most; needs no restart. It must be more than any node stores now. A \
               host's `memory_ceiling` rises with it, up to the host's memory, unless it is set to a size. The default \
               is in each node's config file",
    },
    Setting {
        name: AUTO_FINALIZE,
        kind: Kind::Choice,
        home: Home::Named,
        help: "Raise the feature level once all nodes have supported a higher one for 24 hours, which is the default. Set \
               `no` to keep a rollback possible until you run `upgrade finalize`",
    },
    Setting {
        name: BACKUP_EVERY,
        kind: Kind::Interval,
        home: Home::Named,
        help: "The time between scheduled backups. The default is the shortest `every` in the hosts' backup.conf",
    },
    Setting {
        name: BACKUP_AT,
        kind: Kind::TimeOfDay,
        home: Home::Named,
        help: "When a scheduled backup is due. The default is `at` in backup.conf",
    },
    Setting {
        name: BACKUP_COPY,
        kind: Kind::Choice,
        home: Home::Named,
        help: "Count a backup only once it is copied off its host. By default, that holds once any host has had a `copy`",
    },
    Setting {
        name: BACKUP_ISOLATION,
        kind: Kind::Choice,
        home: Home::Named,
        help: "Keep scheduled backups out of another cluster's storage, as a rehearsal must. By default, that holds after \
               a restore or a fork. Set `no` once this cluster replaces the original",
    },
    Setting {
        name: PREFERRED_ZONES,
        kind: Kind::Zones,
        home: Home::PreferredZones,
        help: "Keep leaders, the coordinator and the Sentinel primary in the first of these zones that is healthy. The first \
               needs room for a replica of all data, or for each majority if there are only two zones. By default, all zones are equal",
    },
];

/// The list of settings for `--help`, from which docs/reference/config.md is generated.
pub(crate) fn help() -> &'static str {
    static TEXT: LazyLock<String> = LazyLock::new(|| {
        let entry = |it: &Setting| {
            let mut help = it.help.to_owned();
            help.extend(
                it.initial().number().map(|_| format!(". The default is `{}`", it.format(&it.initial()))),
            );
            format!(
                "\n    {}: {}\n        {}",
                it.name,
                it.kind.accepted(),
                help.replace(". ", ".\n        ")
            )
        };
        format!("SETTINGS:{}", ALL.iter().map(entry).collect::<String>())
    });
    &TEXT
}

/// Looks up a setting.
///
/// # Errors
/// If there is none with this name.
pub(crate) fn find(name: &str) -> Result<&'static Setting, Failure> {
    let names = || ALL.iter().map(|setting| setting.name);
    ALL.iter().find(|setting| setting.name == name).ok_or_else(|| {
        Failure::usage(match name {
            "durable" => "`durable` is set in each daemon's config file. Restart one node at a time with `durable = true`, \
                          and run `haystackctl rolling-check --wait` before each"
                .to_owned(),
            "partitions" => "`partitions` applies only at bootstrap. To let this cluster split automatically, run \
                             `haystackctl config set auto_split yes`"
                .to_owned(),
            "memory_share" => {
                "`memory_share` is set in each daemon's config file. Then run `systemctl reload haystackd`".to_owned()
            }
            "memory_ceiling" => "`memory_ceiling` is set in each daemon's config file. A higher one applies after \
                                 `systemctl reload haystackd`, and a lower one after a restart"
                .to_owned(),
            "maxmemory" => "Redis's `maxmemory` is the setting `memory_limit`".to_owned(),
            "maxmemory-policy" | "maxmemory_policy" | "cache" | "caches" => {
                "eviction is set for each database or prefix: see `haystackctl cache add --help`".to_owned()
            }
            _ => format!(
                "unknown setting `{name}`{}\nThe settings are {}",
                did_you_mean(name, names()),
                Vec::from_iter(names()).join(", ")
            ),
        })
    })
}

impl Setting {
    /// # Errors
    /// If the text is no value of this setting. The message says which are.
    pub(crate) fn parse(&self, text: &str) -> Result<Value, Failure> {
        self.kind.parse(text).ok_or_else(|| {
            Failure::usage(format!("{}: invalid value `{text}`: use {}", self.name, self.kind.accepted()))
        })
    }

    /// A text that [`Self::parse`] reads back exactly.
    pub(crate) fn format(&self, value: &Value) -> String {
        self.kind.format(value)
    }

    /// The name and the value of its field in JSON (docs/reference/json.md).
    pub(crate) fn to_json(&self, value: &Value) -> (String, SettingJson) {
        let zones = value.zones();
        let value = value.number();
        match self.kind {
            Kind::Zones => {
                (self.name.to_owned(), SettingJson::Zones((!zones.is_empty()).then(|| zones.to_vec())))
            }
            Kind::Duration { .. } | Kind::Lease | Kind::Interval | Kind::TimeOfDay => {
                (format!("{}_ms", self.name), SettingJson::Number(value))
            }
            Kind::Choice => (self.name.to_owned(), SettingJson::Switch(value.map(|value| value > 0))),
            Kind::Switch => (self.name.to_owned(), SettingJson::Switch(Some(value == Some(1)))),
            Kind::Count { .. } | Kind::Size { .. } | Kind::Rate { .. } => {
                (self.name.to_owned(), SettingJson::Number(value))
            }
        }
    }

    /// Its value in `records`.
    pub(crate) fn get(&self, records: &Records) -> Value {
        Value::Number(match self.home {
            Home::PreferredZones => return Value::Zones(records.zones.clone()),
            Home::Map { get, .. } => get(&records.map),
            Home::Mode { get, .. } => get(&records.mode),
            Home::MemoryLimit => records.shared.memory_limit,
            Home::Named => records.named.iter().find(|(name, _)| name == self.name).map(|(_, value)| *value),
        })
    }

    /// Its value before anything has set it.
    pub(crate) fn initial(&self) -> Value {
        self.get(&Records::default())
    }
}

impl Records {
    /// All settings, with their values.
    pub(crate) fn values(&self) -> impl Iterator<Item = (&'static Setting, Value)> {
        ALL.iter().map(|setting| (setting, setting.get(self)))
    }

    /// One `name = value` line per setting.
    pub(crate) fn to_text(&self) -> String {
        self.values()
            .map(|(setting, value)| format!("{} = {}\n", setting.name, setting.format(&value)))
            .collect()
    }
}

/// Reads what [`Records::to_text`] has written. The names of a later release's settings go to `skip`.
///
/// # Errors
/// The first invalid line.
pub(crate) fn parse_lines(
    text: &str,
    mut skip: impl FnMut(&str),
) -> Result<Vec<(&'static Setting, Value)>, Failure> {
    let mut values = Vec::new();
    for (number, line) in (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty()) {
        let invalid = |failure: Failure| failure.prefixed(&format!("line {number}"));
        let (name, value) =
            line.split_once('=').ok_or_else(|| invalid(Failure::usage("expected NAME = VALUE")))?;
        match find(name.trim()) {
            Ok(setting) => values.push((setting, setting.parse(value.trim()).map_err(invalid)?)),
            Err(_) => skip(name.trim()),
        }
    }
    Ok(values)
}
