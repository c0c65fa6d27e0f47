//! Converts one route or member to the TOML of a single-route file, which `postrider probe` then
//! modifies.
//!
//! Invariant: a member's value that looks like `env:`, `file:` or `${NAME}` is refused, never
//! looked up.

use postrider_core::Secret;
use postrider_settings::{Problem, Problems, Value, advise, has_reference};
use toml::{Table, Value as Toml};

use super::file::{read_text, refuse_file};
use super::model::{AdapterSection, Config, Origin};
use super::parse::Requirement;

impl Config {
    /// Reads the configuration file again, and returns this route or member as a file with a single
    /// route. The result may hold secrets.
    ///
    /// # Errors
    /// When the file has changed, or a member's value can't be written in it.
    pub fn read_as_single(&self) -> Result<Table, Problems> {
        let refuse = |problem| Problems::new(&self.file, vec![problem]);
        let text = advise("the file changed while the command was starting", "run it again");
        let changed = || refuse_file(&self.file, text.clone());
        // The TOML parser's error is not shown, because it would quote a line that may hold a
        // secret.
        let text = read_text(&self.file, Requirement::SourceAndSinks)?;
        let mut file: Table = text.parse().map_err(|_| changed())?;
        match self.origin {
            Origin::File => {}
            Origin::Route => lift_route(&mut file, self.route()).ok_or_else(changed)?,
            Origin::Member(_) => {
                file.remove("fleet");
                write_varying(&self.source, file.get_mut("source")).map_err(refuse)?;
                for (index, sink) in self.sinks.iter().enumerate() {
                    let table = file.get_mut("sink").and_then(|sinks| sinks.get_mut(index));
                    write_varying(&sink.chosen, table).map_err(refuse)?;
                }
            }
        }
        Ok(file)
    }
}

fn lift_route(file: &mut Table, name: Option<&str>) -> Option<()> {
    let routes = file.remove("route")?;
    let is_named = |route: &&Toml| route.get("name").and_then(Toml::as_str) == name;
    for (key, value) in routes.as_array()?.iter().find(is_named)?.as_table()?.clone() {
        match (file.get_mut(&key), value) {
            (Some(Toml::Table(shared)), Toml::Table(own)) => shared.extend(own),
            (_, value) => drop(file.insert(key, value)),
        }
    }
    file.remove("name").map(drop)
}

fn write_varying<A>(chosen: &AdapterSection<A>, table: Option<&mut Toml>) -> Result<(), Problem> {
    let Some(table) = table.and_then(Toml::as_table_mut) else { return Ok(()) };
    let values = chosen.section.list_values();
    for (key, value) in values.filter(|(key, _)| chosen.varying.contains(&key.name)) {
        let text = advise(
            "this command can't use the member's value, which looks like env:, file: or ${NAME}",
            "choose another member",
        );
        let value = to_toml(value).ok_or_else(|| chosen.section.refuse(key.name, text))?;
        table.insert(key.name.to_owned(), value);
    }
    Ok(())
}

fn to_toml(value: Value) -> Option<Toml> {
    let quote = |text: &str| (!has_reference(text)).then(|| Toml::from(text));
    let reveal = |secret: &Secret| quote(secret.expose());
    match value {
        Value::Text(text) => quote(&text),
        Value::Secret(secret) => reveal(&secret),
        Value::Path(path) => quote(std::path::absolute(path).ok()?.to_str()?),
        Value::Number(number) => quote(&number.to_string()),
        Value::Texts(all) => all.iter().map(|it| quote(it)).collect::<Option<_>>().map(Toml::Array),
        Value::List(all) => all.iter().map(reveal).collect::<Option<_>>().map(Toml::Array),
        Value::Table(all) => {
            let pairs = all.into_iter().map(|(name, secret)| Some((name, reveal(&secret)?)));
            pairs.collect::<Option<_>>().map(Toml::Table)
        }
        _ => None,
    }
}
