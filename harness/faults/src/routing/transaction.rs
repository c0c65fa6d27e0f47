//! A writer's transactions, and what the writer saw of them.

use std::time::Duration;

use anyhow::Result;
use postrider_conformance::sink::ReceivedMessage;
use postrider_core::{EventId, Headers, NewEvent, Timestamp};
use rand::RngExt;
use rand::rngs::StdRng;
use uuid::Uuid;

/// Some of these only resemble what a filter asks for.
const TOPICS: [&str; 4] = ["orders.web", "orders.shop", "orders", "old.orders.web"];
const TYPES: [&str; 4] = ["OrderPlaced", "Paid", "paid", "PlacedAgain"];
const REGIONS: [Option<&str>; 3] = [Some("eu-west"), Some("us-east"), None];

/// An event to append.
#[derive(Debug, Clone)]
pub(crate) struct Draft {
    pub message: ReceivedMessage,
    pub not_before: Option<Timestamp>,
}

impl Draft {
    pub(crate) fn generate(key: String, rng: &mut StdRng) -> Self {
        let id = Uuid::now_v7();
        let region = REGIONS[rng.random_range(0..REGIONS.len())];
        let message = ReceivedMessage {
            id: EventId::from_uuid(id),
            key,
            topic: TOPICS[rng.random_range(0..TOPICS.len())].to_owned(),
            event_type: TYPES[rng.random_range(0..TYPES.len())].to_owned(),
            content_type: "application/octet-stream".to_owned(),
            headers: Vec::from_iter(region.map(|region| ("region".to_owned(), region.to_owned()))),
            payload: id.as_bytes().to_vec(),
        };
        Self { message, not_before: None }
    }

    pub(crate) fn to_event(&self) -> Result<NewEvent> {
        let ReceivedMessage { id, key, topic, event_type, content_type, .. } = &self.message;
        let mut headers = Headers::new();
        for (name, value) in &self.message.headers {
            headers.insert(name.as_str(), value.as_str())?;
        }
        let mut event = NewEvent::builder(key.parse()?, topic.parse()?, event_type.parse()?)
            .id(*id)
            .headers(headers)
            .payload(content_type.parse()?, self.message.payload.clone());
        if let Some(time) = self.not_before {
            event = event.not_before(time);
        }
        Ok(event.build()?)
    }
}

/// A call of `cancel`.
#[derive(Debug, Clone)]
pub(crate) struct Cancellation {
    pub id: EventId,
    /// What it returned, and when.
    pub answer: Option<(bool, Timestamp)>,
}

/// One transaction. It took place if the table `fault_commit` has its number.
#[derive(Debug, Clone, Default)]
pub(crate) struct Transaction {
    pub number: i64,
    pub drafts: Vec<Draft>,
    pub cancellation: Option<Cancellation>,
    /// How long it stays open after its statements.
    pub hold: Duration,
    pub rolls_back: bool,
    /// When its commit was confirmed, if it was.
    pub committed_at: Option<Timestamp>,
}
