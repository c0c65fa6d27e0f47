//! Parses a file with `[[route]]` tables.
//!
//! Invariant: each route is read as if it stood alone in the file, with the shared sections.

use postrider_core::Notice;
use postrider_settings::{Problem, Problems, Reader, advise, suggest};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::member::check_name;
use super::model::{Config, Origin};
use super::parse::{Input, Role, collect_problems};
use super::sections::{PROCESS_SECTIONS, ROUTE_SECTIONS};

fn describe_not_a_list() -> Notice {
    advise(
        "must be a list of tables",
        "write [[route]] with double brackets and a `name` above each route's sections",
    )
}

/// Reads all routes, or just the route named `only`. `shared` is the rest of the file. The result
/// is never empty.
pub(super) fn parse_routes<'a>(
    input: Input<'a>,
    routes: &Spanned<DeValue<'a>>,
    mut shared: DeTable<'a>,
    only: Option<&str>,
) -> Result<Vec<Config>, Problems> {
    let mut reader = input.start_reader();
    let start = reader.place_of(routes);
    let list = routes.get_ref().as_array().filter(|list| !list.is_empty());
    let list = list.ok_or_else(|| input.refuse(start, "route", describe_not_a_list()))?;
    for (name, text) in [
        ("source", advise("belongs to no route", "write [route.source] below its [[route]]")),
        ("sink", advise("belongs to no route", "write [[route.sink]] below its [[route]]")),
        ("serve", advise("belongs to no route", "write [route.serve] below its [[route]]")),
        (
            "fleet",
            advise("a file has [fleet] or [[route]], not both", "run the fleet from its own file"),
        ),
    ] {
        if let Some((key, _)) = shared.remove_entry(name) {
            reader.report(reader.place_of(&key), name, text);
        }
    }
    let mut names = Vec::new();
    let mut configs: Vec<Config> = Vec::new();
    for (index, route) in list.iter().enumerate() {
        let place = reader.place_of(route);
        let own = route.get_ref().as_table();
        let own = own.ok_or_else(|| input.refuse(place, "route", describe_not_a_list()))?;
        let name = read_name(own, &names).unwrap_or_else(|text| {
            let place = own.get("name").map_or(place, |name| reader.place_of(name));
            reader.report(place, &format!("route[{index}].name"), text);
            ""
        });
        names.push(name);
        let table = join_sections(index, own, shared.clone(), &mut reader);
        if only.is_some_and(|only| only != name) {
            continue;
        }
        let parsed = input.parse_route(table, Role::Route { index, place });
        let Some(mut config) = collect_problems(parsed, &mut reader) else { continue };
        config.set_route(Some(name));
        config.set_origin(Origin::Route, name, true);
        reader.problems.extend(configs.iter().find_map(|other| find_conflict(&config, other)));
        configs.push(config);
    }
    if let Some(only) = only.filter(|only| !names.contains(only)) {
        let hint = suggest(only, names.iter().copied());
        let text = advise(
            format!("none is named {only:?}"),
            format!("the file has {}{hint}", names.join(", ")),
        );
        reader.report(start, "route", text);
    }
    reader.check().map(|()| configs)
}

fn read_name<'t>(route: &'t DeTable<'_>, earlier: &[&str]) -> Result<&'t str, Notice> {
    let name = route
        .get("name")
        .ok_or_else(|| advise("is missing", "give each route a name, such as \"orders\""))?;
    let name = name
        .get_ref()
        .as_str()
        .ok_or_else(|| advise("is not a string", "put the name in quotes"))?;
    check_name("route", name)?;
    match earlier.iter().position(|other| *other == name) {
        Some(at) => {
            Err(advise(format!("{name:?} is also the name of route[{at}]"), "choose another one"))
        }
        None => Ok(name),
    }
}

/// Adds a route's sections to the shared ones. `[route.relay]` overrides individual settings of
/// `[relay]`.
fn join_sections<'a>(
    index: usize,
    own: &DeTable<'a>,
    mut all: DeTable<'a>,
    reader: &mut Reader<'_>,
) -> DeTable<'a> {
    for (key, value) in own {
        let name: &str = key.get_ref();
        if ROUTE_SECTIONS.contains(&name) {
            match (all.get_mut(name).map(Spanned::get_mut), value.get_ref()) {
                (Some(DeValue::Table(shared)), DeValue::Table(own)) => shared.extend(own.clone()),
                _ => drop(all.insert(key.clone(), value.clone())),
            }
        } else if name != "name" {
            let text = if PROCESS_SECTIONS.contains(&name) {
                advise("is the same for all routes", format!("write [{name}] once"))
            } else {
                let hint = suggest(name, ROUTE_SECTIONS.into_iter().chain(["name"]));
                advise(
                    "unknown key",
                    format!("a route has name, {}{hint}", ROUTE_SECTIONS.join(", ")),
                )
            };
            reader.report(reader.place_of(key), &format!("route[{index}].{name}"), text);
        }
    }
    all
}

fn find_conflict(config: &Config, other: &Config) -> Option<Problem> {
    let name = other.route().unwrap_or_default();
    let outbox = config.source.identify();
    if outbox.is_some() && outbox == other.source.identify() {
        let text = advise(
            format!(
                "the route {name:?} reads the same outbox, and each would get only a part of its \
                 events"
            ),
            "put all of its sinks into one route",
        );
        return Some(config.source.section.refuse("url", text));
    }
    let (own, others) = config.serve.as_ref().zip(other.serve.as_ref())?;
    let is_known = [own, others].iter().all(|it| !it.sections[0].unresolved.contains(&"listen"));
    let text =
        advise(format!("the route {name:?} serves its feed there too"), "choose another port");
    (is_known && own.address == others.address && own.address.port() != 0)
        .then(|| own.sections[0].refuse("listen", text))
}
