//! This sink as `kind = "rabbitmq"` of the binary.
//!
//! What lives here: building it from its settings. What does not: its keys (`config.rs`).
//! Invariant: nothing here connects or writes.

use std::sync::Arc;

use postrider_core::{Result, Sink};
use postrider_settings::{SinkContext, SinkSettings};

use crate::config::RabbitMqConfig;
use crate::publish::RabbitMq;

impl SinkSettings for RabbitMqConfig {
    fn build(self, _: SinkContext) -> Result<Arc<dyn Sink>> {
        Ok(Arc::new(RabbitMq::new(&self)?))
    }
}
