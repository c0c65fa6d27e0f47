//! `run`: runs routes or a fleet, with signal handling, the admin listener and systemd
//! notifications.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::FutureExt;
use futures_util::future::join_all;
use postrider_console::{Handle, admin};
use postrider_host::config::{Config, Deployment, Requirement};
use postrider_host::{Fleet, Route, RouteOptions};
use postrider_relay::Remaining;
use postrider_telemetry::logging::Tracing;
use postrider_telemetry::metrics::{Metrics, export_members};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span};

use super::prepare::{load_selected, require_single, run_until_stopped};
use crate::args::{GlobalArgs, RunArgs};
use crate::report::report_error;
use crate::{exit, failpoints, signals, systemd};

/// Delivers until SIGTERM or SIGINT, or with `--once` until nothing is pending.
///
/// # Errors
/// When the configuration is invalid, the source is not ready, a listener can't be bound, or the
/// relay fails.
pub(super) fn run(global: &GlobalArgs, args: &RunArgs) -> Result<ExitCode> {
    let mut options = RouteOptions::default();
    options.init = args.init;
    options.wait = args.wait;
    options.admin = args.admin;
    options.has_deadline = args.timeout.is_some();
    // One route starts or fails with its process. Several need a supervisor, which starts, restarts
    // and stops each by itself.
    match load_selected(global, Requirement::SourceAndSinks)? {
        Deployment::Routes(routes) if args.once => run_once(routes, &options, args.timeout),
        other if args.once => run_once(vec![require_single(other)?], &options, args.timeout),
        Deployment::Single(config) => run_route(*config, &options),
        several => run_fleet(several, options),
    }
}

fn build_route(config: Config, options: &RouteOptions) -> Result<Route> {
    let mut options = options.clone();
    options.name = config.route().map(str::to_owned);
    Route::new(config, options)
}

fn run_route(config: Config, options: &RouteOptions) -> Result<ExitCode> {
    let route = build_route(config, options)?;
    failpoints::arm_failpoint()?;
    let config = route.handle().config.borrow().clone();
    run_until_stopped(&config, async |tracing| {
        let mut route = route.with_observer(Arc::clone(tracing) as _);
        let process = Process::start(route.handle().into())?;
        route.prepare().await?;
        process.serve(tracing, |_, stop| route.run(stop)).await
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Runs the routes concurrently until nothing is pending. It binds no listener, so that several
/// runs may overlap.
fn run_once(
    configs: Vec<Config>,
    options: &RouteOptions,
    timeout: Option<Duration>,
) -> Result<ExitCode> {
    let routes = configs.into_iter().map(|config| build_route(config, options));
    let routes = routes.collect::<Result<Vec<_>>>()?;
    failpoints::arm_failpoint()?;
    let config = routes[0].handle().config.borrow().clone();
    let mut remaining = Remaining::Nothing;
    let mut is_duty_left = false;
    run_until_stopped(&config, async |tracing| {
        let mut tasks = JoinSet::new();
        let stop = signals::stop_token(&mut tasks)?;
        if let Some(timeout) = timeout {
            let stop = stop.clone();
            tasks.spawn(tokio::time::sleep(timeout).map(move |()| stop.cancel()));
        }
        tracing.export_metrics(&postrider_telemetry::metrics::install()?);
        let runs = routes.into_iter().map(|route| {
            let name = route.handle().config.borrow().route().map(str::to_owned);
            let span = name.as_ref().map(|route| tracing::error_span!("route", route));
            let run = route.with_observer(Arc::clone(tracing) as _).run_once(stop.clone());
            run.instrument(span.unwrap_or_else(Span::none)).map(|result| match name {
                Some(name) => result.with_context(|| format!("run route {name}")),
                None => result,
            })
        });
        let mut failure = None;
        for result in join_all(runs).await {
            match result {
                Ok(report) => {
                    remaining = remaining.max(report.remaining);
                    is_duty_left |= !report.undone.is_empty();
                }
                Err(error) => failure.replace(error).iter().for_each(report_error),
            }
        }
        failure.map_or(Ok(()), Err)
    })?;
    Ok(match remaining {
        Remaining::Events => exit::EVENTS_LEFT.into(),
        _ if is_duty_left => exit::DUTY_LEFT.into(),
        Remaining::Nothing => ExitCode::SUCCESS,
        Remaining::DeadLetters => exit::DEAD_LETTERS_LEFT.into(),
    })
}

fn run_fleet(deployment: Deployment, options: RouteOptions) -> Result<ExitCode> {
    let with_series = match &deployment {
        Deployment::Fleet(fleet) => fleet.settings.metric_members,
        _ => usize::MAX,
    };
    let fleet = Fleet::new(deployment, options)?;
    failpoints::arm_failpoint()?;
    let config = fleet.handle().config.borrow().clone();
    run_until_stopped(&config, async |tracing| {
        let fleet = fleet.with_observer(Arc::clone(tracing) as _);
        let process = Process::start(fleet.handle().into())?;
        let deliver = |metrics: &Metrics, stop| {
            export_members(metrics, fleet.handle(), with_series);
            fleet.run(stop)
        };
        process.serve(tracing, deliver).await
    })?;
    Ok(ExitCode::SUCCESS)
}

/// The background tasks of `run`: signal handlers, the admin listener and systemd notifications.
struct Process {
    handle: Handle,
    tasks: JoinSet<()>,
    stop: CancellationToken,
}

impl Process {
    /// Listens for signals.
    fn start(handle: Handle) -> Result<Self> {
        let mut tasks = JoinSet::new();
        let reloaded = handle.clone();
        signals::on_hangup(&mut tasks, move || reloaded.request_reload())?;
        let stop = signals::stop_token(&mut tasks)?;
        Ok(Self { handle, tasks, stop })
    }

    /// Runs the admin listener and the systemd notifications while `deliver` runs.
    async fn serve<F: Future<Output = Result<()>>>(
        self,
        tracing: &Tracing,
        deliver: impl FnOnce(&Metrics, CancellationToken) -> F,
    ) -> Result<()> {
        let Self { handle, mut tasks, stop } = self;
        let config = handle.config().borrow().clone();
        let metrics = postrider_telemetry::metrics::install()?;
        tracing.export_metrics(&metrics);
        let delivery = deliver(&metrics, stop.clone());
        // The listener stops only after the drain, so that health checks get an answer until the
        // end.
        let done = CancellationToken::new();
        if let Some(listener) = admin::bind(&config.admin).await? {
            postrider_console::spawn(&mut tasks, listener, handle.clone(), metrics, done.clone());
        }
        tasks.spawn(systemd::report(handle, stop));
        let result = delivery.await;
        done.cancel();
        tasks.shutdown().await;
        result
    }
}
