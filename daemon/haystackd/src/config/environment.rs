//! Settings from `HAYSTACK_*` environment variables.

use std::collections::BTreeMap;
use std::ffi::OsString;

use toml::Value;

use super::file::{is_password, meant};
use super::image::Presets;
use super::places::{PASSWORD, PREFIX, Places, variable};
use super::variable::parse;
use super::{KEYS, Settings};
use crate::error::Problem;

/// The variables that both programs read for other purposes.
const OTHER_USES: [&str; 4] = ["connect", "dumpable", "mutation", "test_timing"];

/// The `HAYSTACK_*` variables.
#[derive(Clone, Default)]
pub(crate) struct Environment {
    /// Those that are not empty, by their names in the spelling of config keys.
    values: BTreeMap<String, OsString>,
    pub(super) presets: Presets,
}

impl Environment {
    pub(crate) fn of_process() -> Self {
        Self::new(std::env::vars_os())
    }

    pub(super) fn new(variables: impl IntoIterator<Item = (OsString, OsString)>) -> Self {
        let own = |(name, value): (OsString, OsString)| {
            let key = name.to_str()?.strip_prefix(PREFIX)?.to_ascii_lowercase();
            Some((key, value))
        };
        let mut values: BTreeMap<_, _> = variables.into_iter().filter_map(own).collect();
        let presets = Presets::take(&mut values);
        values.retain(|_, value| !value.is_empty());
        Self { values, presets }
    }

    /// Whether the variables are the daemon's main configuration, rather than additions to a file or to flags.
    pub(super) fn is_primary(&self) -> bool {
        self.presets.exist || self.values.contains_key("founders") || self.values.contains_key("seeds")
    }

    /// The password of the Redis user `default`.
    pub(super) fn password(&self) -> Option<&[u8]> {
        self.values.get(PASSWORD).map(|value| value.as_encoded_bytes())
    }

    /// Overrides `written` with the variables, and records their places and problems.
    pub(super) fn over(&self, written: Settings, places: &mut Places) -> Settings {
        // `haystackctl` reads these two as well, so a shell may hold values that are not meant for a daemon which a file
        // or flags configure.
        let is_meant = |key: &str| self.is_primary() || !["key_file", "cluster"].contains(&key);
        let mut settings = written;
        for (key, value) in self.values.iter().filter(|(key, _)| is_meant(key)) {
            match KEYS.iter().find(|known| *known == key) {
                Some(key) => settings = places.variable(key, parse(key, value)).over(settings),
                None => self.unknown(key, value, places),
            }
        }
        if self.password().is_some_and(|password| matches!(password, [b'"', .., b'"'] | [b'\'', .., b'\''])) {
            places
                .warnings
                .push(format!("{} has quotes around it, which are part of the password", variable(PASSWORD)));
        }
        settings
    }

    /// The key file for a daemon that needs one and has none from elsewhere.
    pub(super) fn key_file(&self, places: &mut Places) -> Settings {
        let value = self.values.get("key_file");
        value.map_or_else(Settings::default, |value| places.variable("key_file", parse("key_file", value)))
    }

    fn unknown(&self, key: &str, value: &OsString, places: &mut Places) {
        // Kubernetes sets variables such as HAYSTACK_PORT and HAYSTACK_SERVICE_HOST for every service of such a name.
        let is_service_link = key.contains("service_host")
            || key.contains("service_port")
            || ["_tcp", "_udp"].iter().any(|protocol| key.contains("port_") && key.contains(protocol))
            || [b"tcp://", b"udp://"].iter().any(|scheme| value.as_encoded_bytes().starts_with(*scheme));
        if is_service_link || key == PASSWORD || OTHER_USES.contains(&key) {
            return;
        }
        let near = if is_password(key) { Some(PASSWORD) } else { meant(key) };
        let place = variable(key);
        match near.map(|near| (near, format!("unknown variable: did you mean `{}`?", variable(near)))) {
            Some((near, text)) if self.is_primary() => places.misspelled(near, Problem { place, text }),
            Some((_, text)) => places.warnings.push(format!("{place}: {text}")),
            None if self.is_primary() => places.warnings.push(format!("{place}: unknown variable, ignored")),
            None => {}
        }
    }

    /// If the variables are the main configuration, respells the quoted config keys in a message as variables.
    pub(crate) fn respell(&self, message: &str) -> String {
        if !self.is_primary() {
            return message.to_owned();
        }
        let respell = |(index, part): (usize, &str)| {
            let (key, value) = part.split_once(" = ").map_or((part, None), |(key, value)| (key, Some(value)));
            if index % 2 == 0 || !KEYS.contains(&key) {
                return part.to_owned();
            }
            match value.and_then(|value| value.parse().ok()) {
                Some(value) => format!("{}={}", variable(key), text_of(value)),
                None => variable(key) + &part[key.len()..].replacen(" = ", "=", 1),
            }
        };
        message.split('`').enumerate().map(respell).collect::<Vec<_>>().join("`")
    }
}

/// A config value as a variable holds it.
fn text_of(value: Value) -> String {
    match value {
        Value::String(text) => text,
        Value::Array(items) => items.into_iter().map(text_of).collect::<Vec<_>>().join(","),
        Value::Boolean(flag) => flag.to_string(),
        other => other.as_integer().unwrap_or_default().to_string(),
    }
}
