//! The configuration in force, without secrets.
//!
//! Invariant: no secret, no text behind `env:` or `file:`, and no URL reaches a client.

use std::time::Duration;

use maud::{Markup, html};
use postrider_adapter::text::format_size;
use postrider_settings::units::format_duration;
use postrider_settings::{Key, Section, Shape, Value};

use crate::call::Call;
use crate::html::{format_count, render_action, render_badge, render_code, render_text};
use crate::route::{Page, View, ViewResult};
use crate::schema::{Schema, views};

pub(super) const PAGE: Page = Page {
    id: "configuration",
    path: "/configuration",
    title: "Configuration",
    doc: "The settings of this relay. Secrets, URLs, and values from env: or file: are hidden.",
    params: &[],
    shape: &Configuration::SHAPE,
    needs_database: false,
    read: |call| Box::pin(async { read(call) }),
};

views! {
    struct Configuration {
        file: String,
        /// Equal for relays that deliver in the same way.
        fingerprint: String,
        sections: Vec<Settings>,
    }

    struct Settings {
        name: String,
        settings: Vec<Setting>,
    }

    struct Setting {
        name: &'static str,
        /// Null if it is hidden.
        value: Option<String>,
        is_default: bool,
    }
}

fn read(call: &Call) -> ViewResult {
    let config = &call.config;
    let source = (format!("source: {}", config.source.kind), &config.source.section);
    let nested = config.source.nested.iter().map(|entry| (entry.name.clone(), entry));
    let sinks = config.sinks.iter().map(|sink| {
        (format!("sink {}: {}", sink.options.name, sink.chosen.kind), &sink.chosen.section)
    });
    let serve = config.serve.iter().flat_map(|serve| &serve.sections);
    let fixed = config.fixed.iter().chain(serve).map(|section| (section.name.clone(), section));
    let list = |(name, section): (String, &Section)| {
        let settings = section.list_values().map(|(key, value)| {
            let is_hidden = config.is_hidden(section, key, &value);
            let value = if is_hidden { None } else { show_value(key, value) };
            Setting { name: key.name, value, is_default: section.place_of(key.name).is_none() }
        });
        Settings { name, settings: settings.collect() }
    };
    Ok(Box::new(Configuration {
        file: config.file.display().to_string(),
        fingerprint: config.compute_fingerprint(),
        sections: [source].into_iter().chain(nested).chain(sinks).chain(fixed).map(list).collect(),
    }))
}

fn show_value(key: &Key, value: Value) -> Option<String> {
    match (value, key.shape) {
        (Value::Absent, Shape::DurationOrOff) => Some("off".to_owned()),
        (Value::Absent, _) => Some("not set".to_owned()),
        (Value::Text(text), _) => Some(text),
        (Value::Path(path), _) => Some(path.display().to_string()),
        (Value::Number(ms), Shape::Duration | Shape::DurationOrOff) => {
            Some(format_duration(Duration::from_millis(ms)))
        }
        (Value::Number(bytes), Shape::Size) => Some(format_size(bytes)),
        (Value::Number(number), _) => Some(number.to_string()),
        (Value::Fraction(number), _) => Some(number.to_string()),
        (Value::Switch(is_on), _) => Some(is_on.to_string()),
        (Value::Texts(texts), _) => Some(texts.join(", ")),
        (Value::Tables(tables), _) => Some(format_count(tables.len() as u64, "section")),
        (Value::Secret(_) | Value::List(_) | Value::Table(_), _) => None,
    }
}

impl View for Configuration {
    fn render(&self, call: &Call) -> Markup {
        let list = |section: &Settings, is_default: bool| {
            html! { dl.facts {
                @for one in section.settings.iter().filter(|one| one.is_default == is_default) {
                    dt { (one.name) }
                    dd {
                        (one.value.as_deref().map_or_else(|| render_badge("hidden"), render_code))
                    }
                }
            } }
        };
        html! {
            .heading {
                p { (render_code(&self.file)) ", fingerprint " (render_code(&self.fingerprint)) }
                (render_action(call, "Reload all relays", "/relays/reload", &[]))
            }
            .columns { @for section in &self.sections {
                section.card {
                    h2 { (render_text(&section.name)) }
                    (list(section, false))
                    details { summary { "Defaults" } (list(section, true)) }
                }
            } }
        }
    }
}
