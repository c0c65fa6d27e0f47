//! A configuration from variables such as `POSTRIDER_SOURCE__URL`, written out as TOML.
//!
//! Two underscores separate the levels. Single underscores occur in the settings' names, and in the
//! variables that Kubernetes sets for a service named `postrider-admin`.
//! Invariant: a variable that names a section is used or refused, never ignored. No error repeats a
//! variable's value.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use postrider_core::{Notice, codes};
use postrider_settings::{ENVIRONMENT, Problem, Problems, advise, nearest};
use toml::{Table, Value};

const PREFIX: &str = "POSTRIDER_";
const SECRETS: [&str; 4] = ["_PASSWORD", "_SECRET", "_TOKEN", "_KEY"];
const SECTIONS: [&str; 9] =
    ["SOURCE", "SINK", "RELAY", "ADMIN", "LOG", "TRACE", "SERVE", "ROUTE", "FLEET"];
/// The paths of the TOML lists of tables, such as `[[sink]]`. A variable may leave out the index 0:
/// `POSTRIDER_SINK__URL` means `POSTRIDER_SINK__0__URL`.
const LISTS: [&[&str]; 4] = [&["route"], &["sink"], &["source", "table"], &["serve", "reader"]];
/// The settings whose value is a table of headers or properties.
const TABLES: [&str; 5] =
    ["headers", "header_templates", "properties", "registry_headers", "token_parameters"];

/// Returns the variables that count as settings when there is no file.
pub(super) fn list_variables() -> BTreeMap<String, OsString> {
    let all =
        std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value)));
    let has_levels = |rest: &str| rest.contains("__") && !rest.starts_with('_');
    all.filter(|(name, _)| name.strip_prefix(PREFIX).is_some_and(has_levels)).collect()
}

/// Returns whether the environment has any variable that names a section.
pub(super) fn has_settings() -> bool {
    list_variables().keys().any(|name| is_setting(name))
}

/// Returns whether a variable names one of the sections. An application's own `POSTRIDER__ENABLED`
/// or `POSTRIDER_CLIENT__URL` does not.
fn is_setting(name: &str) -> bool {
    let section = name.strip_prefix(PREFIX).and_then(|rest| rest.split_once("__"));
    section.is_some_and(|(section, _)| SECTIONS.iter().any(|one| one.eq_ignore_ascii_case(section)))
}

/// Refuses variables with settings when there is a file, unless the file's `text` refers to them.
pub(super) fn check_unused(file: &Path, text: &str) -> Result<(), Problems> {
    let both = advise(
        "settings come from a file or from variables, not from both",
        "unset it, refer to it in the file as \"env:NAME\", or use --config env:",
    );
    let unused =
        list_variables().into_keys().filter(|name| is_setting(name) && !text.contains(name));
    Problems::check(file, unused.map(|name| refuse(&name, both.clone())).collect())
}

/// Warns of each variable that looks like a misspelt setting, unless `text` uses it.
pub(super) fn describe_misspelt(text: &str) -> Vec<Notice> {
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let describe = |name: String| {
        let meant = correct_name(&name)?;
        Some(codes::CONFIG_VARIABLE.notice(format!("the variable {name} is ignored")).with_remedy(
            format!(
                "put the setting in the file, or without a file write two underscores between the \
                 levels: {meant}"
            ),
        ))
    };
    names.filter(|name| !text.contains(name)).filter_map(describe).collect()
}

fn correct_name(name: &str) -> Option<String> {
    if let Some((section, key)) = name.strip_prefix(PREFIX)?.split_once("__") {
        let meant = nearest(section, SECTIONS)?;
        return (!is_setting(name)).then(|| format!("{PREFIX}{meant}__{key}"));
    }
    let (section, key) = name.strip_prefix(PREFIX)?.split_once('_')?;
    let is_of_kubernetes = key.ends_with("SERVICE_HOST") || key.split('_').any(|it| it == "PORT");
    let key = match key.split_once('_') {
        Some((number, key)) if number.parse::<usize>().is_ok() => &format!("{number}__{key}"),
        _ => key,
    };
    (SECTIONS.contains(&section) && !is_of_kubernetes).then(|| format!("{PREFIX}{section}__{key}"))
}

fn refuse(name: &str, text: Notice) -> Problem {
    Problem::of_file(text.prefixed(&format!("{name}: ")))
}

/// Returns the text of a TOML file with the settings of `variables`. The text may hold secrets.
pub(super) fn format_toml(variables: &BTreeMap<String, OsString>) -> Result<String, Problems> {
    let has_routes = variables.keys().any(|name| name[PREFIX.len()..].starts_with("ROUTE__"));
    // With an empty `[source]`, the parser reports the missing variable instead of a missing
    // section.
    let source = (!has_routes).then(|| ("source".to_owned(), Table::new().into()));
    let mut root = Value::Table(Table::from_iter(source));
    let mut entries: Vec<_> = variables.keys().map(|name| (split_name(name), name)).collect();
    entries.sort();
    let mut problems = Vec::new();
    for (path, name) in entries {
        let text = variables[name]
            .to_str()
            .ok_or_else(|| advise("is not valid UTF-8", "correct its value"));
        // A generated password may contain `${`. Passing it as `env:NAME` keeps that from being
        // read as a variable.
        let reference = format!("env:{name}");
        let is_secret = SECRETS.iter().any(|end| name.ends_with(end));
        let text =
            text.map(|text| if is_secret && text.contains("${") { &reference } else { text });
        // A table as one value keeps names such as `__TypeId__`, which a variable's name cannot.
        let is_table = matches!(path.last(), Some(Step::Key(key)) if TABLES.contains(&&**key));
        let table =
            text.as_ref().ok().filter(|_| is_table).and_then(|text| text.trim().parse().ok());
        let value = table.filter(Value::is_table).map_or_else(|| text.and_then(parse_value), Ok);
        let done = value.and_then(|value| insert(&mut root, &path, value));
        problems.extend(done.err().map(|text| refuse(name, text)));
    }
    Problems::check(Path::new(ENVIRONMENT), problems)?;
    Ok(root.as_table().map(Table::to_string).unwrap_or_default())
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Index(usize),
    Key(String),
}

fn split_name(name: &str) -> Vec<Step> {
    let name = name[PREFIX.len()..].to_ascii_lowercase();
    let words: Vec<_> = name.split("__").collect();
    let mut path = Vec::new();
    for (at, word) in words.iter().enumerate() {
        if let Ok(index) = word.parse() {
            path.push(Step::Index(index));
            continue;
        }
        let within_route = match &words[..at] {
            ["route", number, rest @ ..] if number.parse::<usize>().is_ok() => rest,
            ["route", rest @ ..] if !rest.is_empty() => rest,
            all => all,
        };
        if LISTS.contains(&within_route) {
            path.push(Step::Index(0));
        }
        // A variable's name can contain neither `-` nor `.`, so `_` stands for `-` in a header's
        // name, and for `.` in a librdkafka property.
        path.push(Step::Key(match words[..at].last() {
            Some(table) if TABLES.contains(table) => word.replace('_', "-"),
            Some(&"librdkafka") => word.replace('_', "."),
            _ => (*word).to_owned(),
        }));
    }
    path
}

/// Returns a list of strings for `["a", "b"]`, and the text itself otherwise.
fn parse_value(text: &str) -> Result<Value, Notice> {
    let text = text.trim_end_matches(['\r', '\n']);
    match text.trim().parse::<Value>() {
        Ok(Value::Array(items)) if items.iter().all(Value::is_str) => Ok(items.into()),
        // `docker run --env-file` keeps the quotes around a value, but a shell and Compose remove
        // them.
        Ok(Value::String(_)) => Err(advise(
            "the value is in quotes",
            "remove them, or if they belong to it, put it in another variable and write env:NAME",
        )),
        _ => Ok(text.into()),
    }
}

/// Sets the value at `path` below `node`. An empty table stands for a node that has no value yet.
fn insert(mut node: &mut Value, path: &[Step], value: Value) -> Result<(), Notice> {
    let taken = || advise("another variable sets the same setting", "remove one of them");
    let is_free = |node: &Value| node.as_table().is_some_and(Table::is_empty);
    for step in path {
        if is_free(node) && matches!(step, Step::Index(_)) {
            *node = Value::Array(Vec::new());
        }
        node = match (step, node) {
            (Step::Key(key), Value::Table(table)) => {
                table.entry(key).or_insert(Table::new().into())
            }
            (Step::Index(index), Value::Array(list)) => {
                list.extend((*index == list.len()).then(|| Value::Table(Table::new())));
                list.get_mut(*index)
                    .ok_or_else(|| advise("an earlier number is missing", "count from 0"))?
            }
            _ => return Err(taken()),
        };
    }
    if !is_free(node) {
        return Err(taken());
    }
    *node = value;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(variables: &[(&str, &str)]) -> Result<Table, Problems> {
        let named = variables.iter().map(|(name, value)| (format!("{PREFIX}{name}"), value.into()));
        format_toml(&named.collect()).map(|text| text.parse().expect("TOML"))
    }

    #[test]
    fn names_give_the_structure_and_values_stay_text() {
        let found = read(&[
            ("SOURCE__PASSWORD", "a\"\n[log]\r"),
            ("SOURCE__TABLE__HIDE", "[\"a,b\", 'c']"),
            ("SINK__HEADERS__X_API_KEY", "007"),
            ("SINK__1__LIBRDKAFKA__LINGER_MS", "[5]"),
            ("SINK__2__SERVERS__0", "{topic}"),
            ("SINK__2__HEADERS", "{ __TypeId__ = '{type}' }"),
        ]);
        let file = r#"source = { password = "a\"\n[log]", table = [{ hide = ["a,b", "c"] }] }
            sink = [{ headers.x-api-key = "007" }, { librdkafka."linger.ms" = "[5]" },
                    { servers = ["{topic}"], headers.__TypeId__ = "{type}" }]"#;
        assert_eq!(found.expect("valid"), file.parse().expect("TOML"));
    }

    #[test]
    fn routes_are_numbered_like_sinks() {
        let found = read(&[
            ("ROUTE__NAME", "a"),
            ("ROUTE__SINK__URL", "b"),
            ("ROUTE__1__SOURCE__TABLE__NAME", "c"),
            ("ROUTE__1__SINK__0__URL", "d"),
        ]);
        let file = "route = [{ name = 'a', sink = [{ url = 'b' }] },
                             { source.table = [{ name = 'c' }], sink = [{ url = 'd' }] }]";
        assert_eq!(found.expect("valid"), file.parse().expect("TOML"));
    }

    #[test]
    fn one_underscore_is_noticed_unless_the_variable_has_another_purpose() {
        let correct = |name: &str| correct_name(&format!("{PREFIX}{name}"));
        assert_eq!(correct("SINK_MAX_RATE").as_deref(), Some("POSTRIDER_SINK__MAX_RATE"));
        assert_eq!(correct("SINK_1_URL").as_deref(), Some("POSTRIDER_SINK__1__URL"));
        assert_eq!(correct("SORCE__URL").as_deref(), Some("POSTRIDER_SOURCE__URL"));
        assert_eq!([correct("_ENABLED"), correct("CLIENT__URL")], [None, None]);
        assert!(!is_setting("POSTRIDER__ENABLED") && !is_setting("POSTRIDER_CLIENT__URL"));
        assert!(is_setting("POSTRIDER_Source__Url"));
        for name in ["LOG", "SINK__URL", "DB_URL", "ADMIN_PORT_80_TCP", "RELAY_EU_SERVICE_HOST"] {
            assert_eq!(correct(name), None);
        }
    }

    #[test]
    fn a_password_is_not_searched_for_variables() {
        let found = read(&[("SOURCE__PASSWORD", "a${B}c")]).expect("valid");
        assert_eq!(found["source"]["password"].as_str(), Some("env:POSTRIDER_SOURCE__PASSWORD"));
    }

    #[test]
    fn gaps_repetitions_and_quotes_are_refused() {
        for (name, value, cause) in [
            ("SINK__2__URL", "hunter2", "count from 0"),
            ("SINK__URL", "hunter2", "the same setting"),
            ("SINK__URL__A", "hunter2", "the same setting"),
            ("SOURCE__URL", "\"hunter2\"", "in quotes"),
        ] {
            let text = read(&[("SINK__0__URL", "a"), (name, value)]).expect_err(name).to_string();
            assert!(text.contains(name) && text.contains(cause), "{text}");
            assert!(!text.contains("hunter2"), "{text}");
        }
    }
}
