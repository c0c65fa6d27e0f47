//! Parses a file with `[fleet]`, and builds each member's configuration from its template.
//!
//! Invariant: a member must pass every rule that a single route must, because the same parser reads
//! the template's text again for each member. So a sleeping member needs no parsed configuration.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use postrider_adapter::fleet_codes::FLEET_START;
use postrider_adapter::{Kinds, describe_if_public};
use postrider_core::{Notice, StartFrom, codes};
use postrider_settings::{
    Lookup, Problem, Problems, Reader, Section, Settings, advise, has_reference,
};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::changes::list_changed_keys;
use super::filling::Filler;
use super::fleet_settings::FleetConfig;
use super::member::{Member, SOURCE_KEYS};
use super::model::{AdapterSection, Config, Origin};
use super::parse::{Input, Requirement, Role, collect_problems, describe_no_feed};
use super::sections::{CONTROL, KIND, PROCESS_SECTIONS};
use super::url_guard::check_url;
use super::weak::has_password;

/// A configuration file with `[fleet]`.
#[derive(Clone)]
pub struct FleetTemplate {
    /// `[fleet]`.
    pub settings: FleetConfig,
    /// The section that `settings` was read from.
    pub section: Section,
    /// The configuration with its placeholders still in it. Its source and sinks can't be opened.
    pub template: Config,
    /// `[fleet.control]`, as a source without sinks.
    pub control: Option<Config>,
    /// Set when a member's secret, such as a URL in a file, was rewritten and names another outbox.
    /// The next read of the list of members then checks every member's outbox again.
    pub(crate) has_moved_member: Arc<AtomicBool>,
    /// The names of the labels that the template uses in secret settings, in lower case.
    secret_labels: BTreeSet<String>,
    text: Arc<str>,
    requirement: Requirement,
    lookup: Lookup,
}

impl FleetTemplate {
    /// Reads the `[fleet]` table, and the `rest` of the file as the template.
    pub(super) fn parse<'a>(
        input: Input<'a>,
        fleet: Spanned<DeValue<'a>>,
        mut rest: DeTable<'a>,
    ) -> Result<Self, Problems> {
        let mut reader = input.start_reader();
        let place = reader.place_of(&fleet);
        let DeValue::Table(mut table) = fleet.into_inner() else {
            return Err(input.refuse(
                place,
                "fleet",
                advise("must be one table", "write [fleet] once"),
            ));
        };
        if let Some((key, _)) = rest.remove_entry("serve") {
            reader.report(reader.place_of(&key), "serve", describe_no_feed());
        }
        let control = table.remove(CONTROL);
        let section = reader.read_section("fleet", place, &table, FleetConfig::keys());
        let conflict = match ["folder", "query"].map(|key| table.contains_key(key)) {
            [false, false] => {
                Some(("folder", advise("is missing", "list the members by `folder` or `query`")))
            }
            [true, true] => {
                Some(("query", advise("`folder` also lists the members", "remove one of them")))
            }
            [false, true] if control.is_none() => {
                Some(("query", advise("needs a database", "add [fleet.control] with its `url`")))
            }
            _ => None,
        };
        reader.problems.extend(conflict.map(|(key, text)| section.refuse(key, text)));
        let control = control.and_then(|control| parse_control(input, control, &rest, &mut reader));
        if let Some(control) = &control
            && table.contains_key("query")
        {
            let refusal = control.source.adapter.check_member_query().err();
            reader.problems.extend(refusal.map(|error| section.refuse("query", error.to_notice())));
        }
        let template = collect_problems(input.parse_route(rest, Role::Template), &mut reader);
        let secret_labels = template.clone().map(|sample| check_sample(sample, &mut reader));
        reader.check()?;
        let mut template = template.expect("it is only missing after a problem was reported");
        template.weak.extend(describe_start(&template));
        Ok(Self {
            settings: FleetConfig::read(&section),
            section,
            template,
            control,
            has_moved_member: Arc::default(),
            secret_labels: secret_labels.unwrap_or_default(),
            text: input.text.into(),
            requirement: input.requirement,
            lookup: input.lookup,
        })
    }

    /// Returns the configuration of one member. It reads `file:` values again, and contacts no
    /// server.
    ///
    /// # Errors
    /// The problems of the member's own file or row, or if there are none, the problems of the
    /// template.
    pub fn configure(&self, member: &Member) -> Result<Config, Problems> {
        let mut config = self.parse_member(member, self.requirement, &[])?;
        let Config { admin, log, trace, fixed, references, .. } = &self.template;
        config.admin = admin.clone();
        config.log = log.clone();
        config.trace = trace.clone();
        config.fixed = fixed.clone();
        config.references.extend(references);
        // The template's own notices are reported once, and not again for each member.
        config.weak.retain(|notice| {
            !self.template.weak.contains(notice) && notice.code != Some(codes::CONFIG_SECRET)
        });
        let shares_clients = self.settings.share_clients;
        config.set_origin(Origin::Member(member.clone()), member.name(), shares_clients);
        let has_secret = ["url", "password", "key"].iter().any(|key| {
            let text = member.find(&format!("source.{key}")).map(|own| own.text.expose());
            let text = text.filter(|text| !has_reference(text));
            text.is_some_and(|text| *key != "url" || has_password(text))
        });
        if has_secret {
            config.weak.extend(member.file.as_deref().and_then(describe_if_public));
        }
        Ok(config)
    }

    /// Works like [`configure`](Self::configure), but reads only the member's source.
    pub(crate) fn configure_without_sinks(&self, member: &Member) -> Result<Config, Problems> {
        self.parse_member(member, Requirement::Source, &["sink", "relay"])
    }

    fn parse_member(
        &self,
        member: &Member,
        requirement: Requirement,
        left_out: &[&str],
    ) -> Result<Config, Problems> {
        let Config { kinds, file, .. } = &self.template;
        let input =
            Input { kinds: *kinds, text: &self.text, file, requirement, lookup: self.lookup };
        let mut table = input.start_reader().parse()?;
        for name in PROCESS_SECTIONS.iter().chain(left_out).chain(&["fleet"]) {
            table.remove(*name);
        }
        let config = input.parse_route(table, Role::Member(member)).and_then(|config| {
            let problem = check_url(&self.template.source.section, &config.source.section, member);
            Problems::check(file, Vec::from_iter(problem)).map(|()| config)
        });
        config.map_err(|problems| self.attribute_problems(problems, member))
    }

    /// Reports problems at the member's file or row instead of the template, if they concern a
    /// value that the member sets or should set.
    fn attribute_problems(&self, problems: Problems, member: &Member) -> Problems {
        let source = &self.template.source.section;
        let mut own = Vec::new();
        for problem in problems.list() {
            let value = member.find(&problem.key);
            let is_missing = problem.place == source.place
                && source.unresolved.iter().any(|key| problem.key == format!("source.{key}"));
            if value.is_some() || is_missing || problem.key.starts_with("labels.") {
                let place = value.and_then(|value| value.place);
                own.push(Problem { place, ..problem.clone() });
            }
        }
        Problems::check(member.origin(), own).err().unwrap_or(problems)
    }

    /// Returns whether the label fills in a secret setting, such as a password or a URL.
    pub(crate) fn is_secret_label(&self, name: &str) -> bool {
        self.secret_labels.contains(&name.to_ascii_lowercase())
    }

    /// Keeps hiding the labels that `old` hid. A member's label may still hold the secret after the
    /// template has stopped using it.
    pub(crate) fn keep_secret_labels(&mut self, old: &Self) {
        self.secret_labels.extend(old.secret_labels.iter().cloned());
    }

    /// Returns the names of the `[source]` settings that a member may set.
    pub(super) fn list_member_keys(&self) -> Vec<&'static str> {
        let names = self.template.source.adapter.keys().into_iter().map(|key| key.name);
        names.filter(|name| SOURCE_KEYS.contains(name)).collect()
    }

    /// Builds the sinks that can be checked with sample values in place of a member's.
    pub(super) fn check_sinks(&self) -> Result<(), Problems> {
        let mut sample = self.template.clone();
        sample.sinks.retain_mut(|sink| fill_sample(&mut sink.chosen.section, &mut Vec::new()).0);
        sample.build_sinks().map(drop)
    }

    /// Returns whether both templates have the same text, and the same values in the variables and
    /// files that the text refers to.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        let mut sinks = self.template.sinks.iter().zip(&other.template.sinks);
        self.text == other.text
            && sinks.all(|(one, other)| one.is_same(other))
            && self.template.list_source_changes(&other.template.source).is_empty()
            && list_changed_keys(&self.template.fixed[0], &other.template.fixed[0]).is_empty()
            && self.list_changed_keys(other).is_empty()
    }

    /// Returns the settings of `[fleet]` that differ, such as `fleet.slots` and `fleet.control`.
    pub(crate) fn list_changed_keys(&self, new: &Self) -> Vec<String> {
        let is_same_control = match (&self.control, &new.control) {
            (Some(old), Some(Config { source, .. })) => {
                old.source.kind == source.kind && old.list_source_changes(source).is_empty()
            }
            (old, new) => old.is_none() && new.is_none(),
        };
        let keys = list_changed_keys(&self.section, &new.section).into_iter();
        keys.chain((!is_same_control).then_some(CONTROL))
            .map(|key| format!("fleet.{key}"))
            .collect()
    }
}

/// Returns the first kind of the family that `kind` belongs to, such as `postgres-feed` for
/// `postgres-wal`. That kind does not read the database's write-ahead log.
fn find_plain_kind(kinds: Kinds, kind: &str) -> Option<&'static str> {
    let family = kind.trim().split(['-', '_']).next()?.to_ascii_lowercase();
    let mut names = kinds.sources.iter().map(|kind| kind.name);
    names.find(|name| name.split('-').next() == Some(&family))
}

/// Reads `[fleet.control]` as a source. Unless it has a kind, it gets the members' kind of
/// database.
fn parse_control<'a>(
    input: Input<'a>,
    mut control: Spanned<DeValue<'a>>,
    file: &DeTable<'a>,
    reader: &mut Reader<'_>,
) -> Option<Config> {
    let span = control.span();
    let of_members = file.get("source").and_then(|it| it.get_ref().get(KIND)?.get_ref().as_str());
    if let Some(kind) = of_members.and_then(|kind| find_plain_kind(input.kinds, kind))
        && let DeValue::Table(own) = control.get_mut()
        && !own.contains_key(KIND)
    {
        let value = Spanned::new(span.clone(), DeValue::String(kind.into()));
        own.insert(Spanned::new(span.clone(), KIND.into()), value);
    }
    let mut table = DeTable::default();
    table.insert(Spanned::new(span, "source".into()), control);
    table.extend(file.get_key_value("relay").map(|(name, relay)| (name.clone(), relay.clone())));
    let input = Input { requirement: Requirement::Source, ..input };
    let config = collect_problems(input.parse_route(table, Role::Control), reader)?;
    let AdapterSection { kind, section, .. } = &config.source;
    if let Some(first) = find_plain_kind(input.kinds, kind).filter(|first| first != kind) {
        let text =
            advise("the control database's log is not read", format!("set kind = {first:?}"));
        reader.problems.push(section.refuse(KIND, text));
    }
    Some(config)
}

/// Returns a notice that explains what `from = "now"` means for a member, if a sink has that
/// setting.
fn describe_start(template: &Config) -> Option<Notice> {
    let sink = template.sinks.iter().find(|sink| sink.options.from == StartFrom::Now)?;
    template.source.adapter.has_outbox().then(|| {
        FLEET_START
            .notice(format!(
                "{}.from: \"now\" is each member's init, or without one its first run",
                sink.chosen.section.name
            ))
            .with_remedy(FLEET_START.remedy)
    })
}

/// Reports the placeholders that no member could fill in. Returns the labels that are used in
/// secret settings.
fn check_sample(mut sample: Config, reader: &mut Reader<'_>) -> BTreeSet<String> {
    let sinks = sample.sinks.iter_mut().map(|sink| &mut sink.chosen.section);
    // The source's adapter checks its settings only for a real member, which may set its own
    // address or password.
    let sections = [&mut sample.source.section].into_iter().chain(sinks);
    sections.flat_map(|section| fill_sample(section, &mut reader.problems).1).collect()
}

/// Fills a section with sample values. Returns whether the result can be checked like a real
/// member's section, and the labels that are used in its secrets.
fn fill_sample(section: &mut Section, problems: &mut Vec<Problem>) -> (bool, BTreeSet<String>) {
    let mut filler = Filler::new(None);
    let failed = filler.fill_section(section);
    let is_whole = failed.is_empty() && section.unresolved.is_empty();
    problems.extend(failed);
    if filler.varying.contains(&"name") {
        problems.push(
            section.refuse("name", advise("is the same for all members", "remove the placeholder")),
        );
    }
    (is_whole && !filler.needs_member, filler.secret_labels)
}
