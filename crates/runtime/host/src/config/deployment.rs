//! The three shapes of a file: one route, several routes, or a fleet.

use std::path::Path;
use std::sync::Arc;

use postrider_adapter::Kinds;
use postrider_core::{Notice, codes};
use postrider_settings::{ENVIRONMENT, Lookup, Problem, Problems, Reader, advise};
use serde_json::{Value as Json, json};

use super::environment;
use super::file::{read_text, refuse_file};
use super::model::{Config, Origin};
use super::parse::{Input, Requirement, Role, collect_problems};
use super::routes::parse_routes;
use super::sections::{CONTROL, PROCESS_SECTIONS};
use super::template::FleetTemplate;

/// The contents of one configuration file: a single route, several routes, or a fleet.
#[derive(Clone)]
pub enum Deployment {
    /// `[source]` with its sinks.
    Single(Box<Config>),
    /// A file with one or more `[[route]]` tables.
    Routes(Vec<Config>),
    /// A file with `[fleet]`.
    Fleet(Arc<FleetTemplate>),
}

/// Reads, parses and checks a file with a single route, several routes or a fleet. As the path, `-`
/// means standard input, and `env:` means the `POSTRIDER_` variables.
///
/// # Errors
/// All problems at once, each with its location, key and remedy.
pub fn load_deployment(
    kinds: Kinds,
    file: &Path,
    requirement: Requirement,
    lookup: Lookup,
) -> Result<Deployment, Problems> {
    read(Input { kinds, text: "", file, requirement, lookup }, None)
}

/// Loads the `[[route]]` with the name `route`, or without a name a file that has a single route.
/// The variables and files that other routes refer to need not exist.
///
/// # Errors
/// As [`load_deployment`], and when the file has no such route.
pub fn load(
    kinds: Kinds,
    file: &Path,
    route: Option<&str>,
    requirement: Requirement,
    lookup: Lookup,
) -> Result<Config, Problems> {
    let input = Input { kinds, text: "", file, requirement, lookup };
    let (problem, remedy) = match (read(input, route)?, route) {
        (Deployment::Single(config), None) => return Ok(*config),
        (Deployment::Routes(mut only), Some(_)) => return Ok(only.remove(0)),
        (Deployment::Single(_), Some(_)) => ("has no [[route]]", "remove --route"),
        (Deployment::Routes(_), None) => ("has named routes", "choose one with --route NAME"),
        (Deployment::Fleet(_), None) => ("has a fleet", "choose a member with --member NAME"),
        (Deployment::Fleet(_), Some(_)) => ("has a fleet, and no [[route]]", "use --member NAME"),
    };
    Err(refuse_file(file, advise(format!("the file {problem}"), remedy)))
}

fn read(input: Input<'_>, only: Option<&str>) -> Result<Deployment, Problems> {
    let file = input.file;
    let text = read_text(file, input.requirement).map_err(|problems| {
        // If there is no file, misspelt `POSTRIDER_` variables were probably meant as the
        // configuration.
        let notices = environment::describe_misspelt("").into_iter();
        let hints = notices.map(Problem::of_file);
        Problems::new(file, problems.list().iter().cloned().chain(hints).collect())
    })?;
    let input = Input { text: &text, ..input };
    let is_file = file != Path::new(ENVIRONMENT);
    let review = |config: &mut Config| {
        config.weak.extend(environment::describe_misspelt(&text));
        config.weak.retain(|notice| is_file || notice.code != Some(codes::CONFIG_SECRET));
    };
    let mut table = input.start_reader().parse()?;
    let deployment = if let Some(routes) = table.remove("route") {
        let mut routes = parse_routes(input, &routes, table, only)?;
        routes.iter_mut().for_each(review);
        Deployment::Routes(routes)
    } else if let Some(fleet) = table.remove("fleet") {
        let mut fleet = FleetTemplate::parse(input, fleet, table)?;
        fleet.control.iter_mut().chain([&mut fleet.template]).for_each(review);
        Deployment::Fleet(Arc::new(fleet))
    } else {
        let mut config = input.parse_route(table, Role::Single)?;
        review(&mut config);
        Deployment::Single(Box::new(config))
    };
    if is_file {
        environment::check_unused(file, &text)?;
    }
    Ok(deployment)
}

impl Config {
    /// Reads the same route or member from the configuration file again, for a reload. For a
    /// member, only the template is read again: the values from the member's own file or row stay
    /// the same.
    ///
    /// # Errors
    /// As [`load_deployment`], and when the file no longer has this route or fleet.
    pub fn load_again(&self) -> Result<Self, Problems> {
        let Self { kinds, file, .. } = self;
        let all = Requirement::SourceAndSinks;
        match &self.origin {
            Origin::File => load(*kinds, file, None, all, Lookup::Resolve),
            Origin::Route => load(*kinds, file, self.route(), all, Lookup::Resolve),
            Origin::Member(member) => match load_deployment(*kinds, file, all, Lookup::Resolve)? {
                Deployment::Fleet(fleet) => fleet.configure(member),
                _ => Err(refuse_file(
                    file,
                    advise("[fleet] is gone", "put it back, or restart the relay"),
                )),
            },
        }
    }
}

impl Deployment {
    /// Returns the routes, or the fleet's template.
    pub fn configs(&self) -> &[Config] {
        match self {
            Self::Single(config) => std::slice::from_ref(config),
            Self::Routes(configs) => configs,
            Self::Fleet(fleet) => std::slice::from_ref(&fleet.template),
        }
    }

    /// Returns a configuration with the process's own sections: `[admin]`, `[log]` and `[trace]`.
    pub fn process(&self) -> &Config {
        self.configs().first().expect("a file has at least one route")
    }

    /// Builds every sink without connecting; in a fleet, for a sample member.
    ///
    /// # Errors
    /// All problems of all sinks.
    pub fn check_sinks(&self) -> Result<(), Problems> {
        if let Self::Fleet(fleet) = self {
            return fleet.check_sinks();
        }
        let mut reader = Reader::new("", &self.process().file, Lookup::Leave);
        for config in self.configs() {
            collect_problems(config.build_sinks(), &mut reader);
        }
        reader.check()
    }

    /// Returns every setting with its value or default, laid out like the file.
    pub fn describe_settings(&self) -> Json {
        match self {
            Self::Single(config) => config.describe_settings(),
            Self::Routes(configs) => {
                let mut all = json!({});
                let routes = configs.iter().map(|config| {
                    let mut route = config.describe_settings();
                    for name in PROCESS_SECTIONS {
                        all[name] = route.as_object_mut().and_then(|it| it.remove(name)).into();
                    }
                    route["name"] = config.route().into();
                    route
                });
                let routes: Json = routes.collect();
                all["route"] = routes;
                all
            }
            Self::Fleet(fleet) => {
                let mut all = fleet.template.describe_settings();
                all["fleet"] = fleet.template.describe_section(&fleet.section, &[]);
                if let Some(control) = &fleet.control {
                    all["fleet"][CONTROL] = control.describe_settings()["source"].take();
                }
                all
            }
        }
    }

    /// Returns [`Config::list_weak_settings`] of the whole file. Every route repeats the notices of
    /// the shared sections, so duplicates are dropped.
    pub fn list_weak_settings(&self) -> Vec<Notice> {
        let control = if let Self::Fleet(fleet) = self { fleet.control.as_ref() } else { None };
        let mut all = Vec::new();
        for mut notices in self.configs().iter().chain(control).map(Config::list_weak_settings) {
            notices.retain(|notice| !all.contains(notice));
            all.extend(notices);
        }
        all
    }
}
