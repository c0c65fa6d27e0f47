//! The stable name of a cause, with its level, reason and remedy.
//!
//! Invariant: a code's id never changes its meaning, because scripts, alerts and dead letters
//! contain the id.

use crate::Notice;

/// How serious the cause that a code names is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Level {
    /// Events do not flow, or are being lost.
    Problem,
    /// Events flow, but a failure or an attack would do more harm than necessary.
    Warning,
    /// The finding is worth knowing, but nothing is wrong.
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

/// The step in which `postrider doctor` checks for a cause.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Step {
    /// Reading the configuration.
    Read,
    /// Connecting and logging in. For a sink, this step has all checks that a relay makes when it
    /// starts the sink.
    Connect,
    /// Opening the outbox.
    Open,
    /// The checks that a relay makes before it reads a database's write-ahead log.
    Log,
    /// Checking that a sink's destination keeps its events, in order. A finding makes the sink
    /// wait, unless the sink's setting `accept` has the code. See [`safety`](crate::safety).
    Safety,
    /// Collecting the warnings about the configuration, the source or the sink.
    Advice,
    /// Checking leases, checkpoints and dead letters.
    Progress,
    /// Checks that only the doctor makes, and a running relay does not.
    Own,
    /// Checks that the doctor lists only where they apply, such as for a file or a certificate that
    /// is configured.
    Optional,
    /// An error that a relay got when it published an event. The doctor lists such a code only if
    /// it finds the error.
    Delivery,
}

/// One thing that can be wrong. Declare it with [`codes!`](crate::codes!).
#[derive(Debug, PartialEq, Eq)]
pub struct Code {
    /// The stable name of the cause, such as `net.login`.
    pub id: &'static str,
    /// How serious the cause is.
    pub level: Level,
    /// The step in which the doctor checks for the cause.
    pub step: Step,
    /// Why the cause matters.
    pub why: &'static str,
    /// What the operator should do.
    pub remedy: &'static str,
    /// Whether `remedy` is only a fallback, because errors and notices with this code have a more
    /// exact remedy.
    pub is_remedy_general: bool,
}

impl Code {
    /// Returns a notice with this code, which says what is wrong.
    pub fn notice(&'static self, problem: impl Into<String>) -> Notice {
        Notice::new(self, problem)
    }
}

/// Declares a constant for each [`Code`], and a list of the codes in each named block.
///
/// Each code is written as its step, level, constant, id, why it matters, and its remedy. The
/// remedy follows `=>` or `or`. With `or`, the doctor prefers the remedy of the error or notice
/// itself.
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
