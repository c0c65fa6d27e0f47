//! What sources and sinks declare alike.

use postrider_core::Code;
use postrider_settings::{Key, Settings};

/// Groups of codes, in the order in which the doctor shows them.
pub type CodeGroups = &'static [&'static [&'static Code]];

/// What the adapter assumes about a service that no test can reach: an id and a sentence each.
pub type Assumptions = &'static [(&'static str, &'static str)];

/// The constant facts of a kind.
pub trait Declare: Sync {
    /// Its section of the file.
    type Settings: Settings;
    /// Every code that it can report, beside those of [`postrider_core::codes::ANY`].
    const CODES: CodeGroups = &[];
    /// What `postrider probe` reports on.
    const ASSUMPTIONS: Assumptions = &[];
    /// Where it differs from the first release.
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

/// A key whose absence means something else than in the first release.
pub struct Difference {
    /// The key that makes it matter.
    pub beside: &'static str,
    /// The key that is absent.
    pub key: &'static str,
    /// The note, with the setting that brings the former behaviour back.
    pub text: &'static str,
}

impl Difference {
    /// Of the adapters whose `ca_file` added to the system's authorities.
    pub const SYSTEM_ROOTS: Self = Self {
        beside: "ca_file",
        key: "system_roots",
        text: "ca_file: only these certificates are trusted now; add system_roots = true to also \
               trust the system's, as the first release did, or system_roots = false to confirm",
    };
}
