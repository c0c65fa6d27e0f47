//! Parses the sections of a configuration file, and selects the adapters of their kinds.
//!
//! Invariant: reading continues after a problem, so that all problems are reported at once.

use std::collections::BTreeSet;
use std::path::Path;

use postrider_adapter::{Adapter, Kind, Kinds};
use postrider_core::Notice;
use postrider_serve::ReaderConfig;
use postrider_settings::{
    Key, Lookup, Place, Problem, Problems, Reader, Section, Settings, Shape, advise, describe_type,
    find_choice, has_reference, nearest, suggest,
};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::filling::{Filler, set_own_value};
use super::member::{Member, SOURCE_KEYS};
use super::model::{self, AdapterSection, Config, ParsedSections, SinkSection, SourceSection};
use super::sections::{DeliveryConfig, KIND, list_fixed_sections};
use super::{serve, weak};

pub(super) fn describe_no_feed() -> Notice {
    advise("a fleet serves no feed over HTTP", "use a file of its own for that database")
}

/// What a command needs of the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Requirement {
    /// The source alone: `env:` and `file:` of sinks, `[admin]` and `[serve]` are not looked up.
    Source,
    /// As `Source`, but a sink's `env:` and `file:` are looked up if all of them can be.
    SourceAndReadableSinks,
    /// The source and at least one sink.
    SourceAndSinks,
    /// The source and `[serve]`. `env:` and `file:` of sinks are not looked up.
    Serve,
}

impl Requirement {
    /// Returns whether a source is enough for the command.
    pub fn is_source_enough(self) -> bool {
        matches!(self, Self::Source | Self::SourceAndReadableSinks)
    }
}

/// The text of a configuration file, with the options for parsing it.
#[derive(Clone, Copy)]
pub(super) struct Input<'a> {
    pub(super) kinds: Kinds,
    pub(super) text: &'a str,
    pub(super) file: &'a Path,
    pub(super) requirement: Requirement,
    pub(super) lookup: Lookup,
}

/// What the parsed sections describe: a single route, a `[[route]]`, or a part of a fleet.
#[derive(Clone, Copy)]
pub(super) enum Role<'a> {
    Single,
    /// The `[[route]]` that starts at `place`.
    Route {
        index: usize,
        place: Place,
    },
    Control,
    /// A fleet's template with its placeholders.
    Template,
    Member(&'a Member),
}

impl Role<'_> {
    /// Returns a section's name in messages, and its name between the brackets of the file.
    fn name_section(self, section: &str) -> [String; 2] {
        match self {
            Self::Route { index, .. } => {
                [format!("route[{index}].{section}"), format!("route.{section}")]
            }
            Self::Control => ["fleet.control"; 2].map(str::to_owned),
            Self::Single | Self::Template | Self::Member(_) => [section; 2].map(str::to_owned),
        }
    }

    /// Returns where a missing section is reported.
    fn place(self) -> Place {
        if let Self::Route { place, .. } = self { place } else { Place::START }
    }
}

impl<'a> Input<'a> {
    pub(super) fn start_reader(self) -> Reader<'a> {
        Reader::new(self.text, self.file, self.lookup)
    }

    pub(super) fn refuse(self, place: Place, key: &str, text: Notice) -> Problems {
        let problem = Problem { place: Some(place), key: key.to_owned(), text };
        Problems::new(self.file, vec![problem])
    }

    /// Reads and checks the sections of one route.
    pub(super) fn parse_route(self, rest: DeTable<'a>, role: Role<'a>) -> Result<Config, Problems> {
        let Self { kinds, requirement, lookup, .. } = self;
        let (file, reader) = (self.file.to_owned(), self.start_reader());
        let (weak, references) = Default::default();
        let mut document = Document { kinds, role, reader, rest, weak, references };
        let source = document.read_source();
        let for_relay = if requirement.is_source_enough() { Lookup::Leave } else { lookup };
        let fixed = list_fixed_sections().map(|(name, _, keys)| {
            document.reader.lookup = if name == "admin" { for_relay } else { lookup };
            document.read_fixed(name, keys)
        });
        document.reader.lookup = for_relay;
        let serve = document.read_serve().unwrap_or_default();
        document.reader.lookup =
            if requirement == Requirement::Serve { Lookup::Leave } else { for_relay };
        let tried = (requirement == Requirement::SourceAndReadableSinks).then_some(lookup);
        let sinks = document.read_sinks(tried);
        document.report_unknown_sections();
        let Document { mut reader, weak, references, .. } = document;
        let parts = ParsedSections { file, kinds, source, sinks, fixed, serve, weak, references };
        let config = model::build(parts, &mut reader);
        reader.check()?;
        // The adapter's own rules run only after all values have parsed, because an adapter would
        // mistake a refused value for a missing one.
        let config = config.expect("a part is only missing after a problem was reported");
        if !matches!(role, Role::Template) {
            config.check_source(&mut reader);
        }
        self.check_requirement(&config, role, &mut reader);
        reader.check().map(|()| config)
    }

    fn check_requirement(self, config: &Config, role: Role<'_>, reader: &mut Reader<'_>) {
        if !self.requirement.is_source_enough() {
            reader.problems.extend(config.check_serve());
            reader.problems.extend(config.check_consumer_names());
        }
        if self.requirement == Requirement::Serve && config.serve.is_none() {
            let [name, header] = role.name_section("serve");
            let text = match role {
                Role::Template => describe_no_feed(),
                _ => advise(
                    "is missing",
                    format!(
                        "add [[{header}.reader]] with `name` and `token`, or [{header}] with open \
                         = true"
                    ),
                ),
            };
            reader.report(role.place(), &name, text);
        }
        if self.requirement == Requirement::SourceAndSinks {
            if config.sinks.is_empty() && config.serve.is_none() {
                let [key, header] = role.name_section("sink");
                let problem =
                    Problem { place: Some(role.place()), key, text: String::new().into() };
                let remedy = match problem.find_variable(self.file) {
                    Some(variable) => format!("set {variable}__KIND"),
                    None => format!("add [[{header}]] with `kind`"),
                };
                let text =
                    advise("is missing", format!("{remedy}, so that events have somewhere to go"));
                reader.problems.push(Problem { text, ..problem });
            }
            reader.problems.extend(config.check_sinks());
        }
    }
}

/// Returns the value, or adds the problems to `reader`. A problem of a section that several routes
/// share is added only once.
pub(super) fn collect_problems<T>(
    result: Result<T, Problems>,
    reader: &mut Reader<'_>,
) -> Option<T> {
    if let Err(problems) = &result {
        for problem in problems.list() {
            if !reader.problems.contains(problem) {
                reader.problems.push(problem.clone());
            }
        }
    }
    result.ok()
}

/// Suggests the kind that an unknown word probably means. For a family such as `postgres`, it
/// suggests the family's first kind.
fn suggest_kind(given: &str, built: &[&str]) -> String {
    let given = given.to_lowercase();
    let family = match given.as_str() {
        "pg" | "pgsql" | "psql" | "postgresql" => "postgres",
        "mssql" | "azuresql" | "azure-sql" => "sqlserver",
        "mariadb" => "mysql",
        "http" | "https" => "webhook",
        "file" | "stdout" => "jsonl",
        other => other,
    };
    let first = built.iter().find(|name| name.split('-').next() == Some(family));
    suggest(first.unwrap_or(&family), built.iter().copied())
}

/// Returns the name and the adapter of a section's kind, or reports why it has none.
fn find_kind<A: ?Sized>(
    reader: &mut Reader<'_>,
    table: &Table<'_>,
    kinds: &[Kind<A>],
) -> Option<(&'static str, &'static A)> {
    let built = kinds.iter().filter(|kind| kind.adapter.is_some());
    let built: Vec<_> = built.map(|kind| kind.name).collect();
    let names = format!("\"{}\"", built.join("\" or \""));
    let find = |given: &str| kinds.iter().find(|kind| find_choice(given, [kind.name]).is_some());
    let value = table.entries.get(KIND);
    let text = match value.map(|value| value.get_ref()) {
        None => advise("is missing", format!("set kind = {names}")),
        Some(DeValue::String(given)) => match find(given) {
            Some(&Kind { name, adapter: Some(adapter), .. }) => return Some((name, adapter)),
            Some(Kind { feature, .. }) => advise(
                format!("{given} is not in this build"),
                format!("build with --features {feature}"),
            ),
            None if has_reference(given) => advise(
                "can't be a reference, because it decides which keys exist",
                format!("write {names}"),
            ),
            None => {
                let hint = suggest_kind(given, &built);
                advise(format!("{given:?} is unknown"), format!("this build has {names}{hint}"))
            }
        },
        Some(other) => {
            advise(format!("found {}", describe_type(other)), format!("expected {names}"))
        }
    };
    let place = value.map_or(table.place, |value| reader.place_of(value));
    reader.report(place, &format!("{}.{KIND}", table.name), text);
    None
}

/// A table of the file that has yet to be read.
#[derive(Clone)]
struct Table<'a> {
    /// The name in messages, such as `sink[0]`.
    name: String,
    place: Place,
    entries: DeTable<'a>,
}

/// A value of the file, with the span at which its problems are reported.
type Item<'a> = Spanned<DeValue<'a>>;

struct Document<'a> {
    kinds: Kinds,
    role: Role<'a>,
    reader: Reader<'a>,
    /// The sections that were not read yet.
    rest: DeTable<'a>,
    /// Notices about the insecure or probably mistaken settings in the sections that were read.
    weak: Vec<Notice>,
    /// The line at which each value with `env:`, `file:` or `${NAME}` starts. In a list, the
    /// reference itself may be in a later line.
    references: BTreeSet<usize>,
}

impl<'a> Document<'a> {
    fn take(&mut self, name: &str) -> Option<Item<'a>> {
        let (key, value) = self.rest.remove_entry(name)?;
        Some(Spanned::new(key.span(), value.into_inner()))
    }

    fn expect_table(&mut self, name: &str, item: Item<'a>, header: &str) -> Option<Table<'a>> {
        let (place, value) = (self.reader.place_of(&item), item.into_inner());
        if let DeValue::Table(entries) = value {
            return Some(Table { name: name.to_owned(), place, entries });
        }
        let text = advise(format!("found {}", describe_type(&value)), format!("expected {header}"));
        self.reader.report(place, name, text);
        None
    }

    /// Returns the tables of a list such as `[[sink]]`. `hint` ends the remedy if it is no list.
    fn expect_tables(&mut self, list: &str, item: Item<'a>, hint: &str) -> Vec<Table<'a>> {
        let [name, header] = self.role.name_section(list);
        let (header, place) = (format!("[[{header}]]"), self.reader.place_of(&item));
        let DeValue::Array(items) = item.into_inner() else {
            let text = advise("must be a list of tables", format!("write {header}{hint}"));
            self.reader.report(place, &name, text);
            return Vec::new();
        };
        let expect = |(index, item)| self.expect_table(&format!("{name}[{index}]"), item, &header);
        items.into_iter().enumerate().filter_map(expect).collect()
    }

    fn read_section(&mut self, table: &Table<'_>, keys: Vec<&'static Key>) -> Section {
        let Table { name, place, entries } = table;
        let section = self.reader.read_section(name, *place, entries, keys);
        self.weak.extend(weak::find_in_section(&section, entries));
        self.note_references(entries);
        section
    }

    fn note_references(&mut self, table: &DeTable<'_>) {
        for value in table.values() {
            let mut items = value.get_ref().as_array().into_iter().flatten().chain([value]);
            if items.any(|item| item.get_ref().as_str().is_some_and(has_reference)) {
                self.references.insert(self.reader.place_of(value).line);
            }
        }
    }

    fn read_fixed(&mut self, name: &str, keys: Vec<&'static Key>) -> Section {
        let item = self.take(name);
        let place = item.as_ref().map(|item| self.reader.place_of(item));
        let table = item.and_then(|item| self.expect_table(name, item, &format!("[{name}]")));
        let empty = Table { name: name.to_owned(), place: Place::START, entries: DeTable::new() };
        let mut section = self.read_section(&table.unwrap_or(empty), keys);
        section.place = place;
        section
    }

    fn read_source(&mut self) -> Option<SourceSection> {
        let [name, header] = self.role.name_section("source");
        let Some(item) = self.take("source") else {
            let text = advise("is missing", format!("add [{header}] with `kind` and `url`"));
            self.reader.report(self.role.place(), &name, text);
            return None;
        };
        let table = self.expect_table(&name, item, &format!("[{header}] once"))?;
        let place = table.place;
        let mut source = self.read_kind(table, self.kinds.sources, Vec::new())?;
        if !matches!(self.role, Role::Single | Role::Route { .. }) {
            for (key, number) in source.adapter.list_member_defaults() {
                model::set_default(&mut source.section, key, number.to_string(), place);
            }
        }
        if let Role::Member(member) = self.role {
            for key in source.adapter.keys() {
                let done = set_own_value(&mut source.section, key, member, self.reader.lookup);
                self.reader.problems.extend(done.err());
            }
        }
        Some(source)
    }

    fn read_sinks(&mut self, tried: Option<Lookup>) -> Vec<SinkSection> {
        let Some(item) = self.take("sink") else { return Vec::new() };
        let tables = self.expect_tables("sink", item, " with double brackets");
        tables.into_iter().filter_map(|table| self.read_sink(table, tried)).collect()
    }

    /// Reads a sink with the lookup `tried`, if that finds no problem, or else as usual.
    fn read_sink(&mut self, table: Table<'_>, tried: Option<Lookup>) -> Option<SinkSection> {
        if let Some(lookup) = tried {
            let (problems, weak) = (self.reader.problems.len(), self.weak.len());
            let usual = std::mem::replace(&mut self.reader.lookup, lookup);
            let sink = self.read_sink(table.clone(), None);
            self.reader.lookup = usual;
            if self.reader.problems.len() == problems {
                return sink;
            }
            self.reader.problems.truncate(problems);
            self.weak.truncate(weak);
        }
        self.read_kind(table, self.kinds.sinks, DeliveryConfig::keys())
    }

    /// Returns `[serve]`, followed by its readers, if the file has that section.
    fn read_serve(&mut self) -> Option<Vec<Section>> {
        let [name, header] = self.role.name_section("serve");
        let item = self.take("serve")?;
        let mut table = self.expect_table(&name, item, &format!("[{header}]"))?;
        let readers = table.entries.remove(serve::READER);
        let mut sections = vec![self.read_section(&table, serve::list_keys())];
        if let Some(readers) = readers {
            for table in self.expect_tables("serve.reader", readers, "") {
                sections.push(self.read_section(&table, ReaderConfig::keys()));
            }
        }
        Some(sections)
    }

    /// Reads a source or sink: the common settings in `keys`, and the settings of the adapter that
    /// its `kind` selects.
    fn read_kind<A: Adapter + ?Sized>(
        &mut self,
        mut table: Table<'_>,
        kinds: &[Kind<A>],
        mut keys: Vec<&'static Key>,
    ) -> Option<AdapterSection<&'static A>> {
        let (kind, adapter) = find_kind(&mut self.reader, &table, kinds)?;
        table.entries.remove(KIND);
        keys.extend(adapter.keys());
        let nested = self.read_nested(&table.name, &table.entries, &keys);
        let (section, varying) = match self.role {
            Role::Template => self.read_template(table, keys, None),
            Role::Member(member) => self.read_template(table, keys, Some(member)),
            _ => (self.read_section(&table, keys), Vec::new()),
        };
        Some(AdapterSection { kind, adapter, section, nested, varying })
    }

    /// Reads a section of a fleet's template. Also returns the names of the settings that depend on
    /// the member.
    fn read_template(
        &mut self,
        mut table: Table<'_>,
        keys: Vec<&'static Key>,
        member: Option<&Member>,
    ) -> (Section, Vec<&'static str>) {
        let name = &table.name;
        let mut filler = Filler::new(member);
        // The settings whose values come from the member, or cannot be known without a member.
        let mut open = Vec::new();
        for key in &keys {
            let full = format!("{name}.{}", key.name);
            let is_open = match table.entries.get_mut(key.name) {
                _ if member.is_some_and(|member| member.find(&full).is_some()) => true,
                None => {
                    let may_come = name == "source" && SOURCE_KEYS.contains(&key.name);
                    may_come && key.required && member.is_none()
                }
                Some(value) => match filler.fill_references(key, value.get_mut()) {
                    Ok(()) => member.is_none() && filler.varying.contains(&key.name),
                    Err(cause) => {
                        let place = Some(self.reader.place_of(value));
                        let locate = |text| Problem { place, key: full, text };
                        self.reader.problems.push(cause.into_problem(locate));
                        true
                    }
                },
            };
            if is_open {
                table.entries.remove(key.name);
                open.push(key.name);
            }
        }
        let earlier = self.reader.problems.len();
        let mut section = self.read_section(&table, keys);
        let mut found = self.reader.problems.split_off(earlier);
        found.retain(|problem| open.iter().all(|key| problem.key != format!("{name}.{key}")));
        if member.is_some() {
            found.extend(filler.fill_section(&mut section));
        }
        self.reader.problems.extend(found);
        section.unresolved.extend(&open);
        (section, [open, filler.varying].concat())
    }

    /// Reads the tables that are nested in a section, such as each `[[source.table]]`, to record
    /// their locations. Their problems are dropped here, because reading the section itself reports
    /// them.
    fn read_nested(&mut self, name: &str, table: &DeTable<'_>, keys: &[&Key]) -> Vec<Section> {
        let mut nested = Vec::new();
        let problems = self.reader.problems.len();
        for key in keys {
            let Shape::Tables(own) = key.shape else { continue };
            let list = table.get(key.name).and_then(|value| value.get_ref().as_array());
            for (index, item) in list.into_iter().flatten().enumerate() {
                let DeValue::Table(entry) = item.get_ref() else { continue };
                let name = format!("{name}.{}[{index}]", key.name);
                let place = self.reader.place_of(item);
                nested.push(self.reader.read_section(&name, place, entry, own.0()));
                self.note_references(entry);
            }
        }
        self.reader.problems.truncate(problems);
        nested
    }

    fn report_unknown_sections(&mut self) {
        let fixed = list_fixed_sections().map(|(name, ..)| name);
        for key in self.rest.keys() {
            let hint = match nearest(
                key.get_ref(),
                ["source", "sink", "serve", "route", "fleet"].into_iter().chain(fixed),
            ) {
                Some(list @ ("sink" | "route")) => format!("did you mean [[{list}]]?"),
                None if key.get_ref() == "control" => "did you mean [fleet.control]?".to_owned(),
                Some(section) => format!("did you mean [{section}]?"),
                None => format!(
                    "the valid sections are [source], [[sink]], [serve], [{}], [[route]], [fleet]",
                    fixed.join("], [")
                ),
            };
            let place = self.reader.place_of(key);
            self.reader.report(place, key.get_ref(), advise("unknown section", hint));
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const GOOD: &str = "[source]\nkind = \"sqlite\"\nurl = \"app.db\"\npartitions = 8\n\n\
                        [[sink]]\nkind = \"jsonl\"\npath = \"events.jsonl\"\nfsync = true\n\
                        base_delay = \"1s\"\nfrom = 2026-11-27T22:00:00Z\n\n[relay]\n\
                        lease_ttl = \"5s\"\nprune_batch = 0x10\n\n[trace]\nsample = 0.5\n";

    fn parse_text(text: &str) -> Result<Config, Problems> {
        crate::config::from_text(
            postrider_kinds::KINDS,
            text,
            Path::new("a.toml"),
            Requirement::SourceAndSinks,
        )
    }

    #[test]
    fn a_good_file_becomes_what_it_says() {
        let config = parse_text(GOOD).expect("good");
        assert_eq!(config.relay.prune_batch, 16);
        assert_eq!(config.sinks[0].options.retry.base_delay.as_secs(), 1);
        assert_eq!(config.relay.retention.map(|keep| keep.as_secs()), Some(7 * 86_400));
    }

    #[test]
    fn the_defaults_of_the_file_are_those_of_the_relay() {
        let text = "source = { kind = 'sqlite', url = 'a' }\n[[sink]]\nkind = 'jsonl'\npath = 'b'";
        let config = parse_text(text).expect("good");
        let sink = &config.sinks[0].options;
        let defaults = postrider_relay::SinkOptions::new(sink.name.clone());
        assert_eq!(format!("{sink:?}"), format!("{defaults:?}"));
        let id = postrider_core::RelayId::new("a").expect("a name");
        let defaults = postrider_relay::RelayOptions::new(config.group, id);
        assert_eq!(config.relay.lease_ttl, defaults.lease_ttl);
        assert_eq!(config.relay.drain_timeout, defaults.drain_timeout);
        assert_eq!(config.relay.checkpoint_every, defaults.checkpoint_every);
    }

    #[test]
    fn a_reference_that_is_not_looked_up_breaks_no_rule() {
        let text = "source = { kind = 'sqlite', url = 'env:A' }\nlog.level = 'env:A'\n\
                    relay = { group = 'env:A', lease_ttl = 'env:A', checkpoint_every = '9s' }\n\
                    [[sink]]\nkind = 'jsonl'\npath = 'env:A'\nfrom = 'env:A'\n\
                    base_delay = '1m'\nmax_delay = 'env:A'";
        let kinds = postrider_kinds::KINDS;
        let requirement = Requirement::SourceAndSinks;
        let input =
            Input { kinds, text, file: Path::new("a.toml"), requirement, lookup: Lookup::Leave };
        input.parse_route(input.start_reader().parse().expect("TOML"), Role::Single).expect("good");
    }

    proptest! {
        /// Any file is either read or refused with a location. Parsing never panics.
        #[test]
        fn any_text_is_read_or_refused(text in "\\PC{0,200}") {
            if let Err(problems) = parse_text(&text) {
                prop_assert!(problems.list().iter().all(|problem| problem.place.is_some()));
            }
        }

        /// A good file with a few characters changed is read or refused too. Unlike random text, it
        /// reaches the rules between values.
        #[test]
        fn any_change_of_a_good_file_is_read_or_refused(
            changes in prop::collection::vec((any::<prop::sample::Index>(), any::<char>()), 1..4),
            cut in any::<prop::sample::Index>(),
        ) {
            let mut text: Vec<char> = GOOD.chars().collect();
            for (index, character) in changes {
                let at = index.index(text.len());
                text[at] = character;
            }
            let whole: String = text.iter().collect();
            let part: String = text[..cut.index(text.len())].iter().collect();
            for text in [whole, part] {
                if let Err(problems) = parse_text(&text) {
                    prop_assert!(!problems.list().is_empty());
                }
            }
        }
    }
}
