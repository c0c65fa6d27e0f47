//! The constant facts that every kind of source or sink declares.

use postrider_core::Code;
use postrider_settings::{Key, Settings};

/// Groups of codes, in the order in which the doctor shows them.
pub type CodeGroups = &'static [&'static [&'static Code]];

/// What the adapter assumes about a hosted service that the project's tests cannot reach. Each
/// assumption has an id and a sentence, such as `login` and "the service accepts the signature".
pub type Assumptions = &'static [(&'static str, &'static str)];

/// The constant facts of a kind of source or sink.
pub trait Declare: Sync {
    /// The settings of the kind's section in the configuration file.
    type Settings: Settings;
    /// Every code that the kind can report, besides the codes in [`postrider_core::codes::ANY`].
    const CODES: CodeGroups = &[];
    /// What the adapter assumes about its hosted service. `postrider probe` tests these assumptions
    /// against the real service, and reports the results.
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

    /// Returns the settings that this kind declares for its section of the configuration file.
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

/// A setting whose default behaviour has changed since Postrider's first release. `config check`
/// and `init` print a note about it.
pub struct Difference {
    /// The note is printed only for a section that has this other setting, such as `ca_file`.
    pub beside: &'static str,
    /// The setting whose default has changed. Once the file gives it any value, the note is not
    /// printed.
    pub key: &'static str,
    /// The note, with the setting that brings the former behaviour back.
    pub text: &'static str,
}

impl Difference {
    /// The note for adapters that trust only `ca_file` if it is set. In the first release they also
    /// trusted the system's certificate authorities.
    pub const SYSTEM_ROOTS: Self = Self {
        beside: "ca_file",
        key: "system_roots",
        text: "ca_file: only these certificates are trusted now; add system_roots = true to also \
               trust the system's, as the first release did, or system_roots = false to confirm",
    };
}
