//! The values that `kind` may have in a configuration file.

use postrider_core::application_codes::APPLICATIONS;
use postrider_core::{Code, codes};

use crate::fleet_codes::FLEET;
use crate::sink::SinkAdapter;
use crate::source::SourceAdapter;

/// One value that `kind` may have in the configuration file, with its adapter.
pub struct Kind<A: ?Sized + 'static> {
    /// The value of `kind`, such as `sqlite`.
    pub name: &'static str,
    /// The cargo feature that adds this kind to a build.
    pub feature: &'static str,
    /// The kind's adapter. `None` if this build does not have the feature.
    pub adapter: Option<&'static A>,
}

/// All kinds of sources and sinks that a program knows.
#[derive(Clone, Copy)]
pub struct Kinds {
    /// Every kind of `[source]`.
    pub sources: &'static [Kind<dyn SourceAdapter>],
    /// Every kind of `[[sink]]`.
    pub sinks: &'static [Kind<dyn SinkAdapter>],
}

impl Kinds {
    /// Returns every code of this build, sorted by id.
    pub fn list_codes(&self) -> Vec<&'static Code> {
        let sources = self.sources.iter().filter_map(|kind| Some(kind.adapter?.declared().codes));
        let sinks = self.sinks.iter().filter_map(|kind| Some(kind.adapter?.declared().codes));
        let mut all = [codes::CONFIG, codes::PROCESS, codes::ANY, APPLICATIONS, FLEET].concat();
        all.extend(sources.chain(sinks).flat_map(|groups| groups.concat()));
        all.sort_by_key(|code| code.id);
        all.dedup();
        all
    }

    /// Returns the code with this id.
    pub fn find_code(&self, id: &str) -> Option<&'static Code> {
        self.list_codes().into_iter().find(|code| code.id == id)
    }
}
