//! The problems of a configuration, with their locations in the file.
//!
//! Invariant: every problem names the file, the line and column if there are any, the setting, and
//! a remedy.

use std::fmt;
use std::path::{Path, PathBuf};

use postrider_core::{Code, Notice, codes};

/// The name that stands in place of a file when environment variables hold the configuration.
pub const ENVIRONMENT: &str = "env:";

/// A location in the file. Both numbers count from 1; columns count characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    /// The line.
    pub line: usize,
    /// The character within the line.
    pub column: usize,
}

impl Place {
    /// The start of the file.
    pub const START: Self = Self { line: 1, column: 1 };

    /// Returns the location of a byte offset. An offset beyond the text or inside a character is
    /// rounded down.
    pub fn of(text: &str, offset: usize) -> Self {
        let before = &text[..text.floor_char_boundary(offset)];
        let line = before.matches('\n').count() + 1;
        let start = before.rfind('\n').map_or(0, |at| at + 1);
        Self { line, column: before[start..].chars().count() + 1 }
    }
}

/// One mistake in a configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// The location in the file. `None` if there is no line to point at, as in an unreadable file.
    pub place: Option<Place>,
    /// The setting's full name, such as `sink[0].url`. Empty if the problem concerns no setting.
    pub key: String,
    /// What is wrong and what to do, with the code of the cause if it has one.
    pub text: Notice,
}

impl Problem {
    /// Creates a problem that concerns no line and no setting.
    pub fn of_file(text: Notice) -> Self {
        Self { place: None, key: String::new(), text }
    }

    /// Returns the code of the cause, or else `config.valid`.
    pub fn code(&self) -> &'static Code {
        self.text.code.unwrap_or(codes::CONFIG_VALID)
    }

    /// Returns the name of the environment variable for this problem's setting, such as
    /// `POSTRIDER_SOURCE__URL`, if `file` is [`ENVIRONMENT`].
    pub fn find_variable(&self, file: &Path) -> Option<String> {
        let path = self.key.replace(['.', '['], "__").replace(']', "").to_uppercase();
        (file == Path::new(ENVIRONMENT) && !path.is_empty()).then(|| format!("POSTRIDER_{path}"))
    }
}

/// All problems of one configuration file.
#[derive(Debug)]
pub struct Problems {
    file: PathBuf,
    list: Vec<Problem>,
}

impl Problems {
    /// Collects the problems of `file`, and sorts them by their location.
    pub fn new(file: &Path, mut list: Vec<Problem>) -> Self {
        list.sort_by_key(|problem| problem.place);
        Self { file: file.to_owned(), list }
    }

    /// Checks that `list` is empty.
    ///
    /// # Errors
    /// The problems of `list`.
    pub fn check(file: &Path, list: Vec<Problem>) -> Result<(), Self> {
        if list.is_empty() { Ok(()) } else { Err(Self::new(file, list)) }
    }

    /// Returns the problems, in the file's order.
    pub fn list(&self) -> &[Problem] {
        &self.list
    }

    /// Returns the file in which the problems were found.
    pub fn file(&self) -> &Path {
        &self.file
    }
}

impl fmt::Display for Problems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = self.list.len();
        let noun = if count == 1 { "problem" } else { "problems" };
        write!(f, "configuration is not usable ({count} {noun}); nothing was started")?;
        for problem in &self.list {
            if let Some(variable) = problem.find_variable(&self.file) {
                write!(f, "\n  {variable}: {}", problem.text)?;
                continue;
            }
            write!(f, "\n  {}", self.file.display())?;
            if let Some(Place { line, column }) = problem.place {
                write!(f, ":{line}:{column}")?;
            }
            f.write_str(": ")?;
            if !problem.key.is_empty() {
                write!(f, "{}: ", problem.key)?;
            }
            f.write_str(&problem.text)?;
        }
        Ok(())
    }
}

impl std::error::Error for Problems {}

/// Returns the valid name that is most similar to `given`, if one is similar enough.
pub fn nearest<'a>(given: &str, valid: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let given = given.to_lowercase();
    valid
        .into_iter()
        .map(|name| (strsim::damerau_levenshtein(&given, &name.to_lowercase()), name))
        .filter(|(distance, name)| *distance <= 2.max(name.len() / 3))
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, name)| name)
}

/// Returns the remedy `did you mean "name"?` for the nearest valid name, or an empty text.
pub fn ask_if_meant<'a>(given: &str, valid: impl IntoIterator<Item = &'a str>) -> String {
    nearest(given, valid).map_or(String::new(), |name| format!("did you mean {name:?}?"))
}

/// Returns `; did you mean "name"?` for the nearest valid name, or an empty text.
pub fn suggest<'a>(given: &str, valid: impl IntoIterator<Item = &'a str>) -> String {
    let question = ask_if_meant(given, valid);
    if question.is_empty() { question } else { format!("; {question}") }
}

/// Returns a notice without a code, which says what is wrong and what to do.
pub fn advise(problem: impl Into<String>, remedy: impl AsRef<str>) -> Notice {
    Notice::new(None, problem).with_remedy(remedy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_count_lines_and_characters_from_one() {
        let text = "a = 1\nü = \"x\"\n";
        assert_eq!(Place::of(text, 0), Place { line: 1, column: 1 });
        assert_eq!(Place::of(text, 6), Place { line: 2, column: 1 });
        assert_eq!(Place::of(text, 8), Place { line: 2, column: 2 });
        // Offset 7 is inside the two bytes of ü, and 999 is beyond the end of the text.
        assert_eq!(Place::of(text, 7), Place { line: 2, column: 1 });
        assert_eq!(Place::of(text, 999), Place { line: 3, column: 1 });
    }

    #[test]
    fn the_nearest_name_must_be_near() {
        let names = ["topic", "url", "on_failure"];
        assert_eq!(nearest("tpoic", names), Some("topic"));
        assert_eq!(nearest("on_fail", names), Some("on_failure"));
        assert_eq!(nearest("zzzzzz", names), None);
    }
}
