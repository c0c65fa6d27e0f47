//! What a route, the doctor and the probe need to know about this sink.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use postrider_adapter::{
    AddressForm, Checklist, Declare, FileContent, Finding, Preview, ScratchSettings, SharedParts,
    SinkAdapter, SinkProfile, examine_file,
};
use postrider_core::{Error, PartitionId, Record, Result, Sink, codes};
use postrider_settings::{Section, Settings, SinkContext};

use crate::config::JsonlConfig;
use crate::encode::LineEncoder;
use crate::publish::JsonLines;

/// `kind = "jsonl"`.
pub struct JsonlKind;

impl Declare for JsonlKind {
    type Settings = JsonlConfig;
}

#[async_trait]
impl SinkAdapter for JsonlKind {
    fn profile(&self) -> SinkProfile {
        let forms = &[AddressForm::Exactly("-"), AddressForm::File(&[".jsonl", ".ndjson"])];
        SinkProfile::new("jsonl", "path", forms)
    }

    /// Routes with the same settings share one sink, so that the process has one writer for a file.
    fn list_unshared_keys(&self, _: &Section) -> Option<&'static [&'static str]> {
        Some(&[])
    }

    fn build_shared(
        &self,
        section: &Section,
        context: SinkContext,
        parts: &mut SharedParts,
    ) -> Result<Arc<dyn Sink>> {
        let mut sink = Arc::new(JsonLines::new(&JsonlConfig::read(section), context.clock)?);
        parts.share("sink", &mut sink);
        Ok(sink)
    }

    async fn preview(&self, section: &Section, record: &Record) -> Result<Preview> {
        let mut line = Vec::new();
        LineEncoder::default().write(&mut line, &PartitionId::numbered(0, 1), record);
        line.pop();
        let path = JsonlConfig::read(section).path.display().to_string();
        Ok(Preview { properties: vec![("path", path)], headers: Vec::new(), body: Some(line) })
    }

    async fn examine(&self, section: &Section, checklist: &mut Checklist, _: Duration) -> bool {
        let config = JsonlConfig::read(section);
        if !config.is_standard_output() {
            examine_file(checklist, config.path, FileContent::Plain).await;
            let finding = (!config.fsync).then(|| Finding::new("fsync is off", "set fsync = true"));
            checklist.record(codes::FILE_SYNC, finding);
        }
        // Skip the sink's start check, because it would create or repair the file.
        false
    }

    fn plan_own_probe(&self, section: &Section, name: &str) -> Result<Option<ScratchSettings>> {
        ScratchSettings::next_to_file(&JsonlConfig::read(section).path, "path", name).map(Some)
    }

    fn plan_probe_to(&self, _: &str, _: &str) -> Result<ScratchSettings> {
        Err(Error::permanent("a sink of kind jsonl does not accept --to")
            .with_remedy("remove the flag"))
    }
}
