//! The examination of one sink: the checks of its kind, and the test of its connection that a relay
//! also makes at its start.
//!
//! Invariant: nothing is published, and no destination is created.

use std::sync::Arc;
use std::time::Duration;

use postrider_adapter::{Checklist, Finding, Outcome, run_bounded};
use postrider_core::safety::is_refused;
use postrider_core::{Result, SchemaOnOpen, Sink, Step, Topic, codes};
use postrider_host::config::{AdapterSection, Config, SinkConfig};
use postrider_host::destinations::{ACCEPTED, examine_destinations, is_varying, read_topics};
use postrider_transport::tls::Verify;

use crate::certificates::{examine_certificate_files, examine_servers};

/// The sinks' own timeouts are shorter by default, so their more exact errors come first.
const EXAMINE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a sink's examination waits for the source, whose own examination reports a failure.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the topics in the outbox, if the sink's destination depends on them.
pub(crate) async fn list_topics(config: &Config, sink: &SinkConfig) -> Vec<Topic> {
    if is_varying(sink)
        && let Ok(Ok(opened)) =
            tokio::time::timeout(OPEN_TIMEOUT, config.open(SchemaOnOpen::Require)).await
    {
        return read_topics(&opened, sink).await;
    }
    Vec::new()
}

/// Returns the heading, `sink NAME`, that identifies a sink in checklists and in the probe's
/// report.
pub(crate) fn format_sink_subject(sink: &SinkConfig) -> String {
    format!("sink {}", sink.options.name)
}

/// Examines a sink, and the destinations of `topics`. `sink` is `None` if the configuration is
/// wrong, and the checks are then skipped.
pub(crate) async fn examine_sink(
    config: &SinkConfig,
    sink: Option<Arc<dyn Sink>>,
    topics: Vec<Topic>,
) -> Checklist {
    let AdapterSection { adapter, section, .. } = &config.chosen;
    let mut checklist = Checklist::new(format_sink_subject(config), adapter.declared().codes);
    let Some(sink) = sink else {
        checklist.skip(codes::SINK_START, "the configuration is not usable");
        return checklist;
    };
    let retry = config.options.publish_timeout + config.options.retry.max_delay;
    if adapter.examine(section, &mut checklist, retry).await {
        let result = examine_server(&mut checklist, config, &*sink, &topics).await;
        if checklist.record_step(Step::Connect, codes::SINK_START, result).is_some() {
            checklist.finish(Step::Safety, &describe_coverage(config, &topics));
            checklist.finish(Step::Advice, &Outcome::Passed);
        }
        let accept = config.list_accepted();
        for code in config.list_risks().into_iter().filter(|code| !is_refused(code, &accept)) {
            checklist.downgrade_to_note(code, ACCEPTED);
        }
        explain_ignored_proxy(&mut checklist, config);
    }
    if let Some(key) = adapter.creating_key().filter(|key| section.find(key) == Some(true)) {
        let remedy = format!(
            "with {key} = true, postrider run creates the destination if the broker allows it"
        );
        checklist.downgrade_to_note(codes::SINK_DESTINATION, &remedy);
    }
    examine_certificate_files(&mut checklist, section);
    // Nothing was published, so a failure to close loses nothing.
    let _ = run_bounded(sink.close()).await;
    checklist
}

/// Returns the outcome of the checks for an unsafe destination that have found nothing.
fn describe_coverage(config: &SinkConfig, topics: &[Topic]) -> Outcome {
    let names = config.chosen.adapter.list_destinations(&config.chosen.section);
    let known = if topics.is_empty() { "" } else { "{topic}" };
    // One fixed name, such as that of the stream behind varying subjects, is enough.
    if !names.is_empty() && names.iter().all(|name| name.replace(known, "").contains('{')) {
        return Outcome::Skipped("the destination depends on the event".to_owned());
    }
    Outcome::Passed
}

/// Adds a finding if the sink is unreachable while the environment names a proxy. The variable's
/// value is not shown, because it may hold a password.
fn explain_ignored_proxy(checklist: &mut Checklist, config: &SinkConfig) {
    let section = &config.chosen.section;
    let is_set = |name: &&str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let Some(name) = ["HTTPS_PROXY", "https_proxy"].into_iter().find(is_set) else { return };
    let remedy = if section.list_values().any(|(key, _)| key.name == "proxy") {
        format!("if the sink needs that proxy, set proxy = \"env:{name}\" in its [[sink]]")
    } else {
        "allow a direct connection, because this kind of sink cannot use a proxy".to_owned()
    };
    for code in [codes::NET_NAME, codes::NET_CONNECT] {
        if checklist.has_finding(code) && section.place_of("proxy").is_none() {
            let found = format!("{name} is set, but the sink does not read it");
            checklist.record(code, Some(Finding::new(found, remedy.as_str())));
        }
    }
}

async fn examine_server(
    list: &mut Checklist,
    config: &SinkConfig,
    sink: &dyn Sink,
    topics: &[Topic],
) -> Result<()> {
    let AdapterSection { adapter, section, .. } = &config.chosen;
    let (notices, result) = examine_destinations(config, sink, topics, EXAMINE_TIMEOUT).await;
    list.record_notices(codes::SINK_ADVICE, &notices);
    result?;
    let is_verified = adapter.has_handshake_in_check();
    let verify = if is_verified { Verify::Nothing } else { Verify::Full };
    let handshakes =
        examine_servers(list, section, &adapter.list_tls_endpoints(section), verify).await;
    if is_verified { Ok(()) } else { handshakes }
}
