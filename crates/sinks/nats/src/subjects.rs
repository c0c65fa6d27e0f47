//! Compares subjects, and turns them into filters, in which `*` is one token and `>` all the rest.

use postrider_core::Event;

/// Returns whether some subject matches both filters. A subject is a filter that matches only
/// itself.
pub(crate) fn has_overlap(one: &str, other: &str) -> bool {
    let mut others = other.split('.');
    for token in one.split('.') {
        match (token, others.next()) {
            (">", Some(_)) | (_, Some(">")) => return true,
            ("*", Some(_)) | (_, Some("*")) => {}
            (_, Some(same)) if token == same => {}
            _ => return false,
        }
    }
    others.next().is_none()
}

/// Returns whether a filter matches every subject that begins with `prefix`.
pub(crate) fn is_covering(filter: &str, prefix: &str) -> bool {
    filter.ends_with(".>") && prefix.starts_with(&filter[..filter.len() - 1])
}

/// Returns a filter that matches an event's subject, and is the same for all keys. It keeps the
/// tokens of the template, the topic and the type.
pub(crate) fn widen_subject(subject: &str, template: &str, event: &Event) -> String {
    let texts = [template, event.topic().as_str(), event.event_type().as_str()];
    let is_kept = |token| texts.iter().flat_map(|text| text.split('.')).any(|one| one == token);
    let tokens = subject.split('.').map(|token| if is_kept(token) { token } else { "*" });
    Vec::from_iter(tokens).join(".")
}

/// Returns a filter that matches all subjects of a template.
pub(crate) fn widen_template(template: &str) -> String {
    let template = template.replace("{header.", "{");
    let mut tokens = Vec::new();
    for token in template.split('.') {
        // A topic or type can fill several tokens.
        if token.contains("{topic}") || token.contains("{type}") {
            tokens.push(">");
            break;
        }
        tokens.push(if token.contains(['{', '}']) { "*" } else { token });
    }
    tokens.join(".")
}

#[cfg(test)]
mod tests {
    use postrider_conformance::samples::{event_with_id, fresh_id, record};

    use super::*;

    #[test]
    fn subjects_match_as_on_the_server() {
        for pattern in ["a.b", "a.*", "*.*", "a.>", ">"] {
            assert!(has_overlap(pattern, "a.b") && has_overlap("a.b", pattern), "{pattern}");
        }
        for pattern in ["a", "*", "a.b.>", "a.b.*", "a.b*", "b.>", "a.bc"] {
            assert!(!has_overlap(pattern, "a.b") && !has_overlap("a.b", pattern), "{pattern}");
        }
        assert!(has_overlap("a.*.c", "*.b.>") && !has_overlap("a.*.c", "*.b.d"));
    }

    #[test]
    fn a_filter_leaves_out_what_varies() {
        let event = record(event_with_id(fresh_id(), "k7", 1), 1).event;
        let filter = widen_subject("all.k7.orders.x-k7", "all.{key}.{topic}.x-{key}", &event);
        assert_eq!(filter, "all.*.orders.*");
        for (template, filter) in [
            ("a.b", "a.b"),
            ("{topic}", ">"),
            ("a.{key}.b.x-{type}.c", "a.*.b.>"),
            ("a.{header.tenant}.b", "a.*.b"),
        ] {
            assert_eq!(widen_template(template), filter);
        }
    }
}
