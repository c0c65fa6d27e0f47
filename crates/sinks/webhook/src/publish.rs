//! The sink, which sends one signed request for each event.
//!
//! Invariant: an event is confirmed only after a 2xx status.

use std::collections::HashSet;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use http::StatusCode;
use postrider_core::limits::BUDGET_BYTES;
use postrider_core::{
    Capabilities, Chain, Clock, Error, Key, Outcome, Publish, Record, Result, Secret, Sink,
};
use postrider_encoding::Composer;
use postrider_transport::{AccessToken, Audience, Credential, Reload, Reloading};
use postrider_transport::{connect_to_any, network_error};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout, timeout_at};

use crate::answer::{discard_body, read_evidence};
use crate::client::Client;
use crate::codes;
use crate::concurrency::permits_for_host;
use crate::config::WebhookConfig;
use crate::credentials::Credentials;
use crate::encode::{RequestHeaders, build_composer};
use crate::error::{Failure, resolve_error, status_error, transport_error};
use crate::io_thread::IoThread;
use crate::resolve::GuardedResolver;
use crate::signature::SigningKey;
use crate::target::{Target, split_address};

/// Sends each event as one signed POST request.
///
/// Connections run on up to 32 threads that all webhooks of the process share, so a receiver can
/// delay only the webhooks on its thread.
///
/// # Ordering
/// The sink sends requests concurrently, so it takes one event of a key at a time ([`Chain::One`]).
/// # Cancellation
/// After a dropped `publish` or a timeout, it is unknown whether the receiver handled the event.
/// The event is delivered again with the same `webhook-id`.
pub struct Webhook {
    config: WebhookConfig,
    endpoint: Reloading<Endpoint>,
    composer: Composer,
    tokens: Option<Credential>,
    io_thread: Arc<IoThread>,
    pub(crate) permits: Arc<Semaphore>,
    /// The secrets in templates, which a response may repeat.
    pub(crate) looked_up: Vec<Secret>,
    clock: Arc<dyn Clock>,
    closed: AtomicBool,
}

/// The parts of the sink that are rebuilt when a secret or a certificate changes. Each `Endpoint`
/// has its own connections.
struct Endpoint {
    target: Target,
    keys: Vec<SigningKey>,
    credentials: Credentials,
    client: Client,
    resolver: GuardedResolver,
}

impl Reload for Endpoint {
    type Config = WebhookConfig;
    const ADAPTER: &'static str = "webhook";

    fn list_secrets(config: &mut WebhookConfig) -> Vec<&mut Secret> {
        let WebhookConfig { url, signing_keys, headers, proxy, .. } = config;
        headers.values_mut().chain(signing_keys).chain(proxy).chain([url]).collect()
    }

    fn build(config: &WebhookConfig) -> Result<Self> {
        let target = Target::new(config)?;
        // With a proxy, the only name resolved here is the proxy's own. The operator chose it, so
        // it may be private.
        let allow_private = config.allow_private || config.proxy.is_some();
        let resolver = GuardedResolver { allow_private };
        Ok(Self {
            keys: parse_signing_keys(config)?,
            credentials: Credentials::new(config),
            client: Client::new(config, &target.base, resolver)?,
            resolver,
            target,
        })
    }

    fn has_same_address(&self, other: &Self) -> bool {
        split_address(&self.target.base) == split_address(&other.target.base)
    }
}

impl Webhook {
    /// Creates the sink without sending anything. `clock` gives the time of signing.
    ///
    /// # Errors
    /// [`ErrorKind::Permanent`](postrider_core::ErrorKind::Permanent) for invalid settings, such as
    /// a private address without `allow_private`. `Transient` if the thread cannot start.
    pub fn new(config: &WebhookConfig, clock: Arc<dyn Clock>) -> Result<Self> {
        config.check()?;
        let endpoint = Reloading::<Endpoint>::new(config.clone(), &config.tls)?;
        let target = endpoint.get_recent().target.clone();
        let (host, port) = split_address(&target.base);
        let host_and_port = format!("{host}:{port}");
        Ok(Self {
            config: config.clone(),
            composer: build_composer(config)?,
            tokens: Credential::new(&config.login, Audience::Http)?,
            io_thread: IoThread::acquire()?,
            permits: permits_for_host(&host_and_port, config.concurrency),
            looked_up: Vec::new(),
            endpoint,
            clock,
            closed: AtomicBool::new(false),
        })
    }

    async fn fetch_token(&self) -> Result<Option<AccessToken>> {
        let Some(tokens) = &self.tokens else { return Ok(None) };
        tokens.token_within(self.config.connect_timeout).await.map(Some)
    }

    /// Sends one event and waits for the status of the answer.
    async fn send(&self, record: &Record) -> Result<()> {
        if self.closed.load(Ordering::Acquire) {
            return Err(Error::transient("the webhook sink is closed"));
        }
        let endpoint = self.endpoint.get_recent();
        let client = &endpoint.client;
        let uri = endpoint.target.render_uri(&record.event)?;
        let composed = self.composer.compose(record)?;
        let mut headers = RequestHeaders::new(&client.headers, record, &composed)?;
        let message = composed.message;
        let _permit = self.permits.acquire().await.expect("the semaphore is never closed");
        let token = self.fetch_token().await?;
        if let Some(token) = &token {
            headers.authorize(token.secret())?;
        }
        // Sign only after the wait for a permit, because receivers refuse old timestamps.
        let seconds = self.clock.now().as_millis() / 1_000;
        let signatures = headers.sign(&endpoint.keys, record, seconds, &message.body)?;
        let deadline = Instant::now() + self.config.timeout;
        let answer =
            timeout_at(deadline, client.post(&self.io_thread, &uri, headers.map, message.body));
        let (response, connection) =
            answer.await.unwrap_or(Err(Failure::Timeout)).map_err(transport_error)?;
        let status = response.status();
        // The status alone decides the outcome, even if reading the body fails.
        let result = if status.is_success() {
            discard_body(response.into_body(), deadline).await;
            Ok(())
        } else {
            let backoff = self.config.standard_backoff;
            let error = status_error(status, response.headers(), self.clock.now(), backoff);
            // A 429 throttles the whole sink only if the URL is constant. With placeholders, each
            // URL may have its own rate limit.
            let is_shared =
                status == StatusCode::TOO_MANY_REQUESTS && endpoint.target.is_constant();
            let error = error.over_quota(is_shared);
            // Redact the signatures too. Otherwise whoever reads the stored response could send the
            // signed request again.
            let mut credentials = endpoint.credentials.clone();
            credentials.add_header(&signatures);
            self.looked_up.iter().for_each(|secret| credentials.add_header(secret.expose()));
            if let Some((tokens, token)) = self.tokens.as_ref().zip(token) {
                credentials.add_header(token.secret().expose());
                if status == StatusCode::UNAUTHORIZED {
                    tokens.reject(&token);
                }
            }
            Err(error.with_evidence(read_evidence(response, &credentials, deadline).await))
        };
        client.pool.release(connection).await;
        result
    }
}

impl fmt::Debug for Webhook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let endpoint = self.endpoint.get_recent();
        write!(f, "Webhook({:?}, {} keys)", endpoint.target, endpoint.keys.len())
    }
}

#[async_trait]
impl Sink for Webhook {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            max_event_bytes: None,
            max_batch_records: 1,
            max_batch_bytes: BUDGET_BYTES,
            max_in_flight: self.config.concurrency,
            chain: Chain::One,
            dedup_window: None,
        }
    }

    async fn publish(&self, batch: Publish<'_>) -> Vec<Outcome> {
        let mut failed: HashSet<&Key> = HashSet::new();
        let mut outcomes = Vec::with_capacity(batch.records().len());
        for record in batch.records() {
            let key = record.event.key();
            outcomes.push(if failed.contains(key) {
                Outcome::HeldBack
            } else {
                match self.send(record).await {
                    Ok(()) => Outcome::Confirmed,
                    Err(error) => {
                        failed.insert(key);
                        Outcome::Failed(error)
                    }
                }
            });
        }
        outcomes
    }

    /// Connects to the proxy, or else to the receiver's host. Sends no request, because the
    /// receiver would take it for an event.
    async fn check(&self) -> Result<()> {
        self.fetch_token().await?;
        let endpoint = self.endpoint.get_recent();
        let (peer, url) = match &endpoint.client.proxy {
            Some(proxy) => ("proxy", proxy),
            None => ("host", &endpoint.target.base),
        };
        let (host, port) = split_address(url);
        let within = self.config.connect_timeout;
        let late = |action| {
            Error::transient(format!("{action} the webhook's {peer} took too long"))
                .with_code(codes::NET_CONNECT)
        };
        let found = timeout(within, endpoint.resolver.lookup(host)).await;
        let found = found.map_err(|_| late("resolving"))?.map_err(resolve_error)?;
        let addresses: Vec<SocketAddr> =
            found.into_iter().map(|address| SocketAddr::new(address.ip(), port)).collect();
        let connected = timeout(within, connect_to_any(addresses)).await;
        connected
            .map_err(|_| late("connecting to"))?
            .map_err(|cause| network_error(&format!("connect to the webhook's {peer}"), cause))?;
        Ok(())
    }

    /// Makes later calls of `publish` fail. There is nothing to flush, because the sink buffers no
    /// events.
    async fn close(&self) -> Result<()> {
        self.closed.store(true, Ordering::Release);
        Ok(())
    }
}

/// Parses `signing_keys`. An error names the setting and the signing key's number in the list, but
/// never shows that key.
fn parse_signing_keys(config: &WebhookConfig) -> Result<Vec<SigningKey>> {
    let parse = |(index, text)| {
        SigningKey::parse(text).map_err(|error| {
            let text = format!("signing_keys: {error} (entry {})", index + 1);
            let remedy = "create a key with echo \"whsec_$(head -c 32 /dev/urandom | base64)\"";
            Error::new(error.kind(), text).with_remedy(remedy).with_key("signing_keys")
        })
    };
    config.signing_keys.iter().enumerate().map(parse).collect()
}
