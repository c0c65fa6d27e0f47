//! The examination of one sink: the checks of its kind, and the test of its connection that a relay
//! also makes at its start.
//!
//! Invariant: nothing is published, and no destination is created.

use std::sync::Arc;

use postrider_adapter::{Checklist, Outcome, run_bounded};
use postrider_core::{Result, Sink, Step, codes};
use postrider_host::config::{AdapterSection, SinkConfig};
use postrider_transport::tls::Verify;

use crate::certificates::{examine_certificate_files, examine_servers};

/// Returns the heading, `sink NAME`, that identifies a sink in checklists and in the probe's
/// report.
pub(crate) fn format_sink_subject(sink: &SinkConfig) -> String {
    format!("sink {}", sink.options.name)
}

/// Examines a sink. `sink` is `None` if the configuration is wrong, and the checks are then
/// skipped.
pub(crate) async fn examine_sink(config: &SinkConfig, sink: Option<Arc<dyn Sink>>) -> Checklist {
    let AdapterSection { adapter, section, .. } = &config.chosen;
    let mut checklist = Checklist::new(format_sink_subject(config), adapter.declared().codes);
    let Some(sink) = sink else {
        checklist.skip(codes::SINK_START, "the configuration is not usable");
        return checklist;
    };
    let retry = config.options.publish_timeout + config.options.retry.max_delay;
    if adapter.examine(section, &mut checklist, retry).await {
        let result = examine_server(&mut checklist, config, &*sink).await;
        if checklist.record_step(Step::Connect, codes::SINK_START, result).is_some() {
            checklist.finish(Step::Advice, &Outcome::Passed);
        }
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

async fn examine_server(list: &mut Checklist, config: &SinkConfig, sink: &dyn Sink) -> Result<()> {
    let AdapterSection { adapter, section, .. } = &config.chosen;
    list.record_notices(codes::SINK_ADVICE, &run_bounded(sink.examine()).await?);
    let is_verified = adapter.has_handshake_in_check();
    let verify = if is_verified { Verify::Nothing } else { Verify::Full };
    let handshakes =
        examine_servers(list, section, &adapter.list_tls_endpoints(section), verify).await;
    if is_verified { Ok(()) } else { handshakes }
}
