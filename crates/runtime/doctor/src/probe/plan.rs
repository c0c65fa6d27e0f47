//! Derives the probe's configuration from the user's, and removes what the probe has created.
//!
//! Invariant: planning connects to nothing, and the derived configuration must pass the same checks
//! as any configuration file.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use postrider_adapter::{ProbeRequest, ScratchSettings, run_bounded};
use postrider_core::Error;
use postrider_host::config::{self, Config, Requirement, SinkConfig};
use postrider_host::error::Usage;
use toml::{Table, Value};

use super::report::Report;
use crate::sink::format_sink_subject;

/// What the user asks of a probe.
#[derive(Clone)]
pub struct ProbeOptions {
    /// Test destinations, each as `SINK=DESTINATION`.
    pub to: Vec<String>,
    /// Empty containers for the events and for the leases, for a store in which the probe does not
    /// create them.
    pub containers: Option<(String, String)>,
    /// The number of events for measuring the throughput.
    pub events: u64,
    /// A step fails when no event is confirmed for this long.
    pub timeout: Duration,
    /// Whether this run only cleans up after an earlier probe of the same name.
    pub is_removal: bool,
}

/// What the probe will do.
pub struct Plan {
    /// The name of the probe's schema, slot, group, streams and folders.
    pub name: String,
    /// The flag that selects the probed route or member, with a leading space. Empty for a file
    /// with a single route.
    selection: String,
    pub(super) args: ProbeOptions,
    /// The user's configuration with the probe's outbox and destinations.
    pub(super) config: Config,
    /// The TOML that `config` was parsed from.
    table: Table,
    pub(super) source: Target,
    /// The test destinations, in the order of `config.sinks`.
    pub(super) sinks: Vec<Target>,
    /// The sinks that have no test destination.
    pub(super) left_out: Vec<SinkConfig>,
    /// All sinks as the user has configured them.
    pub(super) real_sinks: Vec<SinkConfig>,
}

/// The probe's outbox, or one of its test destinations.
pub(super) struct Target {
    pub(super) subject: String,
    pub(super) folder: Option<PathBuf>,
    /// Whether the probe creates and removes the target. Otherwise the user has named an existing
    /// target.
    pub(super) is_own: bool,
    remains: Option<String>,
}

/// Changes a source's or sink's TOML table as `scratch` says, so that it names the test outbox or a
/// test destination. Returns a description of that outbox or destination.
fn apply(table: &mut Table, scratch: ScratchSettings, subject: String, is_own: bool) -> Target {
    table.retain(|key, _| !scratch.unset.contains(&key));
    table.extend(scratch.set.into_iter().map(|(key, value)| (key.to_owned(), value)));
    Target { subject, folder: scratch.folder, is_own, remains: scratch.remains }
}

/// Returns the sinks and destinations of `--to`. No error repeats a destination: it may be a URL.
fn parse_destinations<'a>(real: &Config, flags: &'a [String]) -> Result<Vec<(&'a str, &'a str)>> {
    let names: Vec<_> = real.sinks.iter().map(|sink| sink.options.name.as_str()).collect();
    let parse = |flag: &'a String| {
        let pair = flag.split_once('=').filter(|(sink, to)| names.contains(sink) && !to.is_empty());
        let Some((sink, to)) = pair else {
            return Err(Usage(format!(
                "--to: use the form SINK=DESTINATION; the sinks are {names:?}"
            )));
        };
        let is_indirect = to.contains('{') || to.starts_with("env:") || to.starts_with("file:");
        if is_indirect {
            return Err(Usage(format!(
                "--to {sink}: give a literal destination name, without placeholders or references"
            )));
        }
        let normalise = |text: &str| text.trim().trim_matches('/').to_ascii_lowercase();
        let sinks = real.sinks.iter().map(|sink| &sink.chosen);
        let mut taken = sinks.flat_map(|sink| sink.adapter.list_destinations(&sink.section));
        if taken.any(|taken| normalise(&taken) == normalise(to)) {
            return Err(Usage(format!(
                "--to {sink}: real events go to this destination; choose another one"
            )));
        }
        Ok((sink, to))
    };
    Ok(flags.iter().map(parse).collect::<Result<_, _>>()?)
}

impl Plan {
    /// Plans a probe of the user's configuration.
    ///
    /// # Errors
    /// When the flags do not fit the configuration.
    pub fn new(real: &Config, args: &ProbeOptions, name: String) -> Result<Self> {
        real.require_outbox("probe")?;
        let mut file = real.read_as_single()?;
        let mut take = |key| file.remove(key).and_then(|value| value.as_table().cloned());
        let mut source_table = take("source").unwrap_or_default();
        let mut relay = take("relay").unwrap_or_default();
        let containers = args.containers.as_ref().map(|(events, leases)| (&**events, &**leases));
        let request = ProbeRequest { name: &name, containers, is_removal: args.is_removal };
        let scratch = real.source.adapter.plan_probe(&real.source.section, &request);
        let scratch = scratch.map_err(|error| Usage(error.chain()))?;
        let is_own = scratch.remains.is_none();
        let source = apply(&mut source_table, scratch, "source".to_owned(), is_own);
        relay.insert("group".to_owned(), name.as_str().into());
        relay.insert("retention".to_owned(), "off".into());

        let named = parse_destinations(real, &args.to)?;
        let written = file.get("sink").and_then(Value::as_array).into_iter().flatten();
        let mut tables = Vec::new();
        let mut sinks = Vec::new();
        let mut left_out = Vec::new();
        for (index, (sink, table)) in real.sinks.iter().zip(written).enumerate() {
            let sink_name = sink.options.name.as_str();
            let to = named.iter().find(|(one, _)| *one == sink_name).map(|(_, to)| *to);
            // The name depends only on the sink's index, so that `--remove` finds it without
            // `--to`.
            let own_name = format!("{name}_{index}");
            let scratch = match to {
                Some(to) => sink.chosen.adapter.plan_probe_to(&own_name, to).map(Some),
                None => sink.chosen.adapter.plan_own_probe(&sink.chosen.section, &own_name),
            };
            let Some(mut scratch) = scratch.map_err(|error| Usage(error.chain()))? else {
                left_out.push(sink.clone());
                continue;
            };
            scratch.set.extend([("name", own_name.into()), ("from", "oldest".into())]);
            let risks = Vec::from_iter(sink.list_risks().iter().map(|code| code.id));
            if to.is_some() && !risks.is_empty() {
                // Only test events go there. A refusal would advise to weaken the real sink.
                scratch.set.push((postrider_core::safety::ACCEPT_KEY, risks.into()));
            }
            let mut table = table.as_table().cloned().unwrap_or_default();
            // A filter would drop the probe's events, and a rate limit would cap the measured rate.
            table.retain(|key, _| !config::is_rule_key(key));
            sinks.push(apply(&mut table, scratch, format_sink_subject(sink), to.is_none()));
            tables.push(Value::Table(table));
        }
        if sinks.is_empty() && !args.is_removal && !left_out.is_empty() {
            return Err(Usage(explain_left_out(&left_out[0])).into());
        }
        let sections =
            [("source", source_table.into()), ("relay", relay.into()), ("sink", tables.into())];
        let table: Table =
            sections.map(|(key, value)| (key.to_owned(), value)).into_iter().collect();
        let config = parse(&table, real)?;
        let real_sinks = real.sinks.clone();
        let args = args.clone();
        let selection = real.format_selection();
        Ok(Self { name, selection, args, config, table, source, sinks, left_out, real_sinks })
    }

    /// Returns the command that removes what this probe has left.
    pub fn format_removal(&self) -> String {
        let Self { name, selection, .. } = self;
        match &self.config.file {
            file if file == Path::new("postrider.toml") => {
                format!("postrider probe{selection} --remove {name}")
            }
            file => format!("postrider probe --config {file:?}{selection} --remove {name}"),
        }
    }

    /// Returns the configuration with another value for one setting of one sink.
    pub(super) fn vary_sink(&self, index: usize, key: &str, value: &str) -> Option<Config> {
        let mut table = self.table.clone();
        let sink = table.get_mut("sink")?.get_mut(index)?.as_table_mut()?;
        sink.insert(key.to_owned(), value.into());
        parse(&table, &self.config).ok()
    }

    /// Removes what the probe has created, also after a failure. With `--remove`, it tries the test
    /// outbox and every test destination, and not only those that this run has begun to create.
    pub async fn clean_up(&self, report: &mut Report) {
        let source = &self.config.source;
        let name = &self.name;
        let removal = source.adapter.remove_probe(&source.section, name);
        self.remove(&self.source, removal, report).await;
        for (target, sink) in self.sinks.iter().zip(&self.config.sinks) {
            let section = &sink.chosen.section;
            let removal =
                sink.chosen.adapter.remove_destination(section, sink.options.name.as_str());
            self.remove(target, removal, report).await;
        }
    }

    async fn remove(
        &self,
        target: &Target,
        removal: impl Future<Output = postrider_core::Result<()>>,
        report: &mut Report,
    ) {
        if !self.args.is_removal && !report.touched.contains(&target.subject) {
            return;
        }
        if !target.is_own {
            report.remains.extend(target.remains.clone());
            return;
        }
        let result = match target.folder.as_ref().map(std::fs::remove_dir_all) {
            None => run_bounded(removal).await,
            Some(Err(cause)) if cause.kind() != std::io::ErrorKind::NotFound => {
                Err(Error::permanent("remove the folder").with_source(cause))
            }
            Some(_) => Ok(()),
        };
        match result {
            Ok(()) => report.pass("clean-up", &target.subject, "removed what the probe created"),
            Err(error) => {
                let remedy = format!("correct this, then run {}", self.format_removal());
                report.fail("clean-up", &target.subject, error.chain(), remedy);
            }
        }
    }
}

/// Says why a sink gets no events, and how to change that.
pub(super) fn explain_left_out(sink: &SinkConfig) -> String {
    let kind = sink.chosen.kind;
    let sink = &sink.options.name;
    format!(
        "the probe can't create a destination of kind {kind}, and never uses the real one; create \
         a test destination, and add --to {sink}=DESTINATION"
    )
}

fn parse(table: &Table, like: &Config) -> Result<Config> {
    // `--remove` may have no sink to clean up.
    let has_sinks = table.get("sink").and_then(|sinks| sinks.get(0)).is_some();
    let requirement = if has_sinks { Requirement::SourceAndSinks } else { Requirement::Source };
    config::from_text(like.kinds, &table.to_string(), &like.file, requirement)
        .map_err(describe_problems)
}

/// Describes the problems of the probe's configuration. Line numbers are left out, because they
/// refer to generated text.
pub(super) fn describe_problems(problems: postrider_settings::Problems) -> anyhow::Error {
    let texts = problems.list().iter().map(|problem| format!("{}: {}", problem.key, problem.text));
    let texts: Vec<_> = texts.collect();
    Usage(format!("the probe's destinations are invalid: {}", texts.join("; "))).into()
}
