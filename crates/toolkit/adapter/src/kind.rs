//! The constant facts that every kind of source or sink declares.

use postrider_core::Code;
use postrider_settings::{Key, Settings};

/// Groups of codes, in the order in which the doctor shows them.
pub type CodeGroups = &'static [&'static [&'static Code]];

/// The adapter's assumptions about a hosted service that tests cannot reach. Each has an id and a
/// sentence.
pub type Assumptions = &'static [(&'static str, &'static str)];

/// The constant facts of a kind of source or sink.
pub trait Declare: Sync {
    /// The settings of the kind's section in the configuration file.
    type Settings: Settings;
    /// Every code that the kind can report, besides the codes in [`postrider_core::codes::ANY`].
    const CODES: CodeGroups = &[];
    /// The assumptions that `postrider probe` tests and reports.
    const ASSUMPTIONS: Assumptions = &[];
    /// The kind's settings whose meaning has changed since the first release.
    const DIFFERENCES: &[Difference] = &[];
}

/// The facts of [`Declare`] as a value.
pub struct Declaration {
    /// One sentence about the kind.
    pub doc: &'static str,
    /// See [`Declare::CODES`].
    pub codes: CodeGroups,
    /// See [`Declare::ASSUMPTIONS`].
    pub assumptions: Assumptions,
    /// See [`Declare::DIFFERENCES`].
    pub differences: &'static [Difference],
}

/// [`Declare`] as a trait object.
pub trait Adapter: Sync {
    /// Returns the kind's constant facts.
    fn declared(&self) -> Declaration;

    /// Returns the kind's own keys.
    fn keys(&self) -> Vec<&'static Key>;
}

impl<K: Declare> Adapter for K {
    fn declared(&self) -> Declaration {
        Declaration {
            doc: K::Settings::DOC,
            codes: K::CODES,
            assumptions: K::ASSUMPTIONS,
            differences: K::DIFFERENCES,
        }
    }

    fn keys(&self) -> Vec<&'static Key> {
        K::Settings::keys()
    }
}

/// A key whose default behaviour has changed since the first release.
pub struct Difference {
    /// The difference matters only in a section that sets this key.
    pub beside: &'static str,
    /// The key whose default has changed. Setting it to any value ends the note.
    pub key: &'static str,
    /// The note, with the setting that brings the former behaviour back.
    pub text: &'static str,
}

impl Difference {
    /// The difference of adapters that, in the first release, trusted the system's certificate
    /// authorities in addition to `ca_file`.
    pub const SYSTEM_ROOTS: Self = Self {
        beside: "ca_file",
        key: "system_roots",
        text: "ca_file: only these certificates are trusted now; add system_roots = true to also \
               trust the system's, as the first release did, or system_roots = false to confirm",
    };
}
