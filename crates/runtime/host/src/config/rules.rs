//! The settings of a sink's filter and rate limit.
//!
//! Invariant: a list of patterns that can only be a mistake, such as an empty `include_topics`, is
//! refused, because a filter drops events silently.

use postrider_core::{EventField, EventFilter, Notice};
use postrider_relay::RateLimit;
use postrider_serve::ForeignSyntax;
use postrider_settings::{Problem, Section, Settings, advise};

/// Which events a sink gets, and how fast.
#[derive(Settings)]
pub(super) struct RulesConfig {
    /// The topics that the sink gets, as a list or separated by commas; by default all. In each
    /// filter, `*` stands for any characters.
    #[setting(shape = Texts, comma_separated)]
    include_topics: Option<Vec<String>>,
    /// The topics to leave out, as a list or separated by commas.
    #[setting(shape = Texts, comma_separated)]
    exclude_topics: Vec<String>,
    /// The event types that the sink gets, as a list or separated by commas; by default all.
    #[setting(shape = Texts, comma_separated)]
    include_types: Option<Vec<String>>,
    /// The event types to leave out, as a list or separated by commas.
    #[setting(shape = Texts, comma_separated)]
    exclude_types: Vec<String>,
    /// The keys that the sink gets; by default all.
    #[setting(shape = Texts)]
    include_keys: Option<Vec<String>>,
    /// The keys to leave out.
    #[setting(shape = Texts)]
    exclude_keys: Vec<String>,
    /// The headers that an event must have, each as `name=pattern` or `name`.
    #[setting(shape = Texts)]
    include_headers: Vec<String>,
    /// The headers that an event must not have.
    #[setting(shape = Texts)]
    exclude_headers: Vec<String>,
    /// The maximum number of events per second, from all relays together. Retries count too.
    #[setting(range = 1..=1_000_000)]
    max_rate: Option<u32>,
    /// How many events may go at once after a quiet time; by default a tenth of `max_rate`.
    #[setting(range = 1..=1_000_000)]
    burst: Option<u32>,
}

/// Returns whether a setting of `[[sink]]` belongs to its filter or rate limit.
pub fn is_rule_key(name: &str) -> bool {
    RulesConfig::keys().iter().any(|key| key.name == name)
}

pub(super) fn read_rules(
    config: RulesConfig,
    section: &Section,
    problems: &mut Vec<Problem>,
) -> (EventFilter, Option<RateLimit>) {
    let mut refuse = |key: &str, text: Notice| problems.push(section.refuse(key, text));
    let mut filter = EventFilter::default();
    for (field, name, included, excluded) in [
        (EventField::Topic, "topics", config.include_topics, config.exclude_topics),
        (EventField::Type, "types", config.include_types, config.exclude_types),
        (EventField::Key, "keys", config.include_keys, config.exclude_keys),
    ] {
        for (verb, items) in [("include", included.as_ref()), ("exclude", Some(&excluded))] {
            let patterns = items.into_iter().flatten().map(String::as_str);
            if let Some(text) = find_foreign_syntax(patterns, field == EventField::Key) {
                refuse(&format!("{verb}_{name}"), text);
            }
        }
        if let Some(included) = included {
            if let Some(text) = find_mistake(name, &included, &excluded) {
                refuse(&format!("include_{name}"), text);
            }
            filter = filter.include(field.clone(), included);
        }
        filter = filter.exclude(field, excluded);
    }
    let mut read_headers = |key: &str, items: &[String]| {
        let values = items.iter().map(|item| item.split_once(['=', ':']).unwrap_or_default().1);
        if let Some(text) = find_foreign_syntax(values.map(str::trim), false) {
            refuse(key, text);
        }
        let headers = EventField::parse_headers(items);
        headers.inspect_err(|error| refuse(key, error.to_notice())).unwrap_or_default()
    };
    for (header, patterns) in read_headers("include_headers", &config.include_headers) {
        filter = filter.include(header, patterns);
    }
    for (header, patterns) in read_headers("exclude_headers", &config.exclude_headers) {
        filter = filter.exclude(header, patterns);
    }
    let rate = config.max_rate.map(RateLimit::new);
    if config.burst.is_some() && rate.is_none() && !section.unresolved.contains(&"max_rate") {
        refuse("burst", advise("has no effect without max_rate", "set max_rate, or remove burst"));
    }
    (filter, rate.map(|rate| rate.burst(config.burst.unwrap_or(rate.burst))))
}

/// Finds a filter pattern in the syntax of a broker, a shell or a regular expression, such as
/// `orders.>` or `^orders`. Returns a message with the remedy.
fn find_foreign_syntax<'a>(
    patterns: impl Iterator<Item = &'a str>,
    are_keys: bool,
) -> Option<Notice> {
    (1..).zip(patterns).find_map(|(number, pattern)| {
        let ForeignSyntax { problem, remedy, .. } =
            postrider_serve::find_foreign_syntax(pattern, are_keys)?;
        let remedy = format!("{remedy}. To match that character itself, write '*' for it");
        Some(advise(format!("item {number}: {problem}"), remedy))
    })
}

fn find_mistake(name: &str, included: &[String], excluded: &[String]) -> Option<Notice> {
    if included.is_empty() {
        let text = advise(
            "is empty, so the sink would get nothing",
            "add a pattern, or remove the setting",
        );
        return Some(text);
    }
    let is_cancelled = |item: &String| excluded.iter().any(|other| other == item || other == "*");
    let number = included.iter().position(is_cancelled)? + 1;
    Some(advise(
        format!("exclude_{name} cancels item {number}, as exclusions win"),
        "remove one of the two",
    ))
}
