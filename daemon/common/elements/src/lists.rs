//! Lists of items in JSON records.

use serde::de::DeserializeOwned;
use serde_json::Value;

/// Parses the items of a field that holds a list. A missing field counts as an empty list.
pub(crate) fn parse_list<T: DeserializeOwned, U>(
    field: &str,
    list: Option<Value>,
    example: &str,
    convert: impl Fn(T) -> Option<U>,
) -> Result<Vec<U>, String> {
    let Value::Array(values) = list.unwrap_or_else(|| Value::Array(Vec::new())) else {
        return Err(format!("`{field}` must look like [{example}]"));
    };
    let one = |(value, number): (Value, u64)| {
        let item = serde_json::from_value(value).ok().and_then(&convert);
        item.ok_or_else(|| format!("item {number} of `{field}` must look like {example}"))
    };
    values.into_iter().zip(1..).map(one).collect()
}
