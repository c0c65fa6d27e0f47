//! Amazon SQS: a FIFO queue in ElasticMQ, and AWS's SDK with its own HTTP client.
//!
//! Invariant: the baseline sends full batches with the sink's attributes, as many at a time as the
//! sink does by default.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Result, ensure};
use async_trait::async_trait;
use aws_sdk_sqs::config::{BehaviorVersion, Credentials, Region};
use aws_sdk_sqs::types::{MessageAttributeValue, SendMessageBatchRequestEntry as Entry};
use aws_sdk_sqs::{Client, Config};
use futures_util::{StreamExt, stream};
use postrider_core::{Event, Sink};
use postrider_servers::aws::{AwsServer, REGION, format_queue_url};
use postrider_sink_aws::{AwsConfig, AwsSink, SqsConfig};

use super::broker::{Broker, Cost, measure_cost};

struct ElasticMq(AwsServer);

pub(super) fn start() -> Result<Box<dyn Broker>> {
    Ok(Box::new(ElasticMq(AwsServer::start_elasticmq()?)))
}

#[async_trait]
impl Broker for ElasticMq {
    fn address(&self) -> Option<SocketAddr> {
        Some(self.0.address())
    }

    async fn make(&self, name: &str) -> Result<()> {
        Ok(self.0.create_queue(&format!("{name}.fifo"))?)
    }

    fn build_sink(&self, name: &str, proxy: Option<u16>) -> Result<Arc<dyn Sink>> {
        let url = format_queue_url(proxy.unwrap_or(self.0.address().port()), name) + ".fifo";
        let login =
            AwsConfig::new().region(REGION).access_key_id("dummy").secret_access_key("dummy");
        Ok(Arc::new(AwsSink::for_queue(&SqsConfig::new(url).aws(login))?))
    }

    async fn send(&self, name: &str, events: &[Event]) -> Result<Cost> {
        let config = Config::builder()
            .behavior_version(BehaviorVersion::latest())
            .region(Region::new(REGION))
            .endpoint_url(format!("http://{}", self.0.address()))
            .credentials_provider(Credentials::new("dummy", "dummy", None, None, "bench"))
            .http_client(aws_smithy_http_client::Builder::new().build_http());
        let client = Client::from_conf(config.build());
        let url = format_queue_url(self.0.address().port(), name) + ".fifo";
        client.get_queue_url().queue_name(format!("{name}.fifo")).send().await?;
        let mut requests = Vec::new();
        for batch in events.chunks(10) {
            let entries = batch.iter().enumerate().map(build_entry).collect::<Result<_>>()?;
            let request = client.send_message_batch().queue_url(&url).set_entries(Some(entries));
            requests.push(Box::pin(request.send()));
        }
        measure_cost(async {
            let mut answers = stream::iter(requests).buffer_unordered(AwsConfig::new().concurrency);
            while let Some(answer) = answers.next().await {
                ensure!(answer?.failed.is_empty(), "the queue refused an entry");
            }
            Ok(())
        })
        .await
    }

    async fn end(&self, name: &str) -> Result<u64> {
        let queue = format!("{name}.fifo");
        let held = self.0.count_messages(&queue)?;
        self.0.call("DeleteQueue", &queue, serde_json::json!({}))?;
        Ok(held)
    }
}

fn build_entry((index, event): (usize, &Event)) -> Result<Entry> {
    let id = event.id().to_string();
    let mut entry = Entry::builder()
        .id(index.to_string())
        .message_body(std::str::from_utf8(event.payload())?)
        .message_group_id(event.key().as_str())
        .message_deduplication_id(&id);
    for (name, text) in [
        ("content-type", event.content_type().as_str()),
        ("postrider-id", &id),
        ("postrider-type", event.event_type().as_str()),
        ("postrider-topic", event.topic().as_str()),
        ("postrider-key", event.key().as_str()),
    ] {
        let value = MessageAttributeValue::builder().data_type("String").string_value(text);
        entry = entry.message_attributes(name, value.build()?);
    }
    Ok(entry.build()?)
}
