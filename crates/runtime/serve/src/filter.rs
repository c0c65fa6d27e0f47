//! Selects events by what a reader's bearer token may read (its scope), and by the filter of a
//! request.
//!
//! Invariant: a request can only narrow its token's scope, because an event must match both.

use postrider_core::{EventField, EventFilter, Pattern};

use crate::config::ReaderConfig;
use crate::problem::{ApiResult, OUT_OF_SCOPE, Problem};
use crate::query::Query;
use crate::syntax::find_foreign_syntax;

/// The most filter values in one request. Every value is compared with every event.
const MAX_VALUES: usize = 100;
const BAD_HEADER: &str = "include-header and exclude-header need a header; send NAME=PATTERN";

/// What a token may read. An empty list allows all.
#[derive(Default)]
pub(crate) struct Scope {
    topics: Vec<String>,
    types: Vec<String>,
    key_prefixes: Vec<String>,
    pub(crate) filter: EventFilter,
}

fn is_allowed(list: &[String], is_match: impl Fn(&str) -> bool) -> bool {
    list.is_empty() || list.iter().any(|value| is_match(value))
}

/// Restricts `filter` to events whose `field` matches one of `values`. An empty list changes
/// nothing.
fn narrow(
    filter: EventFilter,
    field: EventField,
    values: &[String],
    read: fn(&str) -> Pattern,
) -> EventFilter {
    if values.is_empty() {
        return filter;
    }
    filter.include(field, values.iter().map(|value| read(value)))
}

impl Scope {
    fn new(topics: Vec<String>, types: Vec<String>, key_prefixes: Vec<String>) -> Self {
        let filter = narrow(EventFilter::default(), EventField::Topic, &topics, Pattern::exact);
        let filter = narrow(filter, EventField::Type, &types, Pattern::exact);
        let filter = narrow(filter, EventField::Key, &key_prefixes, Pattern::prefix);
        Self { topics, types, key_prefixes, filter }
    }

    pub(crate) fn from_reader(config: &ReaderConfig) -> Self {
        let list = |values: &Option<Vec<String>>| values.clone().unwrap_or_default();
        Self::new(list(&config.topics), list(&config.types), list(&config.key_prefixes))
    }

    /// Parses the filter of a request. A topic, type or key outside the token's scope is refused,
    /// because the reader would wait for such events for ever.
    pub(crate) fn parse_filter(&self, query: &Query) -> ApiResult<EventFilter> {
        // FeedAPI defines these two parameters, and their values ignore case.
        let [caseless, skipped] = ["event-types", "skip-event-types"].map(|name| {
            let parts = query.list(name).flat_map(|value| value.split(';'));
            parts.filter(|part| !part.is_empty()).map(str::to_owned).collect::<Vec<_>>()
        });
        let mut count = caseless.len() + skipped.len();
        let mut list = |name: &str| {
            count += query.list(name).count();
            query.list(name).map(str::to_owned).collect::<Vec<_>>()
        };
        let keys = list("key");
        let Self { topics, types, key_prefixes, filter } =
            Self::new(list("topic"), list("type"), list("key-prefix"));
        let filter = add_patterns(filter, &mut list)?;
        if count > MAX_VALUES {
            return Err(Problem::bad_parameter(
                "the filters have too many values; send at most 100 in total",
            ));
        }
        if !caseless.is_empty() && !skipped.is_empty() {
            return Err(Problem::bad_parameter("send event-types or skip-event-types, not both"));
        }
        let overlaps = |a: &str, b: &str| a.starts_with(b) || b.starts_with(a);
        let is_within = topics.iter().all(|a| is_allowed(&self.topics, |b| a == b))
            && types.iter().all(|a| is_allowed(&self.types, |b| a == b))
            && caseless.iter().all(|a| is_allowed(&self.types, |b| a.eq_ignore_ascii_case(b)))
            && keys.iter().all(|a| is_allowed(&self.key_prefixes, |b| a.starts_with(b)))
            && key_prefixes.iter().all(|a| is_allowed(&self.key_prefixes, |b| overlaps(a, b)));
        let filter = narrow(filter, EventField::Key, &keys, Pattern::exact);
        let filter = narrow(filter, EventField::Type, &caseless, Pattern::caseless)
            .exclude(EventField::Type, skipped.iter().map(|name| Pattern::caseless(name)));
        is_within.then_some(filter).ok_or(OUT_OF_SCOPE)
    }
}

fn check_syntax(pattern: &str, is_key: bool) -> ApiResult<()> {
    find_foreign_syntax(pattern, is_key).map_or(Ok(()), |it| Err(Problem::bad_parameter(it.detail)))
}

/// Adds the `include-…` and `exclude-…` parameters to `filter`. They work like a sink's filter
/// settings.
fn add_patterns(
    mut filter: EventFilter,
    list: &mut dyn FnMut(&str) -> Vec<String>,
) -> ApiResult<EventFilter> {
    for (field, include, exclude) in [
        (EventField::Topic, "include-topic", "exclude-topic"),
        (EventField::Type, "include-type", "exclude-type"),
        (EventField::Key, "include-key", "exclude-key"),
    ] {
        let [included, excluded] = [include, exclude].map(&mut *list);
        for pattern in included.iter().chain(&excluded) {
            check_syntax(pattern, field == EventField::Key)?;
        }
        filter = narrow(filter, field.clone(), &included, |text| text.into());
        filter = filter.exclude(field, excluded);
    }
    let mut read = |name| {
        let items = list(name);
        for (_, pattern) in items.iter().filter_map(|item| item.split_once(['=', ':'])) {
            check_syntax(pattern.trim(), false)?;
        }
        EventField::parse_headers(&items).map_err(|_| Problem::bad_parameter(BAD_HEADER))
    };
    for (header, patterns) in read("include-header")? {
        filter = filter.include(header, patterns);
    }
    for (header, patterns) in read("exclude-header")? {
        filter = filter.exclude(header, patterns);
    }
    Ok(filter)
}
