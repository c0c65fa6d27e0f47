//! Declares a setting of the configuration file (a TOML key), and parses a text as that setting's
//! value.
//!
//! Invariant: an error never repeats the value of a setting that takes a free text or a secret.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use postrider_core::{Notice, Secret};

use crate::problem::{advise, ask_if_meant};
use crate::units::{format_duration, format_size, parse_size, read_duration, to_millis};
use crate::words::{find_choice, parse_switch};

/// How a setting's value is written in the configuration file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    /// A text that is not empty.
    Text,
    /// A text that may be empty.
    TextOrEmpty,
    /// A text that is not empty, or `true` or `false`. The text `"false"` counts as `false`, so
    /// that a variable can turn the setting off.
    TextOrSwitch,
    /// A path. A relative path starts at the folder of the configuration file; `-` is kept as it
    /// is.
    Path,
    /// A text that is never shown in messages, logs or the console.
    Secret,
    /// A list of texts that are not empty.
    Texts,
    /// A list of TOML tables with these settings. Each table is written like `[[source.table]]`.
    Tables(TableKeys),
    /// A list of texts that are never shown in messages, logs or the console.
    Secrets,
    /// A TOML table that maps names to secret texts, such as HTTP headers with tokens.
    SecretTable,
    /// One of these words.
    Choice(&'static [&'static str]),
    /// A length of time, such as `"5s"`.
    Duration,
    /// A length of time, or `"off"` for `None`.
    DurationOrOff,
    /// A size, such as `"64MiB"`. A bare number counts bytes.
    Size,
    /// A whole number.
    Integer,
    /// A number from 0 to 1.
    Fraction,
    /// `true` or `false`.
    Switch,
}

/// A function that lists the settings of a nested TOML table, such as `[[source.table]]`.
#[derive(Debug, Clone, Copy)]
pub struct TableKeys(pub fn() -> Vec<&'static Key>);

impl PartialEq for TableKeys {
    fn eq(&self, other: &Self) -> bool {
        self.0().iter().map(|key| key.name).eq(other.0().iter().map(|key| key.name))
    }
}

impl Eq for TableKeys {}

/// A setting's parsed value, of the `Shape` that the setting declares. It may hold secrets, so it
/// has no `Debug`.
#[derive(Clone, PartialEq)]
pub enum Value {
    /// No value: left out without a default, or `"off"`.
    Absent,
    /// A text or the word of a choice.
    Text(String),
    /// A secret, with the path of its file if it came from one.
    Secret(Secret),
    /// A path, already joined to the folder of the configuration file.
    Path(PathBuf),
    /// A list of texts.
    Texts(Vec<String>),
    /// The nested tables, each with the values that the file gives.
    Tables(Vec<Vec<(&'static str, Value)>>),
    /// A list of secrets.
    List(Vec<Secret>),
    /// A table that maps names to secrets.
    Table(Vec<(String, Secret)>),
    /// A count, milliseconds or bytes.
    Number(u64),
    /// A number from 0 to 1.
    Fraction(f64),
    /// `true` or `false`.
    Switch(bool),
}

/// The declaration of one setting of the configuration file, as `#[derive(Settings)]` generates it.
#[derive(Debug)]
pub struct Key {
    /// The name in the file.
    pub name: &'static str,
    /// The setting's description, as one line of Markdown.
    pub doc: &'static str,
    /// How the setting's value is written.
    pub shape: Shape,
    /// Whether the file must give this setting a value.
    pub required: bool,
    /// The default, as in the file but without quotes.
    pub default: Option<&'static str>,
    /// The allowed values of a number: a count, a duration in milliseconds, or a size in bytes.
    pub range: RangeInclusive<u64>,
    /// Whether `"a, b"` means the same as `["a", "b"]`.
    pub is_comma_separated: bool,
    /// Whether this is a table whose values are templates over an event.
    pub has_templates: bool,
}

impl Key {
    /// Parses a single value that is written without quotes.
    pub(crate) fn parse(&self, text: &str) -> Result<Value, Notice> {
        self.parse_shown_as(text, &format!("{text:?}"))
    }

    /// Works like [`parse`](Self::parse), but an error has `shown` in place of the quoted text.
    pub(crate) fn parse_shown_as(&self, text: &str, shown: &str) -> Result<Value, Notice> {
        let add_subject = |notice: Notice| notice.prefixed(&format!("{shown} "));
        let refuse = |what: &str| self.refuse_value(what);
        let check = |number: Option<u64>, shown: &str| {
            let number = number.filter(|number| self.range.contains(number));
            number.map(Value::Number).ok_or_else(|| self.describe_out_of_range(shown))
        };
        match self.shape {
            shape if text.is_empty() && shape != Shape::TextOrEmpty => Err(refuse("is empty")),
            Shape::Choice(words) => {
                let word = find_choice(text, words.iter().copied());
                word.map(|word| Value::Text(word.to_owned())).ok_or_else(|| {
                    let hint = ask_if_meant(text, words.iter().copied());
                    advise(format!("{shown} is not one of {}", self.describe_value()), hint)
                })
            }
            Shape::TextOrSwitch if text == "false" => Ok(Value::Switch(false)),
            Shape::Text
            | Shape::TextOrEmpty
            | Shape::TextOrSwitch
            | Shape::Secret
            | Shape::Path => Ok(Value::Text(text.to_owned())),
            Shape::DurationOrOff if find_choice(text, ["off"]).is_some() => Ok(Value::Absent),
            Shape::Duration | Shape::DurationOrOff => {
                check(Some(to_millis(read_duration(text).map_err(add_subject)?)), shown)
            }
            Shape::Size => check(Some(parse_size(text).map_err(add_subject)?), shown),
            Shape::Integer => match text.trim().replace('_', "").parse::<i128>() {
                Ok(number) => check(number.try_into().ok(), &number.to_string()),
                Err(_) => Err(refuse(&format!("{shown} is not a number of digits only"))),
            },
            Shape::Fraction => match text.trim().parse::<f64>() {
                Ok(number) if (0.0..=1.0).contains(&number) => Ok(Value::Fraction(number)),
                Ok(number) => Err(refuse(&format!("{number} is out of range"))),
                Err(_) => Err(refuse(&format!("{shown} is not a number such as 0.5"))),
            },
            Shape::Switch => {
                parse_switch(text).map(Value::Switch).ok_or_else(|| refuse("found a string"))
            }
            Shape::Texts | Shape::Tables(_) | Shape::Secrets | Shape::SecretTable => {
                Err(refuse("found a string"))
            }
        }
    }

    pub(crate) fn parse_default(&self) -> Value {
        let Some(text) = self.default else { return Value::Absent };
        self.parse(text).expect("a declared default fits its key")
    }

    /// Returns whether a single value of this setting is written in quotes.
    pub fn is_quoted(&self) -> bool {
        !matches!(self.shape, Shape::Integer | Shape::Fraction | Shape::Switch)
    }

    /// Returns whether this is a text with `#[setting(comma_separated)]`. Such a text may also be
    /// written as a list.
    pub fn is_comma_list(&self) -> bool {
        self.shape == Shape::Text && self.is_comma_separated
    }

    /// Returns the default as TOML, which is also valid JSON.
    pub fn format_default(&self) -> Option<String> {
        let text = self.default?;
        Some(if self.is_quoted() { format!("{text:?}") } else { text.to_owned() })
    }

    /// Returns the range with its units, such as `1ms to 10m`.
    pub fn format_range(&self) -> String {
        let least = self.format_number(*self.range.start());
        format!("{least} to {}", self.format_number(*self.range.end()))
    }

    /// Formats a count, milliseconds or bytes in the notation of the configuration file.
    pub fn format_number(&self, number: u64) -> String {
        match self.shape {
            Shape::Duration | Shape::DurationOrOff => {
                format_duration(Duration::from_millis(number))
            }
            Shape::Size => format_size(number),
            _ => number.to_string(),
        }
    }

    pub(crate) fn describe_out_of_range(&self, shown: &str) -> Notice {
        advise(format!("{shown} is out of range"), format!("use {}", self.format_range()))
    }

    /// Says what is wrong with a value, and how to write a valid one.
    pub(crate) fn refuse_value(&self, problem: &str) -> Notice {
        advise(problem, format!("write {}", self.describe_value()))
    }

    /// Describes a valid value, for an error.
    pub(crate) fn describe_value(&self) -> String {
        let text = match self.shape {
            Shape::Text | Shape::TextOrEmpty | Shape::Path | Shape::Secret => {
                "a string in quotes, such as \"…\""
            }
            Shape::TextOrSwitch => "a string in quotes, or true or false",
            Shape::Texts => "a list of strings, such as [\"a\", \"b\"]",
            Shape::Tables(_) => {
                &format!("a list of tables, each starting with [[SECTION.{}]]", self.name)
            }
            Shape::Secrets => "a list of strings, such as [\"env:SECRET\"]",
            Shape::SecretTable if self.has_templates => {
                "a table of strings, with quotes around a name that has a dot: \
                 { \"a.b\" = \"{id}\" }"
            }
            Shape::SecretTable => "a table, such as { authorization = \"env:TOKEN\" }",
            Shape::Choice(words) => &format!("\"{}\"", words.join("\" or \"")),
            Shape::Duration => "a duration, such as \"5s\" or \"100ms\"",
            Shape::DurationOrOff => "a duration, such as \"7d\", or \"off\"",
            Shape::Size => "a size, such as \"64MiB\"",
            Shape::Integer => &format!("a whole number from {}", self.format_range()),
            Shape::Fraction => "a number from 0 to 1",
            Shape::Switch => "true or false, without quotes",
        };
        text.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_shows_the_given_name_and_not_the_text() {
        use Shape::{Choice, Duration, Fraction, Integer, Size};
        for shape in [Choice(&["a"]), Duration, Size, Integer, Fraction] {
            let range = 1..=2;
            let key = Key {
                name: "k",
                doc: "",
                shape,
                required: false,
                default: None,
                range,
                is_comma_separated: false,
                has_templates: false,
            };
            for text in ["hunter2", "77s", "77B"] {
                let error = key.parse_shown_as(text, "NAME").err().expect(text);
                assert!(error.contains("NAME") && !error.contains(text), "{error}");
            }
        }
    }
}
