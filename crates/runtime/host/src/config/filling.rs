//! Puts a member's values into the sections of the template.
//!
//! Invariant: a member's values are filled in after `env:`, `file:` and `${NAME}` were looked up,
//! so a value that looks like one of these is never looked up. Only the name of a variable or file
//! is filled in before the lookup.

use std::collections::BTreeSet;

use postrider_core::{Notice, Secret};
use postrider_settings::{
    Key, Lookup, Place, Problem, Section, Shape, Value, advise, resolve_reference,
};
use toml::de::DeValue;

use super::member::Member;
use super::placeholders::{Part, escape, keep_plain, split};

/// The value for every placeholder when the template is checked without a member.
const SAMPLE: &str = "sample";
/// The settings in which [`SAMPLE`] is a valid value for any label.
const NAMING_KEYS: [&str; 8] =
    ["topic", "subject", "stream", "exchange", "routing_key", "path", "source", "headers"];

/// Why the placeholders in a setting of the template can't be filled in.
pub(super) enum Unfilled {
    /// The mistake is in the template's setting, such as a misspelt placeholder.
    Template(Notice),
    /// The mistake is in the member's file or row, such as a missing label.
    Member(Problem),
}

impl Unfilled {
    pub(super) fn into_problem(self, locate: impl FnOnce(Notice) -> Problem) -> Problem {
        match self {
            Self::Template(text) => locate(text),
            Self::Member(problem) => problem,
        }
    }
}

/// Fills in the placeholders of one section.
pub(super) struct Filler<'a> {
    /// The member whose values are used. With `None`, every placeholder becomes [`SAMPLE`].
    member: Option<&'a Member>,
    /// The names of the settings that had a placeholder.
    pub(super) varying: Vec<&'static str>,
    /// Whether the section can be checked only with a real member, because a label stands where
    /// [`SAMPLE`] may be invalid, as in a host or a secret.
    pub(super) needs_member: bool,
    /// The names of the labels that stood in a secret or a command, in lower case.
    pub(super) secret_labels: BTreeSet<String>,
}

impl<'a> Filler<'a> {
    pub(super) fn new(member: Option<&'a Member>) -> Self {
        Self { member, varying: Vec::new(), needs_member: false, secret_labels: BTreeSet::new() }
    }

    /// Fills in the placeholders within references, such as `file:secrets/{member}`.
    pub(super) fn fill_references(
        &mut self,
        key: &Key,
        value: &mut DeValue<'_>,
    ) -> Result<(), Unfilled> {
        match value {
            DeValue::String(text) if text.starts_with("env:") || text.starts_with("file:") => {
                *text = self.fill(key, text, |_, _, value, _| keep_plain(value))?.into();
                Ok(())
            }
            DeValue::Array(list) => {
                list.iter_mut().try_for_each(|item| self.fill_references(key, item.get_mut()))
            }
            DeValue::Table(table) => {
                table.iter_mut().try_for_each(|(_, item)| self.fill_references(key, item.get_mut()))
            }
            _ => Ok(()),
        }
    }

    /// Fills in the placeholders in every setting of the section. Returns a problem for each
    /// setting in which that failed.
    pub(super) fn fill_section(&mut self, section: &mut Section) -> Vec<Problem> {
        let mut failed = Vec::new();
        for (key, value) in section.values_mut() {
            failed.extend(self.fill_value(key, value).err().map(|cause| (key.name, cause)));
        }
        let locate =
            |(key, cause): (&str, Unfilled)| cause.into_problem(|text| section.refuse(key, text));
        failed.into_iter().map(locate).collect()
    }

    fn fill_value(&mut self, key: &Key, value: &mut Value) -> Result<(), Unfilled> {
        match (value, key.shape) {
            (Value::Text(text), _) => *text = self.fill(key, text, escape)?,
            (Value::Path(path), _) => {
                if let Some(text) = path.to_str() {
                    *path = self.fill(key, text, escape)?.into();
                }
            }
            (Value::Texts(texts), _) => {
                for text in texts {
                    *text = self.fill(key, text, escape)?;
                }
            }
            (Value::Secret(secret), _) => self.fill_secret(key, secret)?,
            (Value::List(all), _) => all.iter_mut().try_for_each(|it| self.fill_secret(key, it))?,
            (Value::Table(all), _) => {
                all.iter_mut().try_for_each(|(_, secret)| self.fill_secret(key, secret))?;
            }
            (Value::Tables(tables), Shape::Tables(keys)) => {
                let keys = keys.0();
                for (name, value) in tables.iter_mut().flatten() {
                    let mut named = keys.iter().filter(|key| key.name == *name);
                    named.try_for_each(|key| self.fill_value(key, value))?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn fill_secret(&mut self, key: &Key, secret: &mut Secret) -> Result<(), Unfilled> {
        let text = self.fill(key, secret.expose(), escape)?;
        // The filled-in secret does not remember the file that it was read from. Otherwise the
        // adapter would reload the file, and get the placeholders back.
        if text != secret.expose() {
            *secret = Secret::new(text);
        }
        Ok(())
    }

    fn fill(
        &mut self,
        key: &Key,
        text: &str,
        escape: fn(&Key, &str, &str, &str) -> Option<String>,
    ) -> Result<String, Unfilled> {
        let parts = split(text);
        let mut filled = String::new();
        for (index, part) in parts.iter().enumerate() {
            let (value, label) = match (*part, self.member) {
                (Part::Literal(text), _) => {
                    filled += text;
                    continue;
                }
                (Part::Misspelt(word), _) => {
                    return Err(Unfilled::Template(advise(
                        format!("no placeholder starts with {word:?}"),
                        "write {member} or {label.NAME}",
                    )));
                }
                (Part::Member | Part::Label(_), None) => (SAMPLE, None),
                (Part::Member, Some(member)) => (member.name(), None),
                (Part::Label(name), Some(member)) => {
                    let label = member.find(&format!("labels.{name}"));
                    let label = label.filter(|label| !label.text.expose().is_empty());
                    let label = label.ok_or_else(|| refuse_missing(key, name))?;
                    (label.text.expose(), Some(label))
                }
            };
            self.varying.push(key.name);
            let is_secret =
                matches!(key.shape, Shape::Secret | Shape::Secrets | Shape::SecretTable);
            if let Part::Label(name) = part
                && (is_secret || key.name == "token_command")
            {
                self.secret_labels.insert(name.to_ascii_lowercase());
            }
            let is_in_path = filled.split_once("://").is_some_and(|(_, rest)| rest.contains('/'));
            self.needs_member |=
                matches!(part, Part::Label(_)) && !is_in_path && !NAMING_KEYS.contains(&key.name);
            let rest = parts[index + 1..].iter();
            let after: String =
                rest.map(|part| if let Part::Literal(text) = part { *text } else { "x" }).collect();
            filled += &escape(key, &filled, value, &after).ok_or_else(|| {
                let text = advise(
                    format!("the member's value can't stand in `{}`", key.name),
                    "use only letters, digits, -, _, . and :, and start with a letter or a digit",
                );
                let own = label.map(|label| Unfilled::Member(label.refuse(text.clone())));
                own.unwrap_or(Unfilled::Template(text))
            })?;
        }
        Ok(filled)
    }
}

fn refuse_missing(key: &Key, label: &str) -> Unfilled {
    let text = advise(
        "is missing or empty",
        format!("set it, because the template's `{}` uses it", key.name),
    );
    Unfilled::Member(Problem { place: None, key: format!("labels.{label}"), text })
}

/// Overrides the template's `[source]` setting `key` with the member's own value, if the member has
/// one.
pub(super) fn set_own_value(
    section: &mut Section,
    key: &'static Key,
    member: &Member,
    lookup: Lookup,
) -> Result<(), Problem> {
    let Some(own) = member.find(&format!("source.{}", key.name)) else { return Ok(()) };
    let found = match member.file {
        Some(_) => resolve_reference(key.name, own.text.expose(), &section.folder, lookup),
        None => Ok(Some(own.text.clone())),
    };
    let Some(text) = found.map_err(|text| own.refuse(text))? else { return Ok(()) };
    // The error must not show the value: a wrong reference or a mixed-up column may hold a secret.
    let quoted = format!("{:?}", text.expose());
    let place = section.place.unwrap_or(Place::START);
    let hide = |problem: &str| problem.replace(&quoted, "the value");
    section.set(key, text, place).map_err(|text| own.refuse(text.map_problem(hide)))
}
