//! The benchmark's webhook, over HTTP/1.1 or HTTP/2 with TLS, and `reqwest` as the baseline.
//!
//! Invariant: the baseline has the sink's headers and as many requests in flight. Its signatures
//! are made before the time begins; both sides connect within their time.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use postrider_core::{Event, Secret, Sink};
use postrider_sink_webhook::{SIGNATURE_HEADER, SigningKey, TIMESTAMP_HEADER, WEBHOOK_ID_HEADER};
use reqwest::{Certificate, Client, Request};
use tokio::task::JoinSet;

use super::broker::{Broker, Cost, measure_cost};
use crate::receiver::{Protocol, Receiver, SIGNING_KEY, build_sink};

const SIGNED_AT: u64 = 1_800_000_000;

pub(super) fn start(protocol: Protocol) -> Result<Box<dyn Broker>> {
    Ok(Box::new(Receiver::start(protocol)?))
}

#[async_trait]
impl Broker for Receiver {
    /// Each request is a round trip, so there is nothing to count.
    fn address(&self) -> Option<SocketAddr> {
        None
    }

    async fn make(&self, _name: &str) -> Result<()> {
        Ok(())
    }

    fn build_sink(&self, name: &str, _proxy: Option<u16>) -> Result<Arc<dyn Sink>> {
        build_sink(&self.url(name), &self.ca_file())
    }

    async fn send(&self, name: &str, events: &[Event]) -> Result<Cost> {
        let concurrency = self.build_sink(name, None)?.capabilities().max_in_flight;
        let authority = Certificate::from_pem(&std::fs::read(self.ca_file())?)?;
        let client = Client::builder().user_agent("postrider/0.0.0").no_proxy();
        let client = client.tls_certs_only([authority]).build()?;
        let url = self.url(name);
        let key = SigningKey::parse(&Secret::new(SIGNING_KEY))?;
        let build = |event| build_request(&client, &url, &key, event);
        let shares = events.chunks(events.len().div_ceil(concurrency));
        let shares = shares.map(|events| events.iter().map(build).collect());
        let shares: Vec<Vec<Request>> = shares.collect::<Result<_>>()?;
        measure_cost(async {
            let mut loops = JoinSet::new();
            for requests in shares {
                let client = client.clone();
                loops.spawn(async move {
                    for request in requests {
                        client.execute(request).await?.error_for_status()?.bytes().await?;
                    }
                    Ok(())
                });
            }
            loops.join_all().await.into_iter().collect()
        })
        .await
    }

    async fn end(&self, name: &str) -> Result<u64> {
        Ok(self.take_ids(name).len() as u64)
    }

    fn read_cpu_in_process(&self) -> Result<Duration> {
        self.read_cpu()
    }
}

fn build_request(client: &Client, url: &str, key: &SigningKey, event: &Event) -> Result<Request> {
    let id = event.id().to_string();
    let request = client
        .post(url)
        .header("content-type", event.content_type().as_str())
        .header("postrider-topic", event.topic().as_str())
        .header("postrider-key", event.key().as_str())
        .header("postrider-type", event.event_type().as_str())
        .header(SIGNATURE_HEADER, key.sign(&id, SIGNED_AT, event.payload()))
        .header(WEBHOOK_ID_HEADER, id)
        .header(TIMESTAMP_HEADER, SIGNED_AT);
    Ok(request.body(event.payload().clone()).build()?)
}
