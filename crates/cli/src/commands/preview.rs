//! `preview`: print the message that each sink would send for an event.
//!
//! Invariant: the message comes from the code that encodes real events, and is not sent.

use std::cmp::Reverse;
use std::io::Read;
use std::str::Utf8Chunk;

use anyhow::{Context, Result, bail};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use postrider_adapter::Preview;
use postrider_adapter::text::escape;
use postrider_core::limits::MAX_PAYLOAD_BYTES;
use postrider_core::{Clock, Event, EventId, Headers, NewEvent, Position, Record, Secret};
use postrider_host::error::Usage;
use postrider_relay::SystemClock;
use serde_json::{Value, json};

use super::prepare::{block_on, load_full_config};
use crate::args::GlobalArgs;
use crate::args::preview::PreviewArgs;
use crate::output::{Output, TextStyle};

/// A shorter value is no secret, and occurs in any text.
const MIN_SECRET_BYTES: usize = 4;
const REDACTED: &str = "[redacted]";

/// Prints the messages. A sink's filter is not applied.
///
/// # Errors
/// When a sink would refuse the event.
pub(super) fn run(global: &GlobalArgs, args: &PreviewArgs, output: Output) -> Result<()> {
    let record = build_record(args).map_err(|error| Usage(format!("{error:#}")))?;
    let config = load_full_config(global)?;
    let names = Vec::from_iter(config.sinks.iter().map(|sink| sink.options.name.as_str()));
    if let Some(name) = args.sink.as_deref().filter(|name| !names.contains(name)) {
        bail!(Usage(format!("there is no sink {name:?}; use one of {}", names.join(", "))));
    }
    block_on(async {
        config.build_sinks()?;
        for (sink, name) in config.sinks.iter().zip(names) {
            if args.sink.as_deref().is_none_or(|wanted| wanted == name) {
                let preview = sink.chosen.adapter.preview(&sink.chosen.section, &record).await;
                let mut preview = preview.with_context(|| format!("sink {name}"))?;
                redact(&mut preview, &sink.chosen.section.list_looked_up(), &record.event);
                print(name, preview, output)?;
            }
        }
        Ok(())
    })
}

/// Hides each secret wherever it stands in the message, unless the user has typed it as a part of
/// the event.
fn redact(preview: &mut Preview, secrets: &[Secret], event: &Event) {
    let payload = String::from_utf8_lossy(event.payload());
    let typed =
        [event.key().as_str(), event.topic().as_str(), event.event_type().as_str(), &payload];
    let mut parts = Vec::from_iter(secrets.iter().flat_map(|it| list_literals(it.expose())));
    parts.retain(|it| it.len() >= MIN_SECRET_BYTES && !typed.iter().any(|text| text.contains(it)));
    // One secret may contain another.
    parts.sort_by_key(|part| Reverse(part.len()));
    for part in parts {
        let properties = preview.properties.iter_mut().map(|(_, value)| value);
        for text in properties.chain(preview.headers.iter_mut().map(|(_, value)| value)) {
            *text = text.replace(part, REDACTED);
        }
        if let Some(body) = &mut preview.body {
            let chunks = body.utf8_chunks();
            let hide = |it: Utf8Chunk<'_>| {
                [it.valid().replace(part, REDACTED).as_bytes(), it.invalid()].concat()
            };
            *body = chunks.flat_map(hide).collect();
        }
    }
}

/// Returns a value, and its parts between the placeholders that it may have as a template.
fn list_literals(value: &str) -> Vec<&str> {
    let is_name = |name: &str| name.chars().all(|c| c.is_alphanumeric() || "._-".contains(c));
    let (mut parts, mut from) = (vec![value.trim()], 0);
    for (at, _) in value.match_indices('{') {
        if let Some((name, _)) = value[at + 1..].split_once('}').filter(|(name, _)| is_name(name)) {
            parts.push(value[from..at].trim());
            from = at + name.len() + 2;
        }
    }
    parts.push(value[from..].trim());
    parts
}

fn build_record(args: &PreviewArgs) -> Result<Record> {
    let mut headers = Headers::new();
    for header in &args.header {
        let (name, value) = header.split_once(['=', ':']).context("write --header NAME=VALUE")?;
        headers.insert(name.trim(), value.trim())?;
    }
    let mut payload = args.payload.clone().into_bytes();
    if let Some(path) = &args.payload_file {
        payload.clear();
        let file = std::fs::File::open(path).map(|it| it.take(MAX_PAYLOAD_BYTES as u64 + 1));
        let read = file.and_then(|mut file| file.read_to_end(&mut payload));
        read.with_context(|| format!("read {path:?}"))?;
    }
    let event = NewEvent::builder(args.key.clone(), args.topic.clone(), args.event_type.clone());
    let event = event.headers(headers).payload(args.content_type.clone(), payload).build()?;
    let event = event.identified(|| EventId::from_uuid(uuid::Uuid::now_v7()));
    Ok(Record { position: Position::START, appended_at: SystemClock.now(), event })
}

fn print(sink: &str, Preview { properties, headers, body }: Preview, output: Output) -> Result<()> {
    let (label, body) = match body.as_deref().map(|bytes| (bytes, std::str::from_utf8(bytes))) {
        None => ("body", None),
        Some((_, Ok(text))) if !text.contains('\0') => ("body", Some(text.to_owned())),
        Some((bytes, _)) => ("body_base64", Some(STANDARD.encode(bytes))),
    };
    if output.json {
        return Ok(output.print_json_line(&json!({
            "sink": sink,
            "properties": Value::from_iter(properties),
            "headers": Value::from_iter(headers),
            label: body,
        }))?);
    }
    output.print_styled(TextStyle::Good, format!("sink {sink}"))?;
    let properties = properties.iter().map(|(name, value)| format!("  {name}: {value}"));
    let headers = headers.iter().map(|(name, value)| format!("  header {name}: {value}"));
    let body = format!("  {label}: {}", body.as_deref().unwrap_or("none (a tombstone)"));
    Ok(properties.chain(headers).chain([body]).try_for_each(|it| output.print_line(escape(&it)))?)
}
