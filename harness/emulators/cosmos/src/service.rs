//! The account's state, and answers in the service's own shape.
//!
//! Invariant: every header of an answer is ASCII.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use azure_core::credentials::Secret;
use azure_core::http::{RawResponse, Request};
use azure_data_cosmos_driver::in_memory_emulator::InMemoryEmulatorHttpClient;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::{Response, StatusCode};
use tokio::net::TcpStream;
use tokio::sync::RwLock;
use url::Url;

use crate::counts::Counts;
use crate::direct::ETAG;
use crate::faults::Faults;
use crate::places::{self, History};

/// How often a listener looks whether its region is offline.
pub(crate) const LOOK: Duration = Duration::from_millis(10);
/// How many documents a page has.
pub(crate) const COUNT: &str = "x-ms-item-count";

/// The account, and what is to go wrong with it.
pub(crate) struct Service {
    pub emulator: InMemoryEmulatorHttpClient,
    pub key: Mutex<Secret>,
    pub faults: Mutex<Faults>,
    pub counts: Mutex<Counts>,
    /// What became of ranges. Requests share it; a merge has it alone while it gives documents
    /// other numbers.
    pub history: RwLock<History>,
    /// One split or merge at a time.
    pub changing: tokio::sync::Mutex<()>,
}

/// Where a request comes in.
#[derive(Debug, Clone)]
pub(crate) enum Listener {
    /// At a region's own address.
    Region(Url),
    /// At the account's, which leads to the region that takes writes.
    Account,
}

/// What a client gets.
pub(crate) enum Outcome {
    /// This.
    Answer(Response<Full<Bytes>>),
    /// The connection is closed, and everything else on it with it.
    Closed,
}

impl Outcome {
    /// Replaces the JSON of a successful answer. If `change` fails, the answer is a refusal.
    pub(crate) async fn map_content(
        self,
        change: impl FnOnce(serde_json::Value) -> Result<Vec<u8>, String>,
    ) -> Self {
        let (parts, body) = match self {
            Self::Answer(answer) if answer.status().is_success() => answer.into_parts(),
            other => return other,
        };
        let Ok(content) = body.collect().await;
        let content = serde_json::from_slice(&content.to_bytes()).map_err(|why| why.to_string());
        Self::Answer(match content.and_then(change) {
            Ok(content) => Response::from_parts(parts, Full::new(content.into())),
            Err(why) => error(400, None, &why),
        })
    }
}

impl Service {
    pub(crate) fn new(emulator: InMemoryEmulatorHttpClient, key: &str) -> Self {
        let key = Mutex::new(Secret::new(key.to_owned()));
        Self {
            emulator,
            key,
            faults: Mutex::default(),
            counts: Mutex::default(),
            history: RwLock::default(),
            changing: tokio::sync::Mutex::default(),
        }
    }

    /// Whether a door leads to a region that can't be reached.
    pub(crate) fn is_offline(&self, door: &Listener) -> bool {
        let Listener::Region(base) = door else { return false };
        let region = self.emulator.store().config().region_for_url(base);
        region.is_some_and(|region| region.status.is_unreachable())
    }

    /// Waits until a region can be reached, or can't.
    pub(crate) async fn settled(&self, name: &str) {
        let regions = self.emulator.store().config().active_regions();
        let Some(region) = regions.iter().find(|region| region.name() == name) else { return };
        let base = region.gateway_url();
        let address = (base.host_str().unwrap_or_default(), base.port().unwrap_or_default());
        let offline = self.is_offline(&Listener::Region(base.clone()));
        while TcpStream::connect(address).await.is_err() != offline {
            tokio::time::sleep(LOOK).await;
        }
    }

    /// A page of changes, whose etag has its range in it.
    pub(crate) async fn tagged(&self, request: &Request) -> Outcome {
        let mut outcome = self.forward_request(request).await;
        if let Outcome::Answer(answer) = &mut outcome {
            let text = |name: &str| answer.headers().get(name)?.to_str().ok();
            let range = text(places::RANGE).and_then(|id| id.parse().ok());
            let etag = text(ETAG.as_str()).and_then(|etag| places::tagged(etag, range));
            if let Some(etag) = etag.and_then(|etag| ascii(&etag).parse().ok()) {
                answer.headers_mut().insert(hyper::header::ETAG, etag);
            }
            // The .NET client reads the count even when nothing has changed.
            if answer.status() == StatusCode::NOT_MODIFIED {
                answer.headers_mut().insert(COUNT, 0.into());
            }
        }
        outcome
    }

    pub(crate) async fn forward_request(&self, request: &Request) -> Outcome {
        let Ok(answer) = self.emulator.execute_request(request).await else {
            return Outcome::Closed;
        };
        match answer.try_into_raw_response().await {
            Ok(answer) => Outcome::Answer(response(&answer)),
            Err(_) => Outcome::Closed,
        }
    }
}

fn response(answer: &RawResponse) -> Response<Full<Bytes>> {
    let status = u16::from(answer.status());
    let mut response = Response::builder().status(status);
    for (name, value) in answer.headers().iter() {
        if name.as_str() != "content-length" {
            response = response.header(name.as_str(), ascii(value.as_str()));
        }
    }
    let content =
        if status == 304 { Bytes::new() } else { Bytes::copy_from_slice(answer.body().as_ref()) };
    response.body(Full::new(content)).unwrap_or_else(|_| error(500, None, "an impossible header"))
}

/// A change feed's place names a document's id, in JSON: what no header can carry is escaped there.
fn ascii(value: &str) -> String {
    let mut text = String::with_capacity(value.len());
    for unit in value.chars() {
        if unit.is_ascii() {
            text.push(unit);
            continue;
        }
        let mut units = [0; 2];
        for unit in unit.encode_utf16(&mut units) {
            text.push_str(&format!("\\u{unit:04x}"));
        }
    }
    text
}

/// An answer with JSON in it.
pub(crate) fn json(status: u16, content: &serde_json::Value) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(content.to_string())));
    *response.status_mut() = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_REQUEST);
    let json = hyper::header::HeaderValue::from_static("application/json");
    response.headers_mut().insert(hyper::header::CONTENT_TYPE, json);
    response
}

/// A refusal in the service's own shape.
pub(crate) fn error(status: u16, sub_status: Option<u32>, why: &str) -> Response<Full<Bytes>> {
    let code = match status {
        400 => "BadRequest",
        401 => "Unauthorized",
        403 => "Forbidden",
        404 => "NotFound",
        409 => "Conflict",
        410 => "Gone",
        412 => "PreconditionFailed",
        413 => "RequestEntityTooLarge",
        429 => "TooManyRequests",
        449 => "RetryWith",
        _ => "Error",
    };
    let mut content = serde_json::json!({ "code": code, "message": why });
    if let Some(sub_status) = sub_status {
        content["substatus"] = sub_status.into();
    }
    json(status, &content)
}

/// What is behind a lock; somebody's panic has left it whole.
pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
