//! The presets of the container image: variables `HAYSTACK_PRESET_*`, which yield to every other source of settings.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::Path;

use super::host::Host;
use super::places::Places;
use super::variable::parse;
use super::{KEYS, Settings};

/// What precedes a config key in the name of its preset.
const PREFIX: &str = "preset_";

#[derive(Clone, Default)]
pub(super) struct Presets {
    /// Those that no empty variable has disabled.
    values: BTreeMap<&'static str, OsString>,
    /// Whether the daemon runs in the image.
    pub(super) exist: bool,
}

impl Presets {
    /// Removes the presets from the variables, whose names have the spelling of config keys.
    pub(super) fn take(variables: &mut BTreeMap<String, OsString>) -> Self {
        let mut presets = Self::default();
        for key in KEYS {
            let Some(value) = variables.remove(&format!("{PREFIX}{key}")) else { continue };
            presets.exist = true;
            if !value.is_empty() && !variables.get(*key).is_some_and(|own| own.is_empty()) {
                presets.values.insert(key, value);
            }
        }
        presets
    }

    /// Fills in what the operator's `settings` leave open.
    pub(super) fn under(&self, mut settings: Settings, places: &mut Places) -> Settings {
        let given = BTreeSet::from_iter(settings.given());
        for (key, value) in &self.values {
            let is_displaced = match *key {
                // A node that is to join a cluster must never found one of its own.
                "founders" => given.contains("seeds"),
                // The image cannot accept this risk for an address that a config file has chosen.
                "insecure_resp_without_tls" => {
                    ["resp", "resp_cluster"].iter().any(|port| places.lines.contains_key(*port))
                }
                _ => false,
            };
            if !is_displaced && !given.contains(key) && !places.is_broken(key) {
                settings = settings.over(places.variable(key, parse(key, value)));
            }
        }
        settings
    }

    /// Rejects a config file that would start an empty node beside the one in the image's volume.
    pub(super) fn check_volume(&self, host: &Host, settings: &Settings, places: &mut Places) {
        let key = "state_dir";
        let Some((volume, dir)) = self.values.get(key).map(Path::new).zip(settings.state_dir.as_ref()) else {
            return;
        };
        let has_node = |dir: &Path| (host.members)(dir).is_some();
        if places.lines.contains_key(key) && has_node(volume) && !has_node(&places.base(key).join(dir)) {
            let text = format!(
                "this directory has no node, but {} has one: remove `state_dir` from the file to keep that data",
                volume.display()
            );
            places.invalid(key, text);
        }
    }
}
