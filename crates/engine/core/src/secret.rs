//! Text that must never be printed or logged.
//!
//! Invariant: the text leaves only through `expose` and `expose_verbatim`.

use std::fmt;
use std::path::Path;

/// A password, a token, a key, or a URL that contains any of these. `Debug` and `Display` hide the
/// text.
#[derive(Clone, Eq)]
pub struct Secret {
    text: String,
    file: Option<Box<Path>>,
    verbatim: Option<Box<str>>,
}

impl Secret {
    /// Wraps a text.
    pub fn new(text: impl Into<String>) -> Self {
        Self { text: text.into(), file: None, verbatim: None }
    }

    /// Names the file that the text came from. Stores and sinks that support rotation read the file
    /// again for new connections.
    #[must_use]
    pub fn with_file(self, file: &Path) -> Self {
        Self { file: Some(file.into()), ..self }
    }

    /// Returns the file that the text came from, if any.
    pub fn file(&self) -> Option<&Path> {
        self.file.as_deref()
    }

    /// Adds the verbatim text of the secret, as it stood in the settings or in its file: before
    /// variables were filled in, and before the file's content was cleaned up.
    #[must_use]
    pub fn with_verbatim(self, text: &str) -> Self {
        Self { verbatim: (text != self.text).then(|| text.into()), ..self }
    }

    /// Returns the text as it stood in the settings or in its file, if that differs from the
    /// secret. Postrider's release 1516d68 used that text as the key for hashed columns, so a
    /// source that it started still needs the text.
    pub fn expose_verbatim(&self) -> Option<&str> {
        self.verbatim.as_deref()
    }

    /// Returns the text. Call it only where the text is sent to its server.
    pub fn expose(&self) -> &str {
        &self.text
    }
}

/// Compares only the texts: the same token in two files is the same secret.
impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl<T: Into<String>> From<T> for Secret {
    fn from(text: T) -> Self {
        Self::new(text)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<secret>")
    }
}

impl fmt::Display for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<secret>")
    }
}
