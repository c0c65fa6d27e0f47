//! `config new`: writes a short configuration from a database's address and a destination's.
//!
//! Invariant: only a file that `config check` accepts is written, and never over another. An
//! address that may hold a secret is written as a reference, and is not printed.

mod address;

use std::fs::File;
use std::io::Write;
use std::path::Path;

use anyhow::{Context, Result, bail};
use postrider_adapter::{NewSettings, NewSink, SinkProfile};
use postrider_core::codes;
use postrider_host::config::{Requirement, from_text};
use postrider_host::error::Usage;
use postrider_kinds::{KINDS, find_sink_profile};
use postrider_settings::{ENVIRONMENT, Lookup, Problems, has_reference, resolve_reference};
use serde_json::json;
use toml::{Table, Value};

use crate::args::NewConfigArgs;
use crate::output::{Output, TextStyle, print_note};

const SET_USAGE: &str = "--set takes source.KEY=VALUE or sink.KEY=VALUE; quote a list or a table, \
    as in 'sink.include_topics=[\"a\", \"b\"]' or 'sink.headers={ authorization = \"env:TOKEN\" }'";

/// What differs between the two sections of the file.
struct Side {
    section: &'static str,
    argument: &'static str,
    find_kind: fn(&str) -> Option<&'static str>,
    /// The remedy for an address whose kind is unknown.
    forms: &'static str,
}

const SOURCE: Side = Side {
    section: "source",
    argument: "DATABASE",
    find_kind: address::find_source_kind,
    forms: "give the database first, as a URL with its scheme",
};
const SINK: Side = Side {
    section: "sink",
    argument: "DESTINATION",
    find_kind: address::find_sink_kind,
    forms: "give a URL with its scheme, such as kafka://HOST:9092, nats://HOST or https://HOST/PATH",
};

/// Writes the file, and prints it.
///
/// # Errors
/// When the file exists or can't be written, or the arguments give no usable configuration.
pub(super) fn run(file: &Path, args: &NewConfigArgs, output: Output) -> Result<()> {
    let shown = file.display().to_string();
    if [ENVIRONMENT, "-"].contains(&shown.as_str()) {
        let text = "the configuration comes from POSTRIDER_ variables or standard input; unset \
                    the variables, or name a file with --config";
        bail!(Usage(text.to_owned()));
    }
    if file.symlink_metadata().is_ok() {
        bail!(Usage(format!("{shown} exists already; edit it, or name a new file with --config")));
    }
    if !args.surplus.is_empty() {
        bail!(Usage("there are more than two addresses; quote one that has spaces".to_owned()));
    }
    let folder = file.parent().unwrap_or(Path::new(""));
    let (of_source, of_sink) = parse_settings(&args.set)?;
    let source = SOURCE.format_section(args.database.trim(), of_source, folder)?;
    let sink = SINK.format_section(args.destination.trim(), of_sink, folder)?;
    let text = format!("[source]\n{source}\n[[sink]]\n{sink}");
    check_text(&text, file)?;
    let written = File::create_new(file).and_then(|mut new| new.write_all(text.as_bytes()));
    written.with_context(|| format!("write {shown}"))?;
    if output.json {
        return Ok(output.print_json_line(&json!({ "file": shown }))?);
    }
    text.split('\n').try_for_each(|line| output.print_line(line))?;
    let flag = if shown == "postrider.toml" { "" } else { ", with the same --config" };
    let next = format!("wrote {shown}; now run postrider run --init{flag}");
    Ok(output.print_styled(TextStyle::Good, next)?)
}

/// Returns the settings that `--set` gives to the source, and those that it gives to the sink.
fn parse_settings(settings: &[String]) -> Result<(Table, Table), Usage> {
    let mut source = Table::new();
    let mut sink = Table::new();
    for setting in settings {
        let (name, text) = setting.split_once('=').unwrap_or_default();
        // A template such as `{key}` is no valid TOML, and so stays a text.
        let value = match text.trim().parse::<Value>() {
            Ok(value @ (Value::Array(_) | Value::Table(_) | Value::Boolean(_))) => value,
            // The shell may have taken a list's quotes. As a text, a filter would match no event.
            _ if text.trim().starts_with('[') => return Err(Usage(SET_USAGE.to_owned())),
            _ => Value::from(text),
        };
        let is_key = |key: &str| key.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        let earlier = match name.split_once('.').filter(|(_, key)| is_key(key)) {
            Some(("source", key)) => source.insert(key.to_owned(), value),
            Some(("sink" | "sink[0]", key)) => sink.insert(key.to_owned(), value),
            _ => return Err(Usage(SET_USAGE.to_owned())),
        };
        if earlier.is_some() {
            return Err(Usage(format!("{name} is set twice; {SET_USAGE}")));
        }
    }
    Ok((source, sink))
}

impl Side {
    /// Returns the section's lines: its kind, its address, and then all other settings.
    fn format_section(&self, given: &str, mut settings: Table, folder: &Path) -> Result<String> {
        let Self { section, argument, find_kind, forms } = self;
        let refuse = |text: String| Usage(format!("{argument}: {text}"));
        let mut resolved = None;
        if address::is_reference(given) {
            resolved = resolve_reference("url", given, folder, Lookup::Resolve)
                .map_err(|why| refuse(why.into()))?;
        }
        let spelt = resolved.as_ref().map_or(given, |secret| secret.expose());
        let named = settings.remove("kind").and_then(|kind| kind.as_str().map(str::to_lowercase));
        let Some(kind) = named.as_deref().or(find_kind(spelt)) else {
            bail!(refuse(format!(
                "this form of address is unknown, or fits several kinds; {forms}, or env:NAME \
                 without a $ (see --help), or add --set {section}.kind=KIND"
            )));
        };
        if named.is_none() && kind == "sqlserver" && !address::is_only_sqlserver(spelt) {
            print_note(
                "warning: this connection string was taken for SQL Server, but PostgreSQL and \
                 MySQL have the same form; for those, delete the file, and add --set \
                 source.kind=postgres-feed or --set source.kind=mysql",
            );
        }
        let profile = find_sink_profile(kind);
        let url = match &profile {
            Some(sink) => address::respell_sink(sink, spelt).map_err(|why| refuse(why.into()))?,
            // This build lacks the sink, so its address does not matter. `check_text` names the
            // missing feature.
            None if *section == "sink" => String::new(),
            None => address::respell_source(kind, spelt),
        };
        let can_hold_secret = address::can_hold_secret(profile.as_ref(), &url);
        let written = if resolved.is_some() && url == spelt {
            given.to_owned()
        } else if can_hold_secret || has_reference(&url) || url.contains("${") {
            find_variable(&url).ok_or_else(|| {
                refuse(format!(
                    "the address may hold a secret or a variable, so it is not written to a file; \
                     export it as {argument}_URL, and give env:{argument}_URL in its place"
                ))
            })?
        } else {
            url.clone()
        };
        let key = profile.map_or("url", |sink| sink.address_key);
        if settings.contains_key(key) {
            bail!(refuse(format!("this argument sets {section}.{key}; leave that out of --set")));
        }
        let value = Value::from(written);
        let defaults = profile.map(|sink| list_defaults(kind, &sink, &url, &settings));
        for (name, value) in defaults.unwrap_or_default() {
            settings.entry(name).or_insert(value);
        }
        let rest = String::from_iter(settings.iter().map(|(key, it)| format!("{key} = {it}\n")));
        Ok(format!("kind = {}\n{key} = {value}\n{rest}", Value::from(kind)))
    }
}

/// Returns a reference to a variable with this value, so that `"$DATABASE_URL"` works too.
fn find_variable(text: &str) -> Option<String> {
    let found = std::env::vars_os().filter(|(name, value)| name != "_" && value == text);
    let name = found.filter_map(|(name, _)| name.into_string().ok()).min()?;
    Some(format!("env:{name}"))
}

/// Returns a new sink's name, and the settings that its adapter gives it.
fn list_defaults(kind: &str, profile: &SinkProfile, url: &str, given: &Table) -> NewSettings {
    let sink = NewSink { is_private: address::is_private(url), given };
    let mut defaults = (profile.list_defaults)(&sink);
    // This is also the default. Written out, it is less likely to be changed for a second sink.
    defaults.push(("name", Value::from(kind)));
    defaults
}

/// Refuses a text that `config check` would refuse, or in which it would find a secret.
fn check_text(text: &str, file: &Path) -> Result<(), Usage> {
    let explain = |problems: Problems| {
        let lines = problems.list().iter().map(|one| format!("{}: {}", one.key, one.text));
        Usage(format!(
            "no file was written: {} (if a setting is missing, add --set source.KEY=VALUE or \
             --set sink.KEY=VALUE)",
            Vec::from_iter(lines).join("; ")
        ))
    };
    let config = from_text(KINDS, text, file, Requirement::SourceAndSinks).map_err(explain)?;
    config.build_sinks().map_err(explain)?;
    if config.list_weak_settings().iter().any(|notice| notice.code == Some(codes::CONFIG_SECRET)) {
        let text = "no file was written, because it would hold a secret; give each secret as \
                    env:NAME or file:PATH";
        return Err(Usage(text.to_owned()));
    }
    Ok(())
}
