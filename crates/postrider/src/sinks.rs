//! The sinks that a relay can deliver to: one module for each enabled feature.
//!
//! Invariant: every sink waits for the receiver's own confirmation.

#[cfg(any(feature = "sns", feature = "sqs"))]
#[doc(inline)]
pub use postrider_sink_aws as aws;
#[cfg(feature = "jsonl")]
#[doc(inline)]
pub use postrider_sink_jsonl as jsonl;
#[cfg(feature = "kafka")]
#[doc(inline)]
pub use postrider_sink_kafka as kafka;
#[cfg(feature = "nats")]
#[doc(inline)]
pub use postrider_sink_nats as nats;
#[cfg(feature = "rabbitmq")]
#[doc(inline)]
pub use postrider_sink_rabbitmq as rabbitmq;
#[cfg(feature = "redis")]
#[doc(inline)]
pub use postrider_sink_redis as redis;
#[cfg(feature = "servicebus")]
#[doc(inline)]
pub use postrider_sink_servicebus as servicebus;
#[cfg(feature = "webhook")]
#[doc(inline)]
pub use postrider_sink_webhook as webhook;
