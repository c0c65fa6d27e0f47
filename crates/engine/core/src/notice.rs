//! A message for the operator: what is wrong, and what to do.

use std::fmt;
use std::ops::Deref;

use crate::Code;

/// What stands between a problem and its remedy, in a notice and in an error.
pub(crate) const BEFORE_REMEDY: &str = "; ";

/// A message for the operator about a problem that does not make a call fail.
///
/// It displays as "what is wrong; what to do", and dereferences to that text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notice {
    /// The code of the cause, if the cause has a code.
    pub code: Option<&'static Code>,
    /// The whole message. It ends with the remedy, if there is one.
    text: String,
    /// The length of the remedy in bytes, or 0.
    remedy_length: usize,
}

impl Notice {
    /// Creates a notice that says what is wrong.
    pub fn new(code: impl Into<Option<&'static Code>>, problem: impl Into<String>) -> Self {
        Self { code: code.into(), text: problem.into(), remedy_length: 0 }
    }

    /// Says what the operator should do. A second remedy replaces the first, and an empty one
    /// changes nothing.
    #[must_use]
    pub fn with_remedy(self, remedy: impl AsRef<str>) -> Self {
        let remedy = remedy.as_ref();
        if remedy.is_empty() {
            return self;
        }
        let text = [self.problem(), remedy].join(BEFORE_REMEDY);
        Self { text, remedy_length: remedy.len(), ..self }
    }

    /// Rewrites what is wrong, and keeps the code and the remedy.
    #[must_use]
    pub fn map_problem(self, rewrite: impl FnOnce(&str) -> String) -> Self {
        Self::new(self.code, rewrite(self.problem())).with_remedy(self.remedy().unwrap_or_default())
    }

    /// Puts `prefix`, such as the name of a setting or a table, before the problem.
    #[must_use]
    pub fn prefixed(self, prefix: &str) -> Self {
        self.map_problem(|problem| format!("{prefix}{problem}"))
    }

    /// Returns what is wrong, without the remedy.
    pub fn problem(&self) -> &str {
        let suffix = self.remedy().map_or(0, |remedy| BEFORE_REMEDY.len() + remedy.len());
        &self.text[..self.text.len() - suffix]
    }

    /// Returns the remedy that [`with_remedy`](Self::with_remedy) has set.
    pub fn remedy(&self) -> Option<&str> {
        (self.remedy_length > 0).then(|| &self.text[self.text.len() - self.remedy_length..])
    }

    /// Returns the id of the code, for a log line or JSON.
    pub fn code_id(&self) -> Option<&'static str> {
        self.code.map(|code| code.id)
    }

    /// Returns the texts of the notices, without their codes.
    pub fn into_texts(notices: Vec<Self>) -> Vec<String> {
        notices.into_iter().map(String::from).collect()
    }
}

impl From<String> for Notice {
    fn from(problem: String) -> Self {
        Self::new(None, problem)
    }
}

impl From<Notice> for String {
    fn from(notice: Notice) -> Self {
        notice.text
    }
}

impl Deref for Notice {
    type Target = str;

    fn deref(&self) -> &str {
        &self.text
    }
}

impl fmt::Display for Notice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_in_the_problem_cannot_write_the_remedy() {
        let notice = Notice::new(None, "table x; DROP TABLE t is locked");
        assert_eq!((notice.problem(), notice.remedy()), (&*notice, None));
        let notice = notice.with_remedy("old").with_remedy("end the lock; é").prefixed("source: ");
        assert_eq!(notice.problem(), "source: table x; DROP TABLE t is locked");
        assert_eq!(notice.remedy(), Some("end the lock; é"));
        assert_eq!(&*notice, "source: table x; DROP TABLE t is locked; end the lock; é");
    }
}
