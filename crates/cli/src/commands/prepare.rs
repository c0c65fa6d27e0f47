//! The first steps that commands share: loading the configuration, and starting a runtime.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use postrider_host::config::{self as configuration, Config, Deployment, Requirement};
use postrider_host::error::Usage;
use postrider_kinds::{FILE_KIND, KINDS};
use postrider_relay::Placement;
use postrider_settings::Lookup;
use postrider_telemetry::logging::{self, Tracing};

use crate::args::{GlobalArgs, SelectionArgs};
use crate::exit::flag_if_operator_required;

/// Returns the value of `--route` or `--member`. Either flag may name a route or a member.
///
/// # Errors
/// When both flags are given. Clap does not detect that if the subcommand stands between them.
pub(super) fn find_selection(global: &GlobalArgs) -> Result<Option<&str>, Usage> {
    if global.route.is_some() && global.member.is_some() {
        return Err(Usage("give either --route or --member, not both".to_owned()));
    }
    Ok(global.route.as_deref().or(global.member.as_deref()))
}

/// Loads the configuration file, or builds a configuration from `--source`. A route or member that
/// the flags select is returned as [`Deployment::Single`].
///
/// # Errors
/// When the file is invalid, the name is unknown, or `--source` is used where sinks are needed.
pub(super) fn load_selected(global: &GlobalArgs, requirement: Requirement) -> Result<Deployment> {
    let name = find_selection(global)?;
    let Some(path) = &global.source else {
        return load_file(&global.config, name, requirement, Lookup::Resolve);
    };
    if !requirement.is_source_enough() {
        let text =
            "this command needs sinks, which --source cannot define; use a configuration file";
        return Err(Usage(text.to_owned()).into());
    }
    let config = configuration::from_source_path(KINDS, FILE_KIND, path)?;
    select(Deployment::Single(Box::new(config)), name)
}

/// As [`load_selected`], for a command that also takes `--all-members` and `--label`.
///
/// # Errors
/// As [`load_selected`], and when those flags are given for a single database.
pub(super) fn load_members(
    global: &GlobalArgs,
    selection: &SelectionArgs,
    requirement: Requirement,
) -> Result<Deployment> {
    let deployment = load_selected(global, requirement)?;
    if selection.is_given() && matches!(deployment, Deployment::Single(_)) {
        let text = "--all-members and --label need a file with [[route]] or [fleet], and do not go \
            with --route or --member";
        return Err(Usage(text.to_owned()).into());
    }
    Ok(deployment)
}

/// Loads a configuration file. With `name`, returns only that route or member.
///
/// # Errors
/// When the file is invalid, or the name is unknown.
pub(super) fn load_file(
    file: &Path,
    name: Option<&str>,
    requirement: Requirement,
    lookup: Lookup,
) -> Result<Deployment> {
    match (configuration::load_deployment(KINDS, file, requirement, lookup), name) {
        // The selected route does not need the other routes' secrets, so try to load it alone. That
        // reads the file again, which a pipe does not allow.
        (Err(problems), Some(name)) if file.is_file() || !file.exists() => {
            let route = configuration::load(KINDS, file, Some(name), requirement, lookup);
            Ok(Deployment::Single(Box::new(route.map_err(|_| problems)?)))
        }
        (loaded, _) => select(loaded?, name),
    }
}

fn select(deployment: Deployment, name: Option<&str>) -> Result<Deployment> {
    let Some(name) = name else { return Ok(deployment) };
    let file = deployment.process().file.display();
    let config = match &deployment {
        Deployment::Single(_) => bail!(Usage(format!(
            "{file} has no [[route]] and no [fleet]; leave out --route and --member"
        ))),
        Deployment::Routes(routes) => {
            let found = routes.iter().find(|route| route.route() == Some(name)).cloned();
            let known = list_routes(routes);
            found.ok_or_else(|| Usage(format!("{file} has no route {name:?}; it has {known}")))?
        }
        Deployment::Fleet(fleet) => run_future(fleet.find_member(name))?,
    };
    Ok(Deployment::Single(Box::new(config)))
}

fn list_routes(routes: &[Config]) -> String {
    Vec::from_iter(routes.iter().filter_map(Config::route)).join(", ")
}

/// Returns the configuration for a command that works on one database.
///
/// # Errors
/// When the file has several routes or a fleet, and neither `--route` nor `--member` selects one
/// database.
pub(super) fn require_single(deployment: Deployment) -> Result<Config> {
    if let Deployment::Single(config) = deployment {
        return Ok(*config);
    }
    let remedy = describe_selection(&deployment);
    bail!(Usage(format!("this command works on one database at a time; {remedy}")))
}

/// Says how to select one of several routes or members.
pub(super) fn describe_selection(deployment: &Deployment) -> String {
    if let Deployment::Routes(routes) = deployment {
        return format!("add --route with one of {}", list_routes(routes));
    }
    "add --member NAME; postrider status --all lists them".to_owned()
}

/// Returns the configuration of the database through which a fleet's relays coordinate, if there is
/// one. Its `group` is set to the group in which the relays lease their shares of the members
/// (`[fleet] slots`).
///
/// # Errors
/// When the name of the group in which the relays lease their shares would be too long.
pub(super) fn find_control(deployment: &Deployment) -> Result<Option<Config>> {
    let Deployment::Fleet(fleet) = deployment else { return Ok(None) };
    let Some(mut control) = fleet.control.clone() else { return Ok(None) };
    control.group = Placement::name_group(&control.group, fleet.settings.slots)?;
    Ok(Some(control))
}

/// Loads the configuration for a command that needs only one source: the file, or `--source`.
///
/// # Errors
/// As [`load_selected`] and [`require_single`].
pub(super) fn load_source_config(global: &GlobalArgs) -> Result<Config> {
    require_single(load_selected(global, Requirement::Source)?)
}

/// Loads the configuration file for a command that needs one source and its sinks.
///
/// # Errors
/// As [`load_selected`] and [`require_single`].
pub(super) fn load_full_config(global: &GlobalArgs) -> Result<Config> {
    require_single(load_selected(global, Requirement::SourceAndSinks)?)
}

/// Runs a command that lasts until a signal, with the configured logs and traces.
///
/// # Errors
/// When the command fails. An error that no restart corrects gets its own exit code.
pub(super) fn run_until_stopped(
    config: &Config,
    command: impl AsyncFnOnce(&Arc<Tracing>) -> Result<()>,
) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new().context("start the runtime")?;
    let result = runtime.block_on(async {
        // Start logging within the runtime, because the trace exporter may need the runtime.
        let tracing = Arc::new(logging::start(&config.log, Some(&config.trace))?);
        let result = command(&tracing).await.map_err(flag_if_operator_required);
        let _ = tokio::task::spawn_blocking(move || tracing.finish()).await;
        result
    });
    runtime.shutdown_timeout(Duration::from_secs(1));
    result
}

/// Runs a short command's future; warnings go to standard error.
///
/// # Errors
/// When the runtime can't start, or the future fails.
pub(super) fn block_on<T>(future: impl Future<Output = Result<T>>) -> Result<T> {
    let tracing = logging::start_quiet()?;
    let result = run_future(future);
    tracing.finish();
    result
}

/// Runs a future on a runtime of its own.
///
/// # Errors
/// When the runtime can't start, or the future fails.
pub(super) fn run_future<T>(future: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("start the runtime")?;
    let result = runtime.block_on(future);
    // A blocking call that hangs, for example on a locked file, must not keep the process alive.
    runtime.shutdown_timeout(Duration::from_secs(1));
    result
}
