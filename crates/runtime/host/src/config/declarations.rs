//! Tests over the declared keys of all sections, stores and sinks.
//!
//! One of them generates the tables of the reference. A new adapter needs no change here.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use postrider_kinds::KINDS;
use postrider_servers::pages::{compare_or_write, locate};
use postrider_settings::{
    EntraConfig, Key, Lookup, Place, Reader, Section, Setting, Settings, Shape,
};
use postrider_transport::{AuthConfig, TlsConfig};

use super::sections::{DeliveryConfig, KIND, list_fixed_sections};

const REFERENCE: &str = "docs/reference/configuration.md";
const TABLE_HEAD: &str = "| key | default | values | meaning |\n|---|---|---|---|\n";

/// Returns the name and the keys of every section and of every kind in this build.
fn list_tables() -> Vec<(&'static str, Vec<&'static Key>)> {
    let mut tables = vec![
        ("sink", DeliveryConfig::keys()),
        ("fleet", super::fleet_settings::FleetConfig::keys()),
        ("serve", super::serve::list_keys()),
        ("serve.reader", postrider_serve::ReaderConfig::keys()),
    ];
    tables.extend(list_fixed_sections().map(|(name, _, keys)| (name, keys)));
    tables.extend(KINDS.sources.iter().filter_map(|kind| Some((kind.name, kind.adapter?.keys()))));
    tables.extend(KINDS.sinks.iter().filter_map(|kind| Some((kind.name, kind.adapter?.keys()))));
    let nested = tables.iter().flat_map(|(_, keys)| keys).filter_map(|key| match key.shape {
        Shape::Tables(keys) => Some((key.name, keys.0())),
        _ => None,
    });
    let nested: Vec<_> = nested.collect();
    [tables, nested].concat()
}

fn list_keys() -> impl Iterator<Item = (String, &'static Key)> {
    list_tables().into_iter().flat_map(|(table, keys)| {
        keys.into_iter().map(move |key| (format!("{table}.{}", key.name), key))
    })
}

fn read<T: Setting>(key: &'static Key, value: &str) -> Result<T, String> {
    let text = format!("{} = {value}", key.name);
    let mut reader = Reader::new(&text, Path::new("a.toml"), Lookup::Leave);
    let table = reader.parse().expect("TOML");
    let section = reader.read_section("a", Place::START, &table, vec![key]);
    reader.check().map(|()| section.get(key)).map_err(|problems| problems.to_string())
}

#[test]
fn every_default_is_readable_and_within_its_bounds() {
    for (name, key) in list_keys() {
        if let Some(default) = key.format_default() {
            let written: u64 = read(key, &default).expect(&name);
            assert_eq!(written, Section::default().get::<u64>(key), "{name}");
        }
    }
    assert!(super::schema::build_schema(KINDS).is_object());
}

#[test]
fn no_kind_redefines_a_key_that_every_sink_has() {
    for (table, mut keys) in list_tables() {
        if KINDS.sinks.iter().any(|kind| kind.name == table) {
            keys.extend(DeliveryConfig::keys());
        }
        let mut names = BTreeSet::from([KIND]);
        for name in keys.iter().map(|key| key.name) {
            assert!(names.insert(name), "{table} has {name} twice");
        }
    }
}

#[test]
fn every_time_and_size_is_a_text_with_a_unit_and_has_bounds() {
    for (name, key) in list_keys() {
        let last_word = key.name.rsplit('_').next().expect("a word");
        assert!(!["ms", "millis", "secs", "seconds", "bytes"].contains(&last_word), "{name}");
        match last_word {
            "timeout" | "ttl" | "interval" | "delay" | "every" | "window" | "age" => {
                assert_eq!(key.shape, Shape::Duration, "{name}");
            }
            "size" => assert_eq!(key.shape, Shape::Size, "{name}"),
            _ => {}
        }
        let too_much = match key.shape {
            Shape::Duration | Shape::DurationOrOff => {
                for text in ["'30s'", "'30000ms'", "'0m30s'"] {
                    assert_eq!(read(key, text), Ok(Duration::from_secs(30)), "{name}");
                }
                let error = read::<Duration>(key, "30000").expect_err(&name);
                assert!(error.contains("write a duration"), "{name}: {error}");
                "'99999d'"
            }
            Shape::Size => {
                let kib = (key.range.end() >> 10).min(32 << 10);
                assert_eq!(read(key, &format!("'{kib}KiB'")), Ok(kib << 10), "{name}");
                "'9999999GiB'"
            }
            Shape::Integer => "9999999999",
            _ => continue,
        };
        assert!(read::<u64>(key, too_much).expect_err(&name).contains("out of range"), "{name}");
    }
}

/// Returns the groups of keys that many kinds take. Each has a section "NAME keys".
fn list_shared_tables() -> Vec<(&'static str, Vec<&'static Key>)> {
    vec![("TLS", TlsConfig::keys()), ("Login", AuthConfig::keys()), ("Entra", EntraConfig::keys())]
}

/// Replaces the rows of each shared group with one row that links to the group's table.
fn link_shared_rows(table: &str, mut rows: String) -> String {
    for (name, keys) in list_shared_tables() {
        if name != table {
            let anchor = name.to_lowercase();
            let link = format!("| [{name} keys](#{anchor}-keys) | | | See their table. |\n");
            rows = rows.replace(&render_rows(&keys), &link);
        }
    }
    rows
}

fn render_rows(keys: &[&Key]) -> String {
    let mut table = String::new();
    for key in keys {
        let default = match key.format_default() {
            _ if key.required => "required".to_owned(),
            Some(default) => format!("`{default}`"),
            None => "–".to_owned(),
        };
        let values = match key.shape {
            Shape::Text | Shape::TextOrEmpty => "text",
            Shape::TextOrSwitch => "text, `true`, `false`",
            Shape::Path => "path",
            Shape::Secret => "secret",
            Shape::Secrets => "list of secrets",
            Shape::Texts => "list of strings",
            Shape::Tables(_) => "list of tables",
            Shape::SecretTable if key.has_templates => "table of templates",
            Shape::SecretTable => "table of secrets",
            Shape::Choice(words) => &format!("`{}`", words.join("`, `")),
            Shape::Duration | Shape::Size | Shape::Integer => &key.format_range(),
            Shape::DurationOrOff => &format!("{}, `off`", key.format_range()),
            Shape::Fraction => "0 to 1",
            Shape::Switch => "`true`, `false`",
        };
        let meaning = key.doc.replace('|', "\\|");
        table += &format!("| `{}` | {default} | {values} | {meaning} |\n", key.name);
    }
    table
}

/// The table of NAME follows the line `<!-- keys: NAME -->` in the reference or a sink's README.
#[test]
fn the_pages_show_the_declared_keys() {
    for (name, keys) in [list_tables(), list_shared_tables()].concat() {
        let marker = format!("<!-- keys: {name} -->\n");
        let readme = format!("crates/sinks/{name}/README.md");
        let pages = [REFERENCE, readme.as_str()];
        let found = pages.iter().find_map(|page| {
            let text = std::fs::read_to_string(locate(page)).ok()?;
            Some((text.find(&marker)? + marker.len(), text, page))
        });
        let (start, mut text, page) = found.unwrap_or_else(|| panic!("no page has {marker}"));
        let rows = text[start..].split_inclusive('\n').take_while(|line| line.starts_with('|'));
        let length: usize = rows.map(str::len).sum();
        let mut rows = render_rows(&keys);
        if *page == REFERENCE {
            rows = link_shared_rows(name, rows);
        }
        text.replace_range(start..start + length, &format!("{TABLE_HEAD}{rows}"));
        compare_or_write(page, &text);
    }
}
