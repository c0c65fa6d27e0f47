//! The HTML components that pages share: tables, form fields, badges and formatted values.
//!
//! Invariant: all markup comes from `html!`, which escapes every value; nothing is pasted in raw.

use std::time::Duration;

use maud::{Markup, html};
use postrider_adapter::text::{escape, format_duration};

use crate::call::Call;
use crate::params::{Input, Param, build_link};

/// The most characters of untrusted text that a list shows.
const BRIEF_CHARS: usize = 160;
/// The most fields that a phone shows in one row.
const MAX_UNFOLDED_FIELDS: usize = 2;
/// The text of an empty list whose search has left something out. It must not claim that nothing
/// exists.
pub(crate) const NONE_IN_PART: &str =
    "Nothing matches in the part that was searched. There may be matches in the rest.";

/// Shows untrusted text so that it can't hide characters or reverse the direction of nearby text.
pub(crate) fn render_text(value: &str) -> Markup {
    html! { bdi { (escape(value)) } }
}

/// Shows the start of untrusted text.
pub(crate) fn render_brief(value: &str) -> Markup {
    match value.char_indices().nth(BRIEF_CHARS) {
        Some((end, _)) => render_text(&format!("{}…", &value[..end])),
        None => render_text(value),
    }
}

/// Shows a name that a person may copy.
pub(crate) fn render_code(value: &str) -> Markup {
    html! { code { (render_brief(value)) } }
}

/// Writes a count with separators: `12,345`.
pub(crate) fn count(number: u64) -> String {
    match number {
        0..1_000 => number.to_string(),
        _ => format!("{},{:03}", count(number / 1_000), number % 1_000),
    }
}

/// Writes a figure with `format`, or a dash if it is not known.
pub(crate) fn format_or_dash<T>(figure: Option<T>, format: fn(T) -> String) -> String {
    figure.map_or("–".to_owned(), format)
}

/// Writes a count with its noun: `1 event`, `2 events`.
pub(crate) fn format_count(number: u64, noun: &str) -> String {
    postrider_core::pluralise(count(number), noun)
}

/// Writes a duration. From 1 s to 10 s it has tenths, because a whole second is too coarse there.
pub(crate) fn format_seconds(value: f64) -> String {
    if (1.0..10.0).contains(&value) {
        return format!("{}s", (value * 10.0).round() / 10.0);
    }
    format_duration(Duration::try_from_secs_f64(value).unwrap_or_default())
}

/// Shows an RFC 3339 time to the second. `console.js` turns it into an age and a local time.
pub(crate) fn render_time(time: &str) -> Markup {
    html! { time datetime=(time) { (time.get(..19).unwrap_or(time).replace('T', " ")) " UTC" } }
}

/// Shows a message or a remedy, and formats the timestamps in it with [`render_time`]. A command
/// stays on one line with the rest of its clause, if a line has room for both.
pub(crate) fn render_message(text: &str) -> Markup {
    let clauses = text.split_inclusive([',', ';']).map(|clause| {
        let start = clause.find("`postrider ").or(clause.find("postrider "));
        clause.split_at(start.unwrap_or(clause.len()))
    });
    html! { bdi { @for (prose, command) in clauses {
        (render_prose(prose))
        @if !command.is_empty() { (render_command(command)) }
    } } }
}

fn render_prose(text: &str) -> Markup {
    let is_time = |word: &str| {
        let shape = word.chars().map(|c| if c.is_ascii_digit() { '0' } else { c });
        shape.eq("0000-00-00T00:00:00.000Z".chars())
    };
    html! { @for piece in text.split_inclusive(' ') {
        @let (word, rest) = piece.split_at(piece.trim_end_matches([' ', ',']).len());
        @if is_time(word) { (render_time(word)) (rest) } @else { (escape(piece)) }
    } }
}

/// Keeps a command together. One that is too long for a line breaks at a space, never at a hyphen.
fn render_command(text: &str) -> Markup {
    html! { span.whole { @for (index, word) in text.split(' ').enumerate() {
        @if index > 0 { " " }
        @if word.contains('-') { span.whole { (render_prose(word)) } } @else { (escape(word)) }
    } } }
}

/// Shows a sink's name, as a link if this relay has that sink.
pub(crate) fn render_sink(call: &Call, name: &str) -> Markup {
    html! {
        @if call.find_sink(name).is_some() {
            a href=(build_link("/sink", &[("sink", name)])) { (render_text(name)) }
        } @else { (render_text(name)) }
    }
}

/// Shows one tile for each figure, given as its name, its value and the link to its details.
pub(crate) fn render_tiles(tiles: &[(&str, String, &str)]) -> Markup {
    html! {
        .tiles { @for (name, value, path) in tiles {
            a.card href=(path) { span { (name) } " " strong { (value) } }
        } }
    }
}

/// Shows a state as a coloured word. The colour carries no information that the word lacks.
pub(crate) fn render_badge(state: &str) -> Markup {
    let style = match state {
        "flowing" | "confirmed" | "passed" | "ready" | "done" | "working" | "active" => "good",
        "parked" | "halted" | "outage" | "stalled" | "problem" | "failed" | "not ready" => "bad",
        "paused" | "waiting" | "requeued" | "warning" | "drained" | "free" => "warn",
        "missing" | "lost" | "foreign" | "failing" => "bad",
        "awake" => "good",
        _ => "plain",
    };
    html! { span class={ "badge " (style) } { (state) } }
}

pub(crate) fn render_readiness(is_ready: bool) -> Markup {
    render_badge(if is_ready { "ready" } else { "not ready" })
}

/// Shows a table, or the text `empty` if there are no rows. A heading that starts with `#` marks a
/// right-aligned column.
pub(crate) fn render_table(
    label: &str,
    headings: &[&str],
    rows: Vec<Markup>,
    empty: &str,
) -> Markup {
    html! {
        @if rows.is_empty() {
            p.card.empty { (empty) }
        } @else {
            .card.scroll role="region" aria-label={ "Table of " (label) } tabindex="0" {
                table {
                    thead { tr { @for heading in headings {
                        th.n[heading.starts_with('#')] scope="col" {
                            (heading.trim_start_matches('#'))
                        }
                    } } }
                    tbody { @for row in rows { tr { (row) } } }
                }
            }
        }
    }
}

/// Shows names and values.
pub(crate) fn render_facts(pairs: &[(&str, Markup)]) -> Markup {
    html! { dl.facts { @for (name, value) in pairs { dt { (name) } dd { (value) } } } }
}

/// Shows a link to the form of an action such as a pause, but only to an operator.
pub(crate) fn render_action(
    call: &Call,
    label: &str,
    path: &str,
    pairs: &[(&str, &str)],
) -> Markup {
    html! { @if call.is_operator() { a.button href=(build_link(path, pairs)) { (label) } } }
}

/// Shows the parameters of a page as a form. On a phone, `console.js` folds a long form away.
pub(crate) fn render_filters(call: &Call, path: &str, params: &[Param], button: &str) -> Markup {
    let form = html! {
        form.card.filters action=(path) role="search" {
            @for param in params {
                @if !param.label.is_empty() {
                    (render_field(call, param, &[]))
                } @else if let (Input::Choice(_), Some(tab)) =
                    (param.input, call.params.get(param.name))
                {
                    input type="hidden" name=(param.name) value=(tab);
                }
            }
            .buttons {
                button.primary { (button) }
                @if call.params.iter().next().is_some() { a.button href=(path) { "Clear" } }
            }
        }
    };
    let fields = Vec::from_iter(params.iter().filter(|param| !param.label.is_empty()));
    let set = fields.iter().filter(|param| call.params.get(param.name).is_some()).count();
    if fields.len() <= MAX_UNFOLDED_FIELDS {
        return form;
    }
    html! { details.fold open { summary { "Filters" @if set > 0 { " (" (set) " set)" } } (form) } }
}

/// Shows one form field with the request's value. A relay's field offers `relays` as choices, or is
/// a text field if that list is empty.
pub(crate) fn render_field(call: &Call, param: &Param, relays: &[String]) -> Markup {
    let name = param.name;
    let value = call.params.get(param.name);
    let mut choices: Vec<&str> = match param.input {
        Input::Choice(words) => words.to_vec(),
        Input::Sink => call.config.sinks.iter().map(|sink| sink.options.name.as_str()).collect(),
        Input::Relay => relays.iter().map(String::as_str).collect(),
        Input::Text | Input::Time | Input::Switch | Input::Number | Input::Numbers => Vec::new(),
    };
    // If the request's value is not among the choices, add it. Otherwise the form would lose that
    // filter, and select more than the link that led here.
    choices.extend(value.filter(|value| !choices.is_empty() && !choices.contains(value)));
    let hint = (!param.doc.is_empty()).then(|| format!("{name}-hint"));
    html! {
        .field.switch[param.input == Input::Switch] {
            label for=(name) { (param.label) }
            @if param.input == Input::Switch {
                input id=(name) name=(name) type="checkbox" value="true"
                    checked[call.params.is_on(name)] aria-describedby=[&hint];
            } @else if choices.is_empty() {
                input id=(name) name=(name) value=[value] required[param.is_required]
                    autocomplete="off" autocapitalize="off" spellcheck="false"
                    data-time[param.input == Input::Time] aria-describedby=[&hint];
            } @else {
                select id=(name) name=(name) required[param.is_required] aria-describedby=[&hint] {
                    option value="" { (if param.is_required { "Choose" } else { "All" }) }
                    @for choice in choices {
                        option value=(choice) selected[value == Some(choice)] { (escape(choice)) }
                    }
                }
            }
            @if let Some(hint) = &hint { small id=(hint) { (param.doc) } }
        }
    }
}

/// Shows a link to the next page of a list, which begins after `cursor`.
pub(crate) fn render_pager(
    call: &Call,
    path: &str,
    name: &'static str,
    cursor: Option<u64>,
) -> Markup {
    let at = |cursor: Option<&str>| call.params.with(name, cursor).to_link(path);
    html! {
        .buttons {
            @if call.params.get(name).is_some() { a.button href=(at(None)) { "First page" } }
            @if let Some(cursor) = cursor {
                a.button href=(at(Some(&cursor.to_string()))) rel="next" { "Next page" }
            }
        }
    }
}

/// Wraps the content that `console.js` refreshes. `refresh` holds the URL to fetch it from, and the
/// interval in seconds.
pub(crate) fn render_live(refresh: Option<(String, u32)>, content: Markup) -> Markup {
    let (url, every) = refresh.unzip();
    html! { #live data-url=[url] data-seconds=[every] { (content) } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_seconds_keep_their_tenths() {
        let texts = [0.0, 0.25, 2.0, 3.84, 9.99, 222.0].map(format_seconds);
        assert_eq!(texts, ["0s", "250ms", "2s", "3.8s", "10s", "3m 42s"]);
    }

    #[test]
    fn a_command_is_kept_together_and_stays_text() {
        let html = render_message("run postrider resume --key <b>; then wait").into_string();
        let expected = "<bdi>run <span class=\"whole\">postrider resume \
            <span class=\"whole\">--key</span> &lt;b&gt;;</span> then wait</bdi>";
        assert_eq!(html, expected);
        assert_eq!(render_message("a, b; c-d").into_string(), "<bdi>a, b; c-d</bdi>");
    }
}
