//! The stable name of a cause, with its level, reason and remedy.
//!
//! Invariant: an id never changes its meaning, because scripts, alerts and dead letters hold it.

use std::fmt;
use std::ops::Deref;

/// How serious a finding is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Level {
    /// Events do not flow, or are being lost.
    Problem,
    /// Events flow, but a failure or an attack would cost more than it must.
    Warning,
    /// Worth knowing; nothing is wrong.
    Note,
}

impl Level {
    /// Returns the level as one word.
    pub fn name(self) -> &'static str {
        match self {
            Self::Problem => "problem",
            Self::Warning => "warning",
            Self::Note => "note",
        }
    }
}

/// The part of the doctor's examination that looks for a cause.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Step {
    /// Reading the configuration.
    Read,
    /// Connecting and logging in. For a sink, this is its whole start check.
    Connect,
    /// Opening the outbox.
    Open,
    /// The start checks of a database's log.
    Log,
    /// The advice of the configuration, the source or the sink.
    Advice,
    /// Leases, checkpoints and dead letters.
    Progress,
    /// Questions that only the doctor asks.
    Own,
    /// The same, but listed only where it applies: a file or a certificate that is configured.
    Optional,
    /// An error that a relay got when it published. It is listed only where it is found.
    Delivery,
}

/// One thing that can be wrong. Declare it with [`codes!`](crate::codes!).
#[derive(Debug, PartialEq, Eq)]
pub struct Code {
    /// Such as `net.login`.
    pub id: &'static str,
    /// How serious it is.
    pub level: Level,
    /// When the doctor looks for it.
    pub step: Step,
    /// Why it matters.
    pub why: &'static str,
    /// What to do.
    pub remedy: &'static str,
    /// Whether messages with this code end in a more exact remedy.
    pub is_remedy_general: bool,
}

impl Code {
    /// Returns a message with this code.
    pub fn notice(&'static self, text: impl Into<String>) -> Notice {
        Notice { code: Some(self), text: text.into() }
    }
}

/// A message for the operator about something that fails no call. It reads as its text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notice {
    /// The cause, if it has a name.
    pub code: Option<&'static Code>,
    /// What is wrong, and what to do.
    pub text: String,
}

impl Notice {
    /// Puts the place, such as a key or a table, before the text.
    #[must_use]
    pub fn prefixed(self, prefix: &str) -> Self {
        Self { text: format!("{prefix}{}", self.text), ..self }
    }

    /// Returns the id of the code, for a log line or JSON.
    pub fn code_id(&self) -> Option<&'static str> {
        self.code.map(|code| code.id)
    }

    /// Returns the texts alone.
    pub fn into_texts(notices: Vec<Self>) -> Vec<String> {
        notices.into_iter().map(|notice| notice.text).collect()
    }
}

impl From<String> for Notice {
    fn from(text: String) -> Self {
        Self { code: None, text }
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

/// Declares a constant for each [`Code`], and a list for each group.
///
/// A remedy follows `=>`. With `or`, the doctor prefers the one at the end of the message.
///
/// ```
/// postrider_core::codes! {
///     /// The codes of the printer.
///     PRINTER {
///         Connect Problem PRINTER_PAPER "printer.paper" "events wait" => "add paper";
///         Advice Warning PRINTER_INK "printer.ink" "events fade" or "replace the cartridge";
///     }
/// }
/// let error = postrider_core::Error::transient("tray 2 is empty").with_code(PRINTER_PAPER);
/// assert_eq!(error.code(), Some(PRINTER[0]));
/// ```
#[macro_export]
macro_rules! codes {
    (@is_general =>) => { false };
    (@is_general or) => { true };
    ($($(#[$doc:meta])* $group:ident {
        $($step:ident $level:ident $name:ident $id:literal $why:literal $how:tt $remedy:literal;)*
    })*) => {$(
        $(#[$doc])*
        pub const $group: &[&$crate::Code] = &[$($name),*];
        $(
            #[doc = concat!("The code `", $id, "`.")]
            pub const $name: &$crate::Code = &$crate::Code {
                id: $id,
                level: $crate::Level::$level,
                step: $crate::Step::$step,
                why: $why,
                remedy: $remedy,
                is_remedy_general: $crate::codes!(@is_general $how),
            };
        )*
    )*};
}
