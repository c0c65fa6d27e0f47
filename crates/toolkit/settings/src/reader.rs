//! Reads a TOML table into a [`Section`], and reports wrong syntax, unknown settings and wrong
//! types.
//!
//! Invariant: reading continues after a problem, so that all problems are reported at once.

use std::path::Path;

use postrider_core::{Notice, Secret, codes};
use toml::Spanned;
use toml::de::{DeInteger, DeTable, DeValue};

use crate::references::{Lookup, has_reference, list_looked_up, resolve};
use crate::setting::split_at_commas;
use crate::value_file::is_url;
use crate::{
    Key, Place, Problem, Problems, Section, Settings, Shape, TableKeys, Value, advise, nearest,
};

/// Reads the struct `T` from a TOML text that holds its settings and nothing else.
///
/// `env:` and `file:` values are looked up, so the text must come from a trusted source. Relative
/// paths start at the current folder. Whether the settings fit together is left to the struct's own
/// `check`.
///
/// # Errors
/// All problems, each with its line and column.
pub fn from_toml<T: Settings>(text: &str) -> Result<T, Problems> {
    let mut reader = Reader::new(text, Path::new("TOML"), Lookup::Resolve);
    let table = reader.parse()?;
    let section = reader.read_section("settings", Place::START, &table, T::keys());
    reader.check()?;
    Ok(T::read(&section))
}

/// Reads the tables of one file and collects its problems.
pub struct Reader<'a> {
    text: &'a str,
    file: &'a Path,
    /// Whether `env:` and `file:` values are looked up.
    pub lookup: Lookup,
    /// The problems found so far.
    pub problems: Vec<Problem>,
}

impl<'a> Reader<'a> {
    /// Creates a reader for `text`, the contents of `file`.
    pub fn new(text: &'a str, file: &'a Path, lookup: Lookup) -> Self {
        Self { text, file, lookup, problems: Vec::new() }
    }

    /// Parses the text.
    ///
    /// # Errors
    /// All syntax errors. The settings of such a file are not checked, because that would add false
    /// problems.
    pub fn parse(&mut self) -> Result<DeTable<'a>, Problems> {
        let (table, errors) = DeTable::parse_recoverable(self.text);
        for error in errors {
            let place = Place::of(self.text, error.span().map_or(0, |span| span.start));
            let hint = explain_syntax(self.text.lines().nth(place.line - 1).unwrap_or_default());
            let problem = format!("not TOML: {}", error.message().replace('\n', "; "));
            self.report(place, "", advise(problem, hint));
        }
        self.check().map(|()| table.into_inner())
    }

    /// Checks that no problem was found so far.
    ///
    /// # Errors
    /// The problems, in the order of the file.
    pub fn check(&self) -> Result<(), Problems> {
        Problems::check(self.file, self.problems.clone())
    }

    /// Returns the line and column at which a TOML key or value starts.
    pub fn place_of<T>(&self, item: &Spanned<T>) -> Place {
        Place::of(self.text, item.span().start)
    }

    /// Adds a problem.
    pub fn report(&mut self, place: Place, key: &str, text: Notice) {
        self.problems.push(Problem { place: Some(place), key: key.into(), text });
    }

    fn has_broken_reference(&self, value: &Spanned<DeValue<'_>>, folder: &Path) -> bool {
        let is_broken = |item| self.has_broken_reference(item, folder);
        match value.get_ref() {
            DeValue::String(text) => resolve("", text, folder, self.lookup).is_err(),
            DeValue::Array(list) => list.iter().any(is_broken),
            DeValue::Table(table) => table.values().any(is_broken),
            _ => false,
        }
    }

    fn list_looked_up(&self, value: &Spanned<DeValue<'_>>, folder: &Path) -> Vec<Secret> {
        let list = |item| self.list_looked_up(item, folder);
        match value.get_ref() {
            DeValue::String(text) if self.lookup == Lookup::Resolve => list_looked_up(text, folder),
            DeValue::Array(items) => items.iter().flat_map(list).collect(),
            DeValue::Table(table) => table.values().flat_map(list).collect(),
            _ => Vec::new(),
        }
    }

    /// Reads the TOML table `name`, which starts at `place`. An invalid value is reported as a
    /// problem, and its setting then reads as its default.
    pub fn read_section(
        &mut self,
        name: &str,
        place: Place,
        table: &DeTable<'_>,
        keys: Vec<&'static Key>,
    ) -> Section {
        let mut section = Section {
            name: name.to_owned(),
            place: Some(place),
            folder: self.file.parent().unwrap_or(Path::new("")).to_owned(),
            ..Section::default()
        };
        for (given, value) in table {
            let full_name = format!("{name}.{}", given.get_ref());
            let written: &str = given.get_ref();
            let Some(key) = keys.iter().find(|key| key.name == written) else {
                self.report(self.place_of(given), &full_name, describe_unknown_key(written, &keys));
                continue;
            };
            if matches!(
                key.shape,
                Shape::Text | Shape::TextOrEmpty | Shape::TextOrSwitch | Shape::SecretTable
            ) {
                section.looked_up.extend(self.list_looked_up(value, &section.folder));
            }
            let place = self.place_of(value);
            let read = match key.shape {
                Shape::Tables(keys) => self.read_tables(&full_name, keys, value.get_ref()),
                _ => self.read_value(key, value.get_ref(), &section.folder),
            };
            match read {
                Ok(Some(value)) => section.values.push((key.name, value, place)),
                Ok(None) => {
                    section.unresolved.push(key.name);
                    section.values.push((key.name, key.parse_default(), place));
                }
                Err(mut text) => {
                    section.unresolved.push(key.name);
                    let is_reference = self.has_broken_reference(value, &section.folder);
                    text.code = is_reference.then_some(codes::CONFIG_REFERENCE);
                    self.report(place, &full_name, text);
                }
            }
        }
        for key in keys.iter().filter(|key| key.required && !table.contains_key(key.name)) {
            let text = advise("is missing", format!("set it to {}", key.describe_value()));
            self.problems.push(section.refuse(key.name, text));
        }
        Section { keys, ..section }
    }

    /// Reads a list of TOML tables. Returns `None` if one of the tables has a problem, or has a
    /// reference (`env:`, `file:` or `${NAME}`) that is not looked up because of `Lookup::Leave`.
    fn read_tables(
        &mut self,
        name: &str,
        keys: TableKeys,
        value: &DeValue<'_>,
    ) -> Result<Option<Value>, Notice> {
        let refuse = |found| {
            advise(format!("found {}", describe_type(found)), format!("write each as [[{name}]]"))
        };
        let DeValue::Array(list) = value else { return Err(refuse(value)) };
        let mut tables = Vec::new();
        let mut is_whole = true;
        let problems = self.problems.len();
        for (index, item) in list.iter().enumerate() {
            let DeValue::Table(table) = item.get_ref() else { return Err(refuse(item.get_ref())) };
            let place = self.place_of(item);
            let section = self.read_section(&format!("{name}[{index}]"), place, table, keys.0());
            is_whole &= section.unresolved.is_empty();
            tables.push(section.values.into_iter().map(|(key, value, _)| (key, value)).collect());
        }
        Ok((is_whole && problems == self.problems.len()).then_some(Value::Tables(tables)))
    }

    /// Reads the value of the setting `key`. Returns `None` if the value has a reference (`env:`,
    /// `file:` or `${NAME}`) that is not looked up because of `Lookup::Leave`.
    fn read_value(
        &self,
        key: &Key,
        value: &DeValue<'_>,
        folder: &Path,
    ) -> Result<Option<Value>, Notice> {
        let refuse = |what: &str| key.refuse_value(what);
        let read_item = |item: &Spanned<DeValue<'_>>| match item.get_ref() {
            DeValue::String(text) => match resolve(key.name, text, folder, self.lookup)? {
                Some(found) if found.expose().is_empty() => Err(refuse("contains an empty string")),
                found => Ok(found),
            },
            other => Err(refuse(&format!("contains {}", describe_type(other)))),
        };
        let text = match (key.shape, value) {
            (shape, DeValue::Array(list))
                if matches!(shape, Shape::Secrets | Shape::Texts) || key.is_comma_list() =>
            {
                let items: Option<_> = list.iter().map(read_item).collect::<Result<_, _>>()?;
                return items.map(|items| build_list(key, items)).transpose();
            }
            (Shape::SecretTable, DeValue::Table(table)) => {
                let texts: Option<Vec<_>> =
                    table.values().map(read_item).collect::<Result<_, _>>()?;
                let names = table.keys().map(|name| name.get_ref().to_string());
                return Ok(texts.map(|texts| Value::Table(names.zip(texts).collect())));
            }
            (_, DeValue::String(text)) => {
                let Some(found) = resolve(key.name, text, folder, self.lookup)? else {
                    return Ok(None);
                };
                match key.shape {
                    Shape::Secret => {
                        key.parse(found.expose())?;
                        return Ok(Some(Value::Secret(found)));
                    }
                    Shape::Texts if key.is_comma_separated => {
                        return Ok(Some(Value::Texts(split_at_commas(found.expose()))));
                    }
                    Shape::Secrets | Shape::Texts if !found.expose().is_empty() => {
                        let unclear = "found a string whose comma may or may not separate items";
                        let items = split_items(found).ok_or_else(|| refuse(unclear))?;
                        return build_list(key, items).map(Some);
                    }
                    _ => found.expose().to_owned(),
                }
            }
            (Shape::Integer | Shape::Size | Shape::Fraction, DeValue::Integer(number)) => {
                read_integer(number).map_or(number.to_string(), |number| number.to_string())
            }
            (Shape::Fraction, DeValue::Float(number)) => number.as_str().to_owned(),
            (Shape::Switch, DeValue::Boolean(on)) => on.to_string(),
            (Shape::TextOrSwitch, DeValue::Boolean(on)) => return Ok(Some(Value::Switch(*on))),
            (Shape::Text, DeValue::Datetime(time)) => time.to_string(),
            _ => return Err(refuse(&format!("found {}", describe_type(value)))),
        };
        let value = match value.as_str() {
            // A mistyped `env:` or `file:` reference may lead to a secret, so the message shows the
            // reference instead of its value.
            Some(written) if has_reference(written) => {
                key.parse_shown_as(&text, &format!("the value of {written:?}"))?
            }
            _ => key.parse(&text)?,
        };
        let is_path = key.shape == Shape::Path && text != "-";
        Ok(Some(if is_path { Value::Path(folder.join(text)) } else { value }))
    }
}

/// Reads one text as a list. Returns `None` if the text has commas and its parts are not all URLs,
/// because such a comma may belong to an item.
fn split_items(text: Secret) -> Option<Vec<Secret>> {
    if !text.expose().contains(',') {
        return Some(vec![text]);
    }
    let items = text.expose().split(',').map(str::trim);
    items.map(|item| is_url(item).then(|| Secret::new(item))).collect()
}

fn build_list(key: &Key, items: Vec<Secret>) -> Result<Value, Notice> {
    let texts: Vec<_> = items.iter().map(|item| item.expose().to_owned()).collect();
    match key.shape {
        Shape::Secrets => Ok(Value::List(items)),
        Shape::Texts => Ok(Value::Texts(texts)),
        _ if texts.iter().any(|text| text.contains(',')) => {
            Err(advise("an item of the list contains a comma", "write each item as its own string"))
        }
        _ => key.parse(&texts.join(",")),
    }
}

/// Returns a hint for a line that is not TOML, if the line has a typical mistake from pasting or
/// quoting.
fn explain_syntax(line: &str) -> &'static str {
    if line.starts_with("```") {
        "this line is a Markdown code fence, so remove it"
    } else if line.contains(['\u{a0}', '\u{202f}', '\u{200b}', '\u{feff}', '\u{3000}']) {
        "this line has a no-break or invisible space, so type it again"
    } else if line.contains(['“', '”', '„', '‘', '’']) {
        "this line has typographic quotation marks, so replace them with \""
    } else if line.contains('\\') {
        "put a text with backslashes in single quotes"
    } else if line.replace(' ', "").contains("=${") {
        "put ${NAME} in quotes, also for a number"
    } else {
        ""
    }
}

fn read_integer(number: &DeInteger<'_>) -> Option<u64> {
    u64::from_str_radix(number.as_str(), number.radix()).ok()
}

fn describe_unknown_key(given: &str, keys: &[&Key]) -> Notice {
    let valid = || keys.iter().map(|key| key.name);
    let (stem, last) = given.rsplit_once('_').unwrap_or((given, ""));
    let related = keys.iter().filter(|key| {
        key.name == stem || key.name.rsplit_once('_').is_some_and(|(own, _)| own == stem)
    });
    // People often put the unit into the name, as in `timeout_ms`. It tells which key they mean.
    let has_unit = |key: &&&Key| match key.shape {
        Shape::Duration | Shape::DurationOrOff => {
            ["ms", "millis", "secs", "seconds"].contains(&last)
        }
        Shape::Size => last == "bytes",
        _ => false,
    };
    let mut meant = Vec::from_iter(related.clone().filter(has_unit).map(|key| key.name));
    if meant.is_empty() {
        meant = match nearest(given, valid()) {
            Some(near) => vec![near],
            None => related.map(|key| key.name).collect(),
        };
    }
    let remedy = match meant[..] {
        [one] => format!("did you mean {one:?}?"),
        [one, other] => format!("did you mean {one:?} or {other:?}?"),
        _ => format!("the valid keys are {}", Vec::from_iter(valid()).join(", ")),
    };
    advise("unknown key", remedy)
}

/// Names the type of a TOML value, for an error.
pub fn describe_type(value: &DeValue<'_>) -> &'static str {
    match value {
        DeValue::String(_) => "a string",
        DeValue::Integer(_) => "a whole number",
        DeValue::Float(_) => "a number",
        DeValue::Boolean(_) => "true or false",
        DeValue::Datetime(_) => "a date",
        DeValue::Array(_) => "a list",
        DeValue::Table(_) => "a table",
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use postrider_core::Unroutable;

    use super::*;
    use crate::EntraConfig;
    use crate::units::{GIB, TIMEOUTS};

    /// A sample.
    #[derive(Debug, Settings)]
    struct Sample {
        /// The server,
        /// in two lines.
        ///
        /// Only for rustdoc.
        #[setting(required, key = "url")]
        server: Secret,
        /// A time.
        #[setting(default = "5s", range = TIMEOUTS)]
        timeout: Duration,
        /// A size.
        #[setting(shape = Size, range = 1..=GIB)]
        limit: Option<usize>,
        /// A choice.
        unroutable: Unroutable,
        /// A group.
        #[setting(flatten)]
        entra: EntraConfig,
        /// Not a key.
        #[setting(skip)]
        hidden: bool,
    }

    #[test]
    fn fields_take_the_values_of_the_file_or_their_defaults() {
        let text = "url = 'a'\nlimit = '2KiB'\nunroutable = 'park'\ntenant_id = 't'";
        let sample: Sample = from_toml(text).expect("valid");
        assert_eq!(sample.server.expose(), "a");
        assert_eq!(sample.timeout, Duration::from_secs(5));
        assert_eq!(sample.limit, Some(2_048));
        assert_eq!(sample.unroutable, Unroutable::Park);
        assert_eq!(sample.entra.tenant_id.as_deref(), Some("t"));
        assert!(!sample.hidden);
        assert_eq!(Sample::keys()[0].doc, "The server, in two lines.");
    }

    #[test]
    fn all_problems_are_reported_with_their_places() {
        let text = "limit = '2GiB'\ntimeout = '15m'\nhidden = true\ntennant_id = 't'";
        let problems = from_toml::<Sample>(text).expect_err("invalid").to_string();
        for part in [
            "1:1: settings.url: is missing",
            "1:9: settings.limit: \"2GiB\" is out of range; use 1B to 1GiB",
            "2:11: settings.timeout: \"15m\" is out of range; use 1ms to 10m",
            "3:1: settings.hidden: unknown key",
            "4:1: settings.tennant_id: unknown key; did you mean \"tenant_id\"?",
        ] {
            assert!(problems.contains(part), "{part}: {problems}");
        }
    }

    #[test]
    fn a_value_set_in_rust_has_the_range_of_the_file() {
        let sample = || Sample::read(&Section::default());
        sample().check_ranges().expect("the defaults");
        for timeout in [Duration::ZERO, Duration::from_millis(600_001), Duration::MAX] {
            let error = Sample { timeout, ..sample() }.check_ranges().expect_err("refused").chain();
            assert!(error.starts_with("timeout: ") && error.ends_with("1ms to 10m"), "{error}");
        }
        assert!(Sample { limit: Some(0), ..sample() }.check_ranges().is_err());
    }
}
