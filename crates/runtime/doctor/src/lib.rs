//! Examines a configuration, its source and its sinks: `postrider doctor` and `postrider probe`.
//!
//! Invariant: [`examine`] publishes no event, takes no lease and changes no data; every wait has a
//! limit.

mod certificates;
pub mod fix;
mod platform;
pub mod probe;
mod process;
mod refusals;
mod relays;
mod sink;
mod source;

use std::path::Path;
use std::time::Duration;

use futures_util::future::{OptionFuture, join_all};
use postrider_adapter::{Checklist, Outcome, run_bounded};
use postrider_core::{ConsumerName, Notice, SchemaOnOpen, Step, codes};
use postrider_host::config::{Config, Deployment};
use postrider_settings::{Problem, Problems};

/// What to examine.
pub struct Scope<'a> {
    /// If set, only this sink is examined, and the source is not.
    pub sink: Option<&'a ConsumerName>,
    /// A transaction that is open for longer is reported.
    pub max_transaction_age: Duration,
}

/// Examines everything in `scope`. If there are `problems`, only the source in `config` is usable,
/// so the sinks' checks are skipped.
pub async fn examine(
    config: Option<&Config>,
    problems: Option<&Problems>,
    scope: &Scope<'_>,
) -> Vec<Checklist> {
    let Some(config) = config else { return vec![examine_problems(problems)] };
    let mut checklists = examine_member(config, problems, scope).await;
    checklists.insert(1, process::examine_process(std::slice::from_ref(config), None));
    checklists
}

/// Examines what several routes or a fleet share: the file, the process and the control database.
pub async fn examine_shared(
    deployment: &Deployment,
    problems: Option<&Problems>,
    scope: &Scope<'_>,
) -> Vec<Checklist> {
    let fleet = if let Deployment::Fleet(fleet) = deployment { Some(fleet) } else { None };
    let mut checklists = Vec::from_iter(problems.map(|all| examine_problems(Some(all))));
    // The advice about a fleet's template is reported here once, and not for each member.
    if fleet.is_some() {
        let mut of_template = Checklist::new("configuration", &[]);
        of_template.record_notices(codes::CONFIG_WEAK, &deployment.list_weak_settings());
        checklists.push(of_template);
    }
    checklists.push(process::examine_process(deployment.configs(), fleet.map(|it| &it.settings)));
    if let Some(fleet) = fleet
        && let Some(control) = &fleet.control
        && scope.sink.is_none()
    {
        let mut checklist = Checklist::new("control database", &[]);
        match run_bounded(control.open(SchemaOnOpen::Require)).await {
            Ok(opened) => {
                checklist.record(codes::SOURCE_OPEN, None);
                let examine = relays::examine_fleet_relays(&mut checklist, &opened, fleet);
                if let Err(error) = run_bounded(examine).await {
                    checklist.skip(codes::RELAYS_VERSIONS, &error.chain());
                }
            }
            Err(error) => checklist.record_error(codes::SOURCE_OPEN, &error),
        }
        checklists.push(checklist);
    }
    checklists
}

fn examine_problems(problems: Option<&Problems>) -> Checklist {
    let mut of_config = Checklist::new("configuration", &[codes::CONFIG]);
    let listed = problems.into_iter().flat_map(|all| all.list().iter().map(move |one| (all, one)));
    let notices = listed.map(|(all, one)| describe(all.file(), one));
    of_config.record_notices(codes::CONFIG_VALID, &notices.collect::<Vec<_>>());
    of_config
}

/// Examines one of several routes or members: as [`examine`], but without the checks of the
/// process's limits on files and memory.
pub async fn examine_member(
    config: &Config,
    problems: Option<&Problems>,
    scope: &Scope<'_>,
) -> Vec<Checklist> {
    let mut of_config = examine_problems(problems);
    let mut notices = Vec::new();
    let mut sinks = Vec::new();
    let chosen =
        config.sinks.iter().filter(|one| scope.sink.is_none_or(|name| *name == one.options.name));
    for one in chosen.clone() {
        if problems.is_some() {
            // The sink cannot be built, because its secrets were not looked up.
            sinks.push(sink::examine_sink(one, None, Vec::new()));
            continue;
        }
        let built = one.build_passive().map_err(|error| {
            let mut notice = describe(&config.file, &one.locate(&error));
            notice.code = notice.code.filter(|code| code.step == Step::Read);
            notices.push(notice);
        });
        let topics = Box::pin(sink::list_topics(config, one)).await;
        sinks.push(sink::examine_sink(one, built.ok(), topics));
    }
    of_config.record_notices(codes::CONFIG_VALID, &notices);
    if problems.is_none() {
        of_config.finish(Step::Read, &Outcome::Passed);
    }
    of_config.record_notices(codes::CONFIG_WEAK, &config.list_weak_settings());
    of_config.finish(Step::Advice, &Outcome::Passed);

    let mut refusals = Vec::new();
    let source = source::examine_source(config, scope.max_transaction_age, &mut refusals);
    let source = OptionFuture::from(scope.sink.is_none().then_some(source));
    let (source, mut sinks) = tokio::join!(source, join_all(sinks));
    for (checklist, one) in sinks.iter_mut().zip(chosen) {
        refusals::record_refusals(checklist, &one.options.name, &refusals);
    }
    let mut checklists = vec![of_config];
    checklists.extend(source.into_iter().chain(sinks));
    checklists
}

fn describe(file: &Path, problem @ Problem { place, key, text }: &Problem) -> Notice {
    if let Some(variable) = problem.find_variable(file) {
        return text.clone().prefixed(&format!("{variable}: "));
    }
    let line = place.map_or(String::new(), |place| format!(":{}", place.line));
    let key = if key.is_empty() { String::new() } else { format!("{key}: ") };
    text.clone().prefixed(&format!("{}{line}: {key}", file.display()))
}
