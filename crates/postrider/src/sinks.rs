//! The sinks that a relay can deliver to: one module for each enabled feature.
//!
//! Invariant: every sink waits for the receiver's own confirmation.

/// Events as messages of Amazon SQS and SNS.
#[cfg(any(feature = "sns", feature = "sqs"))]
pub mod aws {
    pub use postrider_sink_aws::{
        AwsConfig, AwsSink, Encoding, MessageConfig, Names, SnsConfig, SqsConfig,
    };
    pub use postrider_transport::TlsConfig;
}

/// Events as JSON lines.
#[cfg(feature = "jsonl")]
pub mod jsonl {
    pub use postrider_sink_jsonl::{JsonLines, JsonlConfig};
}

/// Events as records of Apache Kafka, or of a broker that speaks its protocol.
#[cfg(feature = "kafka")]
pub mod kafka {
    pub use postrider_sink_kafka::{
        AuthConfig, AuthMethod, Encoding, Kafka, KafkaConfig, MessageConfig, Names, RecordTime,
        RegistryConfig, Sasl, Subjects, TlsConfig, Transactions,
    };
}

/// Events as messages of NATS JetStream.
#[cfg(feature = "nats")]
pub mod nats {
    pub use postrider_sink_nats::{Encoding, MessageConfig, Names, Nats, NatsConfig, TlsConfig};
}

/// Events as messages of a RabbitMQ exchange or stream.
#[cfg(feature = "rabbitmq")]
pub mod rabbitmq {
    pub use postrider_sink_rabbitmq::{
        Encoding, ExchangeType, MessageConfig, Names, QueueType, RabbitMq, RabbitMqConfig,
        RabbitMqStream, RabbitMqStreamConfig, TlsConfig, Unbound,
    };
}

/// Events as entries of Redis streams.
#[cfg(feature = "redis")]
pub mod redis {
    pub use postrider_sink_redis::{
        AuthConfig, AuthMethod, Encoding, MessageConfig, Names, Redis, RedisConfig, TlsConfig,
    };
}

/// Events as messages of Azure Service Bus.
#[cfg(feature = "servicebus")]
pub mod servicebus {
    pub use postrider_sink_servicebus::{
        Auth, Encoding, LongKeys, MessageConfig, Names, ServiceBus, ServiceBusConfig, TlsConfig,
        Transport,
    };
}

/// Events as signed HTTP requests (Standard Webhooks).
#[cfg(feature = "webhook")]
pub mod webhook {
    pub use postrider_sink_webhook::{
        AuthConfig, AuthMethod, Encoding, Names, SIGNATURE_HEADER, TIMESTAMP_HEADER, TlsConfig,
        WEBHOOK_ID_HEADER, Webhook, WebhookConfig,
    };

    /// Checks a request's signature, for a receiver.
    pub mod verify {
        pub use postrider_sink_webhook::verify::{SignedRequest, Verifier, VerifyError};
    }
}
