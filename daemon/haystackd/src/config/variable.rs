//! Parses the value of one environment variable.

use std::ffi::OsString;

use serde::Deserialize as _;
use toml::{Table, Value};

use super::Settings;
use super::settings::is_list;

/// Passes a variable through the parser of its config key.
pub(super) fn parse(key: &str, value: &OsString) -> Result<Settings, String> {
    let text = value.to_str().ok_or("the value is not UTF-8 text")?.trim();
    // `docker run --env-file` and lists in Compose files keep the quotes that a shell would remove.
    let unquoted = ['"', '\''].iter().find_map(|quote| text.strip_prefix(*quote)?.strip_suffix(*quote));
    let text = unquoted.unwrap_or(text);
    let value = match text.parse() {
        Ok(list @ Value::Array(_)) if is_list(key) => list,
        _ if is_list(key) => {
            let items = text.split([',', ' ', '\t', '\n', '\r']).filter(|item| !item.is_empty());
            Value::Array(items.map(Value::from).collect())
        }
        _ => text.into(),
    };
    Settings::deserialize(Table::from_iter([(key.to_owned(), value)]))
        .map_err(|error| error.message().to_owned())
}
