//! Builds the sink from its settings. Nothing here connects or writes.

use std::sync::Arc;

use postrider_core::{Error, Result, Sink};
use postrider_settings::{SinkContext, SinkSettings};

use crate::config::KafkaConfig;
use crate::sink::Kafka;

impl SinkSettings for KafkaConfig {
    fn build(self, _: SinkContext) -> Result<Arc<dyn Sink>> {
        Ok(Arc::new(Kafka::new(&self)?))
    }

    /// Refuses two sinks with the same `transactions` name: they would fence each other.
    fn check_beside(&self, other: &Self, other_name: &str) -> Result<()> {
        match self.transactions.name() {
            Some(name) if self.transactions == other.transactions => {
                let text = format!("{other_name} also uses the name {name:?}");
                Err(Error::for_setting("transactions", text).with_remedy("choose another name"))
            }
            _ => Ok(()),
        }
    }
}
