//! The JSON Schema (2020-12) of `postrider.toml`, for editors.
//!
//! Invariant: the schema allows every value that the parser accepts, except unusual spellings of
//! choices and switches.

use postrider_adapter::{Adapter, Kind, Kinds};
use postrider_serve::{ReaderConfig, ServeConfig};
use postrider_settings::{Key, Settings, Shape};
use serde_json::{Map, Value as Json, json};

use super::fleet_settings::FleetConfig;
use super::member::SOURCE_KEYS;
use super::sections::{CONTROL, DeliveryConfig, KIND, ROUTE_SECTIONS, list_fixed_sections};
use super::serve;

/// Builds the whole schema.
pub fn build_schema(kinds: Kinds) -> Json {
    let sink = describe_kinds(kinds.sinks, &DeliveryConfig::keys());
    let mut properties = json!({
        "source": describe_kinds(kinds.sources, &[]),
        "sink": { "type": "array", "description": DeliveryConfig::DOC, "items": sink },
    });
    let reader = describe_table(ReaderConfig::DOC, &ReaderConfig::keys(), Vec::new());
    properties["serve"] = describe_table(ServeConfig::DOC, &serve::list_keys(), Vec::new());
    properties["serve"]["properties"][serve::READER] =
        json!({ "type": "array", "description": ReaderConfig::DOC, "items": reader });
    for (name, doc, keys) in list_fixed_sections() {
        properties[name] = describe_table(doc, &keys, Vec::new());
    }
    let complete = move_required_keys(&mut properties["source"]);
    properties["route"] = describe_routes();
    properties["fleet"] = describe_fleet(kinds);
    json!({
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "postrider.toml",
        "description": "Configuration of the postrider binary.",
        "type": "object",
        "properties": properties,
        "additionalProperties": false,
        "if": { "required": ["route"] },
        "then": {
            "properties": { "source": false, "sink": false, "serve": false, "fleet": false },
        },
        "else": {
            "required": ["source"],
            "if": { "required": ["fleet"] },
            "then": { "properties": { "serve": false } },
            "else": { "properties": { "source": { "$ref": COMPLETE } } },
        },
        "$defs": { "complete": complete },
    })
}

/// Refers to the schema of a source outside a fleet. Unlike a fleet's template, such a source must
/// have all required settings itself.
const COMPLETE: &str = "#/$defs/complete";

/// Makes each `[source]` setting optional that a fleet's member may set. Returns a schema that
/// requires them again, for [`COMPLETE`].
fn move_required_keys(source: &mut Json) -> Json {
    let kinds = source["oneOf"].as_array_mut().into_iter().flatten().map(|kind| {
        let all = kind["required"].take();
        let names = all.as_array().into_iter().flatten().filter_map(Json::as_str);
        kind["required"] = names.filter(|name| !SOURCE_KEYS.contains(name)).collect();
        let is_kind = json!({ "properties": { KIND: { "const": kind["title"] } } });
        json!({ "if": is_kind, "then": { "required": all } })
    });
    json!({ "allOf": kinds.collect::<Vec<_>>() })
}

fn describe_routes() -> Json {
    let doc = "One of several sources, with its sinks.";
    let mut route = describe_table(doc, &[], vec!["name", "source"]);
    let properties = &mut route["properties"];
    properties["name"] = json!({
        "type": "string",
        "pattern": "^[A-Za-z0-9_-]{1,64}$",
        "description": "The route's name in commands, logs, metrics and the names of producers.",
    });
    for name in ROUTE_SECTIONS {
        properties[name] = json!({ "$ref": format!("#/properties/{name}") });
    }
    properties["source"]["allOf"] = json!([{ "$ref": COMPLETE }]);
    json!({ "type": "array", "description": doc, "minItems": 1, "items": route })
}

fn describe_fleet(kinds: Kinds) -> Json {
    let mut fleet = describe_table(FleetConfig::DOC, &FleetConfig::keys(), Vec::new());
    let either = json!([{ "required": ["folder"] }, { "required": ["query"] }]);
    fleet["allOf"] = json!([{ "oneOf": either }]);
    fleet["dependentRequired"] = json!({ "query": [CONTROL] });
    let mut sources = describe_kinds(kinds.sources, &[])["oneOf"].take();
    let kinds = sources.as_array_mut().into_iter().flatten();
    for required in kinds.filter_map(|kind| kind["required"].as_array_mut()) {
        required.retain(|name| name != KIND);
    }
    fleet["properties"][CONTROL] = json!({
        "description": "The database for `query`, and for sharing the members between relays.",
        "anyOf": sources,
    });
    fleet
}

fn describe_kinds<A: Adapter + ?Sized>(kinds: &[Kind<A>], shared: &[&Key]) -> Json {
    let kinds = kinds.iter().filter_map(|kind| {
        let adapter = kind.adapter?;
        let keys = [shared, &adapter.keys()].concat();
        let mut table = describe_table(adapter.declared().doc, &keys, vec![KIND]);
        table["title"] = kind.name.into();
        table["properties"][KIND] =
            json!({ "const": kind.name, "description": adapter.declared().doc });
        Some(table)
    });
    json!({ "oneOf": kinds.collect::<Vec<_>>() })
}

fn describe_table(doc: &str, keys: &[&Key], mut required: Vec<&str>) -> Json {
    required.extend(keys.iter().filter(|key| key.required).map(|key| key.name));
    let properties =
        Map::from_iter(keys.iter().map(|key| (key.name.to_owned(), describe_key(key))));
    json!({
        "type": "object",
        "description": doc,
        "properties": properties,
        "required": required,
        "additionalProperties": false,
    })
}

const REFERENCE: &str = r"^(env|file):.+|\$\{.+\}";
const DURATION: &str = r"^\s*(PT?)?([0-9._]+\s*[A-Za-z]+,?\s*)+$";
const SIZE: &str = r"^\s*[0-9._]+\s*[A-Za-z]*\s*$";
const NUMBER: &str = r"^\s*[0-9._]+\s*$";

fn describe_key(key: &Key) -> Json {
    let mut schema = describe_value(key);
    schema["description"] = key.doc.into();
    if let Some(default) = key.format_default() {
        schema["default"] = serde_json::from_str(&default).expect("a declared default is JSON");
    }
    schema
}

fn describe_value(key: &Key) -> Json {
    let (min, max) = key.range.clone().into_inner();
    let text = json!({ "type": "string", "minLength": 1 });
    let matching = |pattern: &str| json!({ "type": "string", "pattern": pattern });
    let or_reference =
        |forms: &[Json]| json!({ "anyOf": ([forms, &[matching(REFERENCE)]].concat()) });
    let list = json!({ "type": ["array", "string"], "items": text, "minLength": 1 });
    let integer = json!({ "type": "integer", "minimum": min, "maximum": max });
    match key.shape {
        _ if key.is_comma_list() => list,
        Shape::Text | Shape::Secret | Shape::Path => text,
        Shape::TextOrEmpty => json!({ "type": "string" }),
        Shape::TextOrSwitch => json!({ "type": ["string", "boolean"], "minLength": 1 }),
        Shape::Tables(keys) => {
            json!({ "type": "array", "items": describe_table(key.doc, &keys.0(), Vec::new()) })
        }
        Shape::Texts | Shape::Secrets => list,
        Shape::SecretTable => json!({ "type": "object", "additionalProperties": text }),
        Shape::Choice(words) => or_reference(&[json!({ "enum": words })]),
        Shape::Duration => or_reference(&[matching(DURATION)]),
        Shape::DurationOrOff => or_reference(&[matching(DURATION), json!({ "const": "off" })]),
        Shape::Size => or_reference(&[integer, matching(SIZE)]),
        Shape::Integer => or_reference(&[integer, matching(NUMBER)]),
        Shape::Fraction => or_reference(&[
            json!({ "type": "number", "minimum": 0, "maximum": 1 }),
            matching(NUMBER),
        ]),
        Shape::Switch => or_reference(&[json!({ "type": "boolean" })]),
    }
}
