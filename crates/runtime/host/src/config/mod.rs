//! Loads and checks the configuration file, `postrider.toml`.
//!
//! Invariant: a `Config` exists only if every value in it is valid, and loading contacts no server.

mod admin;
mod changes;
mod clients;
#[cfg(test)]
mod declarations;
mod deployment;
mod effective;
mod entries;
mod environment;
mod file;
mod filling;
mod fleet_settings;
mod member;
mod member_list;
mod model;
mod parse;
mod placeholders;
mod routes;
mod rules;
pub mod schema;
mod sections;
mod serve;
mod single;
mod template;
#[cfg(test)]
mod tests;
mod typed;
mod url_guard;
mod weak;

use std::path::{Path, PathBuf};

use postrider_adapter::Kinds;
use postrider_settings::{ENVIRONMENT, Lookup, Problem, Problems, find_choice};

pub use admin::{AdminConfig, Listen, USUAL};
pub use deployment::{Deployment, load, load_deployment};
pub use file::read_text;
pub use fleet_settings::FleetConfig;
pub(crate) use member::{HIDDEN, MAX_NAME_BYTES, check_name};
pub use member::{Member, summarize_problems};
pub use member_list::MemberList;
pub(crate) use model::SourceSection;
pub use model::{AdapterSection, Config, OpenSink, SinkConfig};
pub use parse::Requirement;
pub use rules::is_rule_key;
pub use sections::{
    ListenConfig, LogConfig, LogFormat, RelayConfig, SpanRelation, TraceConfig, check_level,
};
pub use serve::ServeSettings;
pub use template::FleetTemplate;
pub use typed::{normalize_level, parse_listen, parse_start};

/// Returns `env:` in place of a missing `postrider.toml`, if variables hold settings.
pub fn choose_file(file: PathBuf) -> PathBuf {
    let is_missing = file.ends_with("postrider.toml") && matches!(file.try_exists(), Ok(false));
    if is_missing && environment::has_settings() { ENVIRONMENT.into() } else { file }
}

/// Lets the adapter of each source in the file prepare the process. The Cosmos DB adapter, for
/// example, may execute the program again. Call this before any thread is started.
///
/// # Errors
/// When the kind must execute the program again, and that fails.
pub fn prepare_process(kinds: Kinds, file: &Path) -> postrider_core::Result<()> {
    // A pipe can be read only once, so it is not read here, and every kind prepares the process.
    let is_pipe = file == Path::new(file::STANDARD_INPUT) || (file.exists() && !file.is_file());
    let text = if is_pipe { None } else { read_text(file, Requirement::Source).ok() };
    let document: toml::Table = text.and_then(|text| text.parse().ok()).unwrap_or_default();
    let routes = document.get("route").and_then(toml::Value::as_array).into_iter().flatten();
    let control = document.get("fleet").and_then(|fleet| fleet.get(sections::CONTROL));
    let others = routes.filter_map(|route| route.get("source")).chain(control);
    for source in [document.get("source")].into_iter().chain(others.map(Some)) {
        let source = source.and_then(toml::Value::as_table);
        let named = source.and_then(|source| source.get(sections::KIND)?.as_str());
        let named =
            named.and_then(|name| find_choice(name, kinds.sources.iter().map(|one| one.name)));
        let possible = kinds.sources.iter().filter(|kind| is_pipe || named == Some(kind.name));
        possible.filter_map(|kind| kind.adapter).try_for_each(|one| one.prepare_process(source))?;
    }
    Ok(())
}

/// Returns the configuration for `--source PATH`: a database of this kind and all defaults.
///
/// # Errors
/// When the path is invalid.
pub fn from_source_path(kinds: Kinds, kind: &str, path: &str) -> Result<Config, Problems> {
    let escaped = toml::Value::from(path).to_string();
    let text = format!("[source]\nkind = {kind:?}\nurl = {escaped}\n");
    let name = Path::new("--source");
    let config = from_text(kinds, &text, name, Requirement::Source);
    // The text is generated, so its line numbers and keys would mislead the user.
    config.map_err(|problems| {
        let plain = |one: &Problem| Problem::of_file(one.text.clone());
        Problems::new(name, problems.list().iter().map(plain).collect())
    })
}

/// Parses a configuration that the program wrote itself. Messages use `name` as the file's name.
///
/// # Errors
/// As [`load`].
pub fn from_text(
    kinds: Kinds,
    text: &str,
    name: impl AsRef<Path>,
    requirement: Requirement,
) -> Result<Config, Problems> {
    let file = name.as_ref();
    let input = parse::Input { kinds, text, file, requirement, lookup: Lookup::Resolve };
    input.parse_route(input.start_reader().parse()?, parse::Role::Single)
}
