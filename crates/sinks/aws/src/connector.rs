//! The HTTP client that the SDK sends through. The SDK's own client would read responses of any
//! length.
//!
//! Invariant: no redirect is followed, no proxy is used, and a response has a size limit.

use std::sync::Arc;
use std::time::Duration;

use aws_smithy_runtime_api::box_error::BoxError;
use aws_smithy_runtime_api::client::http::{HttpConnector, HttpConnectorFuture};
use aws_smithy_runtime_api::client::orchestrator::{HttpRequest, HttpResponse};
use aws_smithy_runtime_api::client::result::ConnectorError;
use postrider_core::{Error, Result};
use postrider_transport::tls::{self, Verify};
use reqwest::Client;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;

use crate::config::AwsConfig;
use crate::target::Target;

/// The size limit of a response. The longest real response holds a topic's policy of 30 KiB,
/// escaped for XML.
const MAX_ANSWER_BYTES: usize = 256 << 10;
/// An idle connection is closed after this time. Load balancers and NAT gateways drop idle
/// connections, sometimes without telling either end.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Clone)]
pub(crate) struct Connector {
    client: Client,
    thread: Arc<IoThread>,
}

/// Runs the connections, so that a peer's flood of `100 Continue` delays no other sink.
#[derive(Debug)]
struct IoThread(Option<Runtime>);

impl Drop for IoThread {
    fn drop(&mut self) {
        // Dropping a runtime blocks, which is not allowed in async code.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

impl Connector {
    pub(crate) fn new(config: &AwsConfig, target: &Target) -> Result<Self> {
        // Plain HTTP must work on a system that has no CA certificates.
        let is_plain = target.endpoint.as_ref().is_some_and(|url| url.scheme() == "http");
        let tls = tls::load(&config.tls, if is_plain { Verify::Nothing } else { Verify::Full })?;
        let client = Client::builder()
            .tls_backend_preconfigured(tls)
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy()
            .timeout(config.timeout)
            .connect_timeout(config.connect_timeout)
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(config.concurrency)
            .build()
            .map_err(|cause| Error::permanent("set up the HTTP client").with_source(cause))?;
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("postrider-aws")
            .enable_all()
            .build()
            .map_err(|cause| Error::transient("start the sink's thread").with_source(cause))?;
        Ok(Self { client, thread: Arc::new(IoThread(Some(runtime))) })
    }
}

impl HttpConnector for Connector {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let runtime = self.thread.0.as_ref().expect("the runtime lives until the drop");
        // If the caller drops the future, the `JoinSet` is dropped too and aborts the request.
        let mut task = JoinSet::new();
        task.spawn_on(transfer(self.client.clone(), request), runtime.handle());
        HttpConnectorFuture::new(async move {
            let ended = task.join_next().await.expect("the set has a task");
            ended.unwrap_or_else(|cause| Err(cause.into())).map_err(ConnectorError::io)
        })
    }
}

async fn transfer(client: Client, request: HttpRequest) -> Result<HttpResponse, BoxError> {
    let request = request.try_into_http1x()?.map(|body| body.bytes().unwrap_or_default().to_vec());
    let mut answer = client.execute(request.try_into()?).await?;
    let mut body = Vec::new();
    while let Some(part) = answer.chunk().await? {
        body.extend_from_slice(&part);
        if body.len() > MAX_ANSWER_BYTES {
            if answer.status().is_success() {
                return Err("the answer is longer than 256 KiB; check the address".into());
            }
            // For an error status, keep the start of the body as evidence.
            break;
        }
    }
    let mut response = http::Response::new(body);
    *response.status_mut() = answer.status();
    *response.headers_mut() = std::mem::take(answer.headers_mut());
    Ok(<HttpResponse>::try_from(response.map(Into::into))?)
}
