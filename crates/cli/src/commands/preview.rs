//! `preview`: print the message that each sink would send for an event.
//!
//! Invariant: the message comes from the code that encodes real events, and is not sent.

use std::cmp::Reverse;
use std::io::Read;

use anyhow::{Context, Result, bail};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use postrider_adapter::Preview;
use postrider_adapter::text::escape;
use postrider_core::limits::MAX_PAYLOAD_BYTES;
use postrider_core::{Clock, EventId, Headers, NewEvent, Position, Record, Secret};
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
                redact(&mut preview, sink.chosen.section.list_looked_up());
                print(name, preview, output)?;
            }
        }
        Ok(())
    })
}

/// Hides each secret wherever it stands in the message.
fn redact(preview: &mut Preview, mut secrets: Vec<Secret>) {
    // One secret may contain another.
    secrets.sort_by_key(|secret| Reverse(secret.expose().len()));
    for secret in secrets.iter().map(Secret::expose).filter(|it| it.len() >= MIN_SECRET_BYTES) {
        let properties = preview.properties.iter_mut().map(|(_, value)| value);
        for text in properties.chain(preview.headers.iter_mut().map(|(_, value)| value)) {
            *text = text.replace(secret, REDACTED);
        }
        if let Some(Ok(body)) = preview.body.as_deref().map(std::str::from_utf8) {
            preview.body = Some(body.replace(secret, REDACTED).into());
        }
    }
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
