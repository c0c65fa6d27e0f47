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
}

/// The facts of [`Declare`] as a value.
pub struct Declaration {
    /// One sentence about the kind.
    pub doc: &'static str,
    /// See [`Declare::CODES`].
    pub codes: CodeGroups,
    /// See [`Declare::ASSUMPTIONS`].
    pub assumptions: Assumptions,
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
        Declaration { doc: K::Settings::DOC, codes: K::CODES, assumptions: K::ASSUMPTIONS }
    }

    fn keys(&self) -> Vec<&'static Key> {
        K::Settings::keys()
    }
}
