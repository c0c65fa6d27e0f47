//! Finds the settings that behave differently than in Postrider's first release.
//!
//! releases/UPGRADING.md lists all cases. A file does not say which release it was written for, so
//! a note about a changed default is shown until the file gives that setting a value.

use postrider_adapter::Difference;
use postrider_core::{Notice, codes};
use postrider_settings::Problem;

use super::model::Config;

/// The settings of `[trace]` whose default has changed since Postrider's first release.
pub(super) const OF_TRACE: &[Difference] = &[Difference {
    beside: "otlp",
    key: "relation",
    text: "relation: a delivery's span has its own trace now; add relation = \"child\" to keep \
               it in the producer's, as the first release did, or relation = \"link\" to confirm",
}];

/// Returns a note for each changed default in `all` that affects the section `name`. `has` says
/// whether the file gives a setting of that section a value.
pub(super) fn find_in_section(
    name: &str,
    all: &[Difference],
    has: &dyn Fn(&str) -> bool,
) -> Vec<String> {
    let applies = |one: &&Difference| has(one.beside) && !has(one.key);
    all.iter().filter(applies).map(|one| format!("{name}.{}", one.text)).collect()
}

impl Config {
    /// Returns a note for each setting that behaves differently than in the first release. The note
    /// says how to restore the former behaviour.
    pub fn list_differences(&self) -> Vec<Notice> {
        let [_, admin, _, trace] = &self.fixed;
        let sinks = self.sinks.iter().map(|sink| &sink.chosen);
        let sinks = sinks.map(|sink| (sink.adapter.declared().differences, &sink.section));
        let mut notes = Vec::new();
        let source = (self.source.adapter.declared().differences, &self.source.section);
        for (all, section) in [source, (OF_TRACE, trace)].into_iter().chain(sinks) {
            let has = |key: &str| section.place_of(key).is_some();
            notes.extend(find_in_section(&section.name, all, &has));
        }
        let access = ["viewer_token", "operator_token", "public_metrics"];
        if self.admin.is_exposed() && access.iter().all(|key| admin.place_of(key).is_none()) {
            notes.push(
                "admin: the listener is open to other hosts, so /metrics needs a token now; add \
                 public_metrics = true to serve it as the first release did, or set viewer_token; \
                 a scraper that uses a host name also needs it in hosts"
                    .to_owned(),
            );
        }
        notes.into_iter().map(|text| codes::CONFIG_DIFFERENCE.notice(text)).collect()
    }

    /// Returns a notice for each sink that `postrider run` would refuse although Postrider's first
    /// release accepted it, for example because it connects without TLS.
    ///
    /// Other problems are left out: `init` often runs without the relay's files and secrets.
    pub fn list_refused_sinks(&self) -> Vec<Notice> {
        let known = self.sinks.iter().filter(|sink| sink.chosen.section.unresolved.is_empty());
        let refusals = known.filter_map(|sink| {
            let error = sink.build_passive().err()?;
            let is_new =
                |code: &_| [codes::CONFIG_PLAIN_TEXT, codes::CONFIG_DIFFERENCE].contains(code);
            let code = error.code().filter(is_new)?;
            let Problem { key, text, .. } = sink.locate(&error);
            Some(code.notice(format!("postrider run will refuse {key}: {text}")))
        });
        refusals.collect()
    }
}
