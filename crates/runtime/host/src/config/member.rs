//! One member of a fleet: a name, values for the source, and labels.
//!
//! Invariant: a member chooses where its outbox is, but never a command to run. Only the `url` in a
//! member's file can choose a certificate or a security setting. In a row of the fleet's query,
//! `env:` and `file:` values are never looked up.

use std::fmt;
use std::path::Path;

use postrider_adapter::fleet_codes::FLEET_MEMBER;
use postrider_core::{Notice, Secret};
use postrider_settings::{
    Lookup, Place, Problem, Problems, Reader, advise, ask_if_meant, describe_type, has_reference,
};
use toml::de::{DeTable, DeValue};

use super::weak::is_secret_name;

/// The settings of `[source]` that a member may override, if the source's kind has them.
pub(super) const SOURCE_KEYS: [&str; 10] = [
    "url",
    "password",
    "schema",
    "outbox",
    "slot",
    "partitions",
    "database",
    "container",
    "lease_container",
    "key",
];
/// The name that stands in place of a file in the problems of a member that comes from a query.
pub(super) const QUERY: &str = "fleet.query";
/// The text that is shown instead of a label's value that may be a secret.
pub(crate) const HIDDEN: &str = "<hidden>";
/// The length limit of the name of a route, member or label. Sinks put a route's or member's name
/// into their producer names, whose length brokers limit.
pub(crate) const MAX_NAME_BYTES: usize = 64;
/// The size limit of all values of one member. It fits several long URLs, and 10,000 members take
/// at most 80 MiB.
const MAX_BYTES: usize = 8 << 10;

/// A database of a fleet, as its file or row describes it.
#[derive(Clone, PartialEq, Eq)]
pub struct Member {
    name: Box<str>,
    /// The member's file. `None` if the member comes from a row of the query.
    pub(super) file: Option<Box<Path>>,
    values: Vec<MemberValue>,
}

/// A value for the source, or a label.
#[derive(Clone, Eq)]
pub(super) struct MemberValue {
    /// The value's name with its section, such as `source.url` or `labels.region`.
    pub(super) key: Box<str>,
    pub(super) text: Secret,
    pub(super) place: Option<Place>,
}

impl PartialEq for MemberValue {
    /// Ignores the location in the file, so that adding a comment does not restart the member.
    fn eq(&self, other: &Self) -> bool {
        self.key == other.key && self.text == other.text
    }
}

impl MemberValue {
    pub(super) fn refuse(&self, text: Notice) -> Problem {
        Problem { place: self.place, key: self.key.to_string(), text }
    }
}

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Member({:?})", self.name)
    }
}

impl Member {
    /// Creates a member that has only a name.
    pub fn new(name: &str) -> Self {
        Self { name: name.into(), file: None, values: Vec::new() }
    }

    /// Returns the member's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the member's labels. A value that looks like a secret reads `<hidden>`. Any other
    /// value may still be used in a secret setting, which only the template knows.
    pub fn labels(&self) -> impl Iterator<Item = (&str, &str)> {
        self.values.iter().filter_map(|value| {
            let name = value.key.strip_prefix("labels.")?;
            let text = value.text.expose();
            let is_hidden =
                is_secret_name(name) || text.contains(['@', '=']) || text.contains("://");
            Some((name, if is_hidden { HIDDEN } else { text }))
        })
    }

    /// Returns whether the member has this label with this value, even if the value is hidden.
    pub fn has_label(&self, name: &str, value: &str) -> bool {
        self.find(&format!("labels.{name}")).is_some_and(|own| own.text.expose() == value)
    }

    /// Returns the value with a name such as `source.url`. Letter case is ignored, because SQL may
    /// change the case of a column's name.
    pub(super) fn find(&self, key: &str) -> Option<&MemberValue> {
        self.values.iter().find(|value| value.key.eq_ignore_ascii_case(key))
    }

    pub(super) fn has_values(&self) -> bool {
        !self.values.is_empty()
    }

    /// Returns the member's file for messages, or [`QUERY`] if the member comes from a row.
    pub(super) fn origin(&self) -> &Path {
        self.file.as_deref().unwrap_or(Path::new(QUERY))
    }

    /// Reads a member's file. `keys` are the [`SOURCE_KEYS`] that the source's kind has.
    pub(super) fn parse_file(
        name: &str,
        file: &Path,
        text: &str,
        keys: &[&str],
    ) -> Result<Self, Problems> {
        let mut reader = Reader::new(text, file, Lookup::Leave);
        let mut member = Self { file: Some(file.into()), ..Self::new(name) };
        for (section, value) in &reader.parse()? {
            let written: &str = section.get_ref();
            let text = match (written, value.get_ref()) {
                ("source" | "labels", DeValue::Table(table)) => {
                    member.read_table(written, table, keys, &mut reader);
                    continue;
                }
                ("name", _) => advise("a member has the name of its file", "remove this line"),
                _ if keys.contains(&written) => advise("is in no section", "put [source] above it"),
                _ => advise(
                    "a member's file has only the sections [source] and [labels]",
                    ask_if_meant(
                        written,
                        ["source", "labels"].into_iter().filter(|it| *it != written),
                    ),
                ),
            };
            reader.report(reader.place_of(section), written, text);
        }
        member.finish(reader.problems)
    }

    fn read_table(
        &mut self,
        name: &str,
        table: &DeTable<'_>,
        keys: &[&str],
        file: &mut Reader<'_>,
    ) {
        for (key, value) in table {
            let written: &str = key.get_ref();
            let text = match value.get_ref() {
                _ if name == "source" && !keys.contains(&written) => Err(advise(
                    format!(
                        "a member can set only {}, and the rest comes from the template",
                        keys.join(", ")
                    ),
                    ask_if_meant(written, keys.iter().copied()),
                )),
                DeValue::String(text) if name == "labels" && has_reference(text) => Err(advise(
                    "a label is plain text",
                    "for a secret, write \"file:FOLDER/{member}\" in the template",
                )),
                DeValue::String(text) => Ok(text.to_string()),
                DeValue::Integer(number) => Ok(number.to_string()),
                DeValue::Boolean(is_on) => Ok(is_on.to_string()),
                other => Err(advise(
                    format!("found {}", describe_type(other)),
                    "write a string in quotes",
                )),
            };
            let key = format!("{name}.{written}");
            let place = file.place_of(value);
            if let Err(text) = text.and_then(|text| self.add(&key, &text, Some(place))) {
                file.report(place, &key, text);
            }
        }
    }

    /// Reads a member from a row. `cells` are all columns except `name`; a column that is not in
    /// `keys` is a label.
    pub(super) fn parse_row(
        name: &str,
        cells: &[(&str, &str)],
        keys: &[&str],
    ) -> Result<Self, Problems> {
        let mut member = Self::new(name);
        let mut problems = Vec::new();
        for (column, text) in cells {
            let section = if keys.contains(column) { "source" } else { "labels" };
            let key = format!("{section}.{column}");
            let problem = member.add(&key, text, None).err();
            problems.extend(problem.map(|text| Problem { place: None, key, text }));
        }
        member.finish(problems)
    }

    fn add(&mut self, key: &str, text: &str, place: Option<Place>) -> Result<(), Notice> {
        // Values are trimmed, because `CHAR(n)` pads them with spaces. Only a password's spaces may
        // be meant.
        let text = if key == "source.password" { text } else { text.trim() };
        if let Some(label) = key.strip_prefix("labels.") {
            check_name("label", label)?;
            if text.contains(char::is_control) {
                return Err(advise("has a line break or another control character", "remove it"));
            }
        }
        if self.find(key).is_some() {
            return Err(advise("is given twice", "remove one of them"));
        }
        self.values.push(MemberValue { key: key.into(), text: text.into(), place });
        Ok(())
    }

    fn finish(mut self, mut problems: Vec<Problem>) -> Result<Self, Problems> {
        let sizes = self.values.iter().map(|value| value.key.len() + value.text.expose().len());
        let too_large = (sizes.sum::<usize>() > MAX_BYTES).then(|| {
            advise(format!("the values have more than {MAX_BYTES} bytes"), "remove unused labels")
        });
        let texts = check_name("member", &self.name).err().into_iter().chain(too_large);
        problems.extend(texts.map(Problem::of_file));
        self.values.sort_by(|one, other| one.key.cmp(&other.key));
        self.values.shrink_to_fit();
        Problems::check(self.origin(), problems).map(|()| self)
    }
}

/// Checks the name of a route, member or label. The error does not show the name, because a query
/// with mixed-up columns may return a secret as the name.
pub(crate) fn check_name(noun: &str, name: &str) -> Result<(), Notice> {
    let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    if is_plain && (1..=MAX_NAME_BYTES).contains(&name.len()) {
        return Ok(());
    }
    Err(advise(
        format!("the {noun}'s name is invalid"),
        format!("use 1 to {MAX_NAME_BYTES} of a-z, A-Z, 0-9, - and _"),
    ))
}

/// Returns the problems of one member as one line.
pub fn summarize_problems(problems: &Problems) -> Notice {
    /// The limit on problems shown. A file that is not TOML at all has a problem in each line.
    const MAX_SHOWN: usize = 3;
    let file = problems.file();
    let describe = |problem @ Problem { place, key, text }: &Problem| {
        let place = place.map(|place| format!(":{}:{}", place.line, place.column));
        let key = if key.is_empty() { String::new() } else { format!(": {key}") };
        let at = format!("{}{}{key}", file.display(), place.unwrap_or_default());
        let line =
            text.clone().prefixed(&format!("{}: ", problem.find_variable(file).unwrap_or(at)));
        let clean = |text: &str| text.replace(char::is_control, "?");
        advise(clean(line.problem()), clean(line.remedy().unwrap_or_default()))
    };
    let mut lines: Vec<_> = problems.list().iter().take(MAX_SHOWN).map(describe).collect();
    // The last problem's remedy ends the line. The others keep theirs in their own sentences.
    let last = lines.pop().unwrap_or_else(|| Notice::new(None, ""));
    let mut summary =
        last.prefixed(&String::from_iter(lines.iter().map(|line| format!("{line}. "))));
    summary.code = Some(FLEET_MEMBER);
    summary
}
