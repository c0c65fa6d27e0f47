//! Handles one HTTP request: checks its signature, applies faults, and passes it to Microsoft's
//! emulator.
//!
//! Invariant: if a fault loses an answer, the request is first carried out completely. If a fault
//! refuses a request, the request never reaches the emulator.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use azure_core::http::{Method, Request};
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use url::Url;

use crate::direct::{ETAG, write_region};
use crate::faults::Answer;
use crate::places::{self, PositionError};
use crate::request::{Operation, content};
use crate::service::{COUNT, LOOK, Listener, Outcome, Service, error, json, locked};
use crate::{admin, by_time, gateway, links, signature};

/// Twice the most that the service takes in one request.
const REQUEST_BYTES_MAX: usize = 8 * 1024 * 1024;

/// What an answer without a charge of its own counts as.
const CHARGE: &str = "x-ms-request-charge";

/// No client of Microsoft's asks so; the service's answer is not known.
const OF_A_PART: &str = "the etag is of a range that was merged since; name its hashes by \
                         x-ms-start-epk and x-ms-end-epk to read on in them";

impl Service {
    async fn answer(&self, door: &Listener, request: hyper::Request<Incoming>) -> Outcome {
        let base = match door {
            Listener::Region(base) => base.clone(),
            Listener::Account => write_region(&self.emulator),
        };
        let base = &base;
        let (parts, body) = request.into_parts();
        let Ok(content) = Limited::new(body, REQUEST_BYTES_MAX).collect().await else {
            return Outcome::Answer(error(413, None, "the request is too large, or was cut off"));
        };
        let content = content.to_bytes();
        if let Some(path) = parts.uri.path().strip_prefix("/_emu/") {
            // These paths need no key. Browsers name the site in every request that changes state.
            if parts.headers.contains_key(hyper::header::ORIGIN) {
                return Outcome::Answer(error(403, None, "web pages may not control the emulator"));
            }
            return Outcome::Answer(admin::answer(self, &parts.method, path, &content).await);
        }
        let Some(request) = to_emulator_request(base, &parts, &content) else {
            return Outcome::Answer(error(405, None, "the service has no such method"));
        };
        let operation = Operation::of(&request);
        let outcome = self.outcome(base, &request, operation).await;
        let (status, charge) = match &outcome {
            Outcome::Answer(answer) => (answer.status().as_u16(), charge(answer)),
            Outcome::Closed => (0, 0.0),
        };
        locked(&self.counts).add(operation, status, charge);
        outcome
    }

    pub(crate) async fn outcome(
        &self,
        base: &Url,
        request: &Request,
        operation: Operation,
    ) -> Outcome {
        // Before the signature, whose refusal would hide the reason.
        if let Some(why) = gateway::refusal(request) {
            return Outcome::Answer(error(400, None, why));
        }
        let key = locked(&self.key).clone();
        if let Some(why) = signature::refusal(request, &key) {
            return Outcome::Answer(error(401, None, why));
        }
        let named = links::by_names(&self.emulator, request).await;
        let request = named.as_ref().unwrap_or(request);
        let (path, port) = (request.url().path(), base.port().unwrap_or_default());
        let drawn = locked(&self.faults).draw(operation, path, content(request), port);
        let Some(fault) = drawn else { return self.carry_out(request, operation).await };
        let outcome = if fault.carried_out {
            self.carry_out(request, operation).await
        } else {
            Outcome::Closed
        };
        tokio::time::sleep(Duration::from_millis(fault.delay_ms)).await;
        match fault.answer {
            Some(answer) => Outcome::Answer(answer.response()),
            // Only late, not lost.
            None if fault.delay_ms > 0 && fault.carried_out => outcome,
            None => Outcome::Closed,
        }
    }

    /// What the emulator says. A region that is offline can't be reached at all.
    async fn carry_out(&self, request: &Request, operation: Operation) -> Outcome {
        let history = self.history.read().await;
        if operation != Operation::ChangeFeed {
            return gateway::answer(self, request, operation).await;
        }
        let translated = match places::translated(&self.emulator, &history, request).await {
            Ok(translated) => translated,
            Err(PositionError) => return Outcome::Answer(error(400, None, OF_A_PART)),
        };
        let request = translated.as_ref().unwrap_or(request);
        if let Some(seconds) = by_time::start(request) {
            return by_time::answer(self, request, seconds).await;
        }
        let mut outcome = self.tagged(request).await;
        let mut asked = request.clone();
        while let Some(next) =
            page_of(&outcome).and_then(|page| places::extend_page(&history, &asked, page))
        {
            outcome = self.tagged(&next).await;
            asked = next;
        }
        outcome
    }
}

impl Answer {
    fn response(&self) -> Response<Full<Bytes>> {
        let sub_status = self.sub_status;
        let mut response = match &self.content {
            Some(content) => json(self.status, content),
            None => error(self.status, sub_status, "as a test has asked for"),
        };
        let headers = response.headers_mut();
        if let Some(sub_status) = sub_status {
            headers.insert("x-ms-substatus", sub_status.into());
        }
        if let Some(wait) = self.retry_after_ms {
            headers.insert("x-ms-retry-after-ms", wait.into());
        }
        response
    }
}

/// Takes connections until the program ends. A region that is offline takes none, and those that it
/// has are cut, as when its name is gone.
pub(crate) async fn listen(mut listener: TcpListener, door: Listener, service: Arc<Service>) {
    let mut connections = JoinSet::new();
    let Ok(address) = listener.local_addr() else { return };
    loop {
        if service.is_offline(&door) {
            drop(listener);
            connections.shutdown().await;
            listener = loop {
                tokio::time::sleep(LOOK).await;
                if service.is_offline(&door) {
                    continue;
                }
                if let Ok(again) = TcpListener::bind(address).await {
                    break again;
                }
            };
        }
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => {
                    connections.spawn(serve(stream, door.clone(), Arc::clone(&service)));
                }
                // Too many open files, most likely: some will be closed.
                Err(_) => tokio::time::sleep(LOOK).await,
            },
            Some(_) = connections.join_next() => {}
            () = tokio::time::sleep(LOOK) => {}
        }
    }
}

async fn serve(stream: TcpStream, door: Listener, service: Arc<Service>) {
    // It fails only if the connection is gone, which is seen soon enough.
    let _ = stream.set_nodelay(true);
    let closing = Arc::new(Notify::new());
    let handler = service_fn(|request| {
        let service = Arc::clone(&service);
        let door = door.clone();
        let closing = Arc::clone(&closing);
        async move {
            match service.answer(&door, request).await {
                Outcome::Answer(answer) => Ok::<_, Infallible>(answer),
                Outcome::Closed => {
                    closing.notify_one();
                    std::future::pending().await
                }
            }
        }
    });
    let builder = auto::Builder::new(TokioExecutor::new());
    let connection = builder.serve_connection(TokioIo::new(stream), handler);
    tokio::select! {
        // How a client leaves is its own affair.
        _ = connection => {}
        () = closing.notified() => {}
    }
}

/// The emulator's own kind of request, addressed to its region.
fn to_emulator_request(
    base: &Url,
    parts: &hyper::http::request::Parts,
    content: &Bytes,
) -> Option<Request> {
    let method = match parts.method.as_str() {
        "GET" => Method::Get,
        "POST" => Method::Post,
        "PUT" => Method::Put,
        "PATCH" => Method::Patch,
        "DELETE" => Method::Delete,
        "HEAD" => Method::Head,
        _ => return None,
    };
    let mut url = base.clone();
    // The service takes a path with a slash at its end; the emulator does not.
    url.set_path(parts.uri.path().trim_end_matches('/'));
    url.set_query(parts.uri.query());
    let mut request = Request::new(url, method);
    for (name, value) in &parts.headers {
        if let Ok(value) = value.to_str() {
            request.headers_mut().insert(name.as_str().to_owned(), value.to_owned());
        }
    }
    if !content.is_empty() {
        request.set_body(content.clone());
    }
    Some(request)
}

/// The etag of a page, and how many documents it has, if it has any.
fn page_of(outcome: &Outcome) -> Option<(&str, u64)> {
    match outcome {
        Outcome::Answer(answer) if answer.status() == StatusCode::OK => {
            let text = |name: &str| answer.headers().get(name)?.to_str().ok();
            Some((text(ETAG.as_str())?, text(COUNT)?.parse().ok()?))
        }
        _ => None,
    }
}

fn charge(answer: &Response<Full<Bytes>>) -> f64 {
    let text = answer.headers().get(CHARGE).and_then(|value| value.to_str().ok());
    text.and_then(|text| text.parse().ok()).unwrap_or_default()
}
