//! Renders the JSON Schema of an output type as the rows of a Markdown table.
//!
//! - The table of an enum has the fields of all variants. A repeated field needs only one description.
//! - The entries of a map are called `NAME`, and described by the documentation of their type.
//! - An `Option` that may be absent is never null, unless it has `#[schemars(extend("nullable" = true))]`.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use schemars::generate::SchemaSettings;
use serde_json::Value;

#[derive(Default)]
struct Field {
    types: Vec<String>,
    description: Option<String>,
}

struct Table<'a> {
    root: &'a Value,
    /// The fields by their paths, such as `nodes[].name`.
    fields: BTreeMap<String, Field>,
}

/// One row for each field of `T` and of the objects within it. Panics if a field lacks a description.
pub(super) fn rows<T: JsonSchema>() -> Vec<String> {
    let schema = SchemaSettings::default().for_serialize().into_generator().into_root_schema_for::<T>();
    let mut table = Table { root: schema.as_value(), fields: BTreeMap::new() };
    table.visit("", schema.as_value());
    let row = |(path, Field { mut types, description }): (String, Field)| {
        let description =
            description.unwrap_or_else(|| panic!("`{path}` of {} needs a doc comment", T::schema_name()));
        types.sort_by_key(|kind| kind == "null");
        format!("| `{path}` | {} | {} |", types.join(" or "), description.replace('|', "\\|"))
    };
    table.fields.into_iter().map(row).collect()
}

fn elements(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

impl<'a> Table<'a> {
    /// The definition to which a schema refers.
    fn definition(&self, schema: &Value) -> Option<&'a Value> {
        self.root.pointer(schema["$ref"].as_str()?.strip_prefix('#')?)
    }

    /// Adds the fields within the value at `path`, and returns the types that the value can have.
    fn visit(&mut self, path: &str, schema: &Value) -> Vec<String> {
        if schema["$ref"] == "#/$defs/Bytes" {
            return vec!["bytes".to_owned()];
        }
        for (name, field) in schema["properties"].as_object().into_iter().flatten() {
            let is_required = elements(&schema["required"]).iter().any(|it| it == name);
            self.add(path, name, field, is_required || field["nullable"] == true);
        }
        if let Some(entry) = self.definition(&schema["additionalProperties"]) {
            self.add(path, "NAME", entry, true);
        }
        let mut types = Vec::new();
        for kind in elements(&schema["type"]).iter().chain([&schema["type"]]).filter_map(Value::as_str) {
            if kind == "array" && schema["items"].is_object() {
                let items = self.visit(&format!("{path}[]"), &schema["items"]);
                types.extend(items.iter().map(|item| format!("array of {item}")));
            } else {
                types.push(kind.to_owned());
            }
        }
        let parts = ["allOf", "anyOf", "oneOf"].iter().flat_map(|keyword| elements(&schema[keyword]));
        for part in parts.chain(self.definition(schema)) {
            types.extend(self.visit(path, part));
        }
        types
    }

    fn add(&mut self, parent: &str, name: &str, schema: &Value, allows_null: bool) {
        let path = if parent.is_empty() { name.to_owned() } else { format!("{parent}.{name}") };
        let types = self.visit(&path, schema);
        let field = self.fields.entry(path).or_default();
        for kind in types {
            if !field.types.contains(&kind) && (allows_null || kind != "null") {
                field.types.push(kind);
            }
        }
        if let Some(description) = schema["description"].as_str() {
            field.description.get_or_insert_with(|| description.replace('\n', " "));
        }
    }
}

#[test]
#[should_panic(expected = "`failure` of Undocumented needs a doc comment")]
fn a_field_without_a_description_is_rejected() {
    #[derive(JsonSchema)]
    #[expect(dead_code, reason = "only its schema is used")]
    struct Undocumented {
        failure: crate::failure::FailureJson,
    }
    rows::<Undocumented>();
}
