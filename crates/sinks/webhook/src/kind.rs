//! This sink as `kind = "webhook"` of the binary.
//!
//! What lives here: building it from its settings. What does not: its keys (`config.rs`).
//! Invariant: nothing here connects or writes.

use std::sync::Arc;

use postrider_core::{Result, Sink};
use postrider_settings::{SinkContext, SinkSettings};

use crate::config::WebhookConfig;
use crate::publish::Webhook;

impl SinkSettings for WebhookConfig {
    fn build(self, context: SinkContext) -> Result<Arc<dyn Sink>> {
        Ok(Arc::new(Webhook::new(&self, context.clock)?))
    }
}
