//! The configuration file: `postrider.toml`.
//!
//! What lives here: loading a `Config` from a path. What does not: the keys of one store or sink
//! (its own `config.rs`).
//! Invariant: a `Config` exists only if every value in it is valid, and loading contacts no server.

mod admin;
mod changes;
#[cfg(test)]
mod declarations;
mod differences;
mod effective;
mod environment;
mod model;
mod parse;
mod rules;
pub mod schema;
mod sections;
mod serve;
mod typed;
pub mod upgrade;
mod weak;

use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use postrider_adapter::Kinds;
use postrider_core::codes;
use postrider_settings::{ENVIRONMENT, Lookup, Problem, Problems, decode_text, find_choice};

pub use admin::{AdminConfig, Listen, USUAL};
pub use model::{AdapterSection, Config, OpenSink, SinkConfig};
pub use parse::Requirement;
pub use rules::is_rule_key;

pub use sections::{
    ListenConfig, LogConfig, LogFormat, RelayConfig, SpanRelation, TraceConfig, check_level,
};
pub use serve::ServeSettings;
pub use typed::{normalize_level, parse_listen, parse_start};

/// Longest configuration: more than anybody writes, and little to hold.
const MAX_FILE_BYTES: u64 = 1024 * 1024;

/// The name that stands in place of a file for standard input.
const STANDARD_INPUT: &str = "-";

/// Returns `env:` in place of a missing `postrider.toml`, if variables hold settings.
pub fn choose_file(file: PathBuf) -> PathBuf {
    let is_missing = file.ends_with("postrider.toml") && matches!(file.try_exists(), Ok(false));
    if is_missing && !environment::list_variables().is_empty() { ENVIRONMENT.into() } else { file }
}

/// Reads, parses and checks the file. `-` is standard input, and `env:` the environment.
///
/// # Errors
/// All problems at once, each with its place, key and remedy.
pub fn load(
    kinds: Kinds,
    file: &Path,
    requirement: Requirement,
    lookup: Lookup,
) -> Result<Config, Problems> {
    let text = read_text(file, requirement).map_err(|problems| {
        // Without a file, such variables were probably meant as the configuration.
        let notices = environment::describe_misspelt("").into_iter();
        let hints = notices.map(|one| Problem { place: None, key: String::new(), text: one.text });
        Problems::new(file, problems.list().iter().cloned().chain(hints).collect())
    })?;
    let mut config = parse::parse(kinds, &text, file, requirement, lookup)?;
    config.weak.extend(environment::describe_misspelt(&text));
    if file == Path::new(ENVIRONMENT) {
        config.weak.retain(|notice| notice.code != Some(codes::CONFIG_SECRET));
    } else {
        environment::check_unused(file, &text)?;
    }
    Ok(config)
}

/// Lets the file's kind of source prepare the program, which must not have started a thread yet.
///
/// # Errors
/// When the kind needs the program to start again, and it can't.
pub fn prepare_process(kinds: Kinds, file: &Path) -> postrider_core::Result<()> {
    // A pipe can be read only once, so it may hold any kind.
    let is_pipe = file == Path::new(STANDARD_INPUT) || (file.exists() && !file.is_file());
    let text = if is_pipe { None } else { read_text(file, Requirement::Source).ok() };
    let document: toml::Table = text.and_then(|text| text.parse().ok()).unwrap_or_default();
    let source = document.get("source").and_then(toml::Value::as_table);
    let named = source.and_then(|source| source.get(sections::KIND)?.as_str());
    let named = named.and_then(|name| find_choice(name, kinds.sources.iter().map(|one| one.name)));
    let possible = kinds.sources.iter().filter(|kind| is_pipe || named == Some(kind.name));
    possible.filter_map(|kind| kind.adapter).try_for_each(|one| one.prepare_process(source))
}

/// Reads the file's text.
///
/// # Errors
/// When the file is missing, unreadable, too large or not Unicode.
pub fn read_text(file: &Path, requirement: Requirement) -> Result<String, Problems> {
    if file == Path::new(ENVIRONMENT) {
        return environment::format_toml(&environment::list_variables());
    }
    let bytes = read(file).map_err(|error| explain_unreadable(file, requirement, &error))?;
    // TOML takes the line ends of Windows, and `config upgrade` keeps them.
    let mend = |text: String| if text.contains('\n') { text } else { text.replace('\r', "\n") };
    decode_text(&bytes).map(mend).map_err(|place| {
        let problem = Problem {
            place: Some(place),
            key: String::new(),
            text: "invalid UTF-8 at this position; save the file as UTF-8".to_owned(),
        };
        Problems::new(file, vec![problem])
    })
}

/// Returns the configuration for `--source PATH`: a database of this kind and all defaults.
///
/// # Errors
/// When the path is invalid.
pub fn from_source_path(kinds: Kinds, kind: &str, path: &str) -> Result<Config, Problems> {
    let escaped = toml::Value::from(path).to_string();
    let text = format!("[source]\nkind = {kind:?}\nurl = {escaped}\n");
    let name = Path::new("--source");
    let config = parse::parse(kinds, &text, name, Requirement::Source, Lookup::Resolve);
    // Lines and keys of a text that nobody wrote would only mislead.
    config.map_err(|problems| {
        let plain = |problem: &Problem| Problem {
            place: None,
            key: String::new(),
            text: problem.text.clone(),
        };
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
    parse::parse(kinds, text, name.as_ref(), requirement, Lookup::Resolve)
}

fn read(file: &Path) -> std::io::Result<Vec<u8>> {
    /// Kept for a reload, because it can be read only once.
    static INPUT: OnceLock<Vec<u8>> = OnceLock::new();
    if file != Path::new(STANDARD_INPUT) {
        return read_bounded(std::fs::File::open(file)?);
    }
    let bytes = INPUT.get().cloned().map_or_else(|| read_bounded(std::io::stdin()), Ok)?;
    Ok(INPUT.get_or_init(|| bytes).clone())
}

/// Reads the whole file, or refuses one that is too large, such as a database.
fn read_bounded(file: impl Read) -> std::io::Result<Vec<u8>> {
    let mut text = Vec::new();
    file.take(MAX_FILE_BYTES + 1).read_to_end(&mut text)?;
    if text.len() as u64 > MAX_FILE_BYTES {
        let text = format!(
            "the file is larger than the limit of {MAX_FILE_BYTES} bytes; choose another file \
             with --config"
        );
        return Err(std::io::Error::new(std::io::ErrorKind::FileTooLarge, text));
    }
    Ok(text)
}

fn explain_unreadable(file: &Path, requirement: Requirement, error: &std::io::Error) -> Problems {
    let text = match (error.kind(), requirement) {
        (std::io::ErrorKind::NotFound, Requirement::Source) => {
            "there is no such file; create it (see postrider config --help), choose another file \
             with --config, or give a SQLite database with --source"
                .to_owned()
        }
        (std::io::ErrorKind::NotFound, Requirement::SourceAndSinks | Requirement::Serve) => {
            "there is no such file; create it (see postrider config --help), or choose another \
             file with --config"
                .to_owned()
        }
        _ => format!("can't be read: {error}"),
    };
    Problems::new(file, vec![Problem { place: None, key: String::new(), text }])
}
