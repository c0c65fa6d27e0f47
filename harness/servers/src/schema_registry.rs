//! A mock schema registry, with the three requests of Confluent's protocol that the sink sends.
//!
//! It checks neither logins nor compatibility. A test refuses requests with a [`Fault`] instead.

use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde_json::{Value, json};

use crate::error::Result;
use crate::receiver::{Connection, Receiver, Request};

/// The message of every refusal.
pub const REFUSAL: &str = "the mock refuses this request";

/// What a request gets instead of its answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Its connection is closed.
    Stopped,
    /// Nothing, until the client gives up.
    Hung,
    /// This status. 429 asks the client to wait for a second.
    Status(u16),
}

type ChooseFault = Box<dyn FnMut(&Request) -> Option<Fault> + Send>;

#[derive(Default)]
struct State {
    /// Each version with its subject, the oldest first.
    versions: Vec<(String, Value)>,
    requests: Vec<(Request, Option<Fault>)>,
    choose_fault: Option<ChooseFault>,
}

/// The registry. It listens until it is dropped.
pub struct SchemaRegistry {
    receiver: Receiver,
    state: Arc<Mutex<State>>,
}

impl SchemaRegistry {
    /// Starts an empty registry.
    ///
    /// # Errors
    ///
    /// If there is no free port.
    pub fn start() -> Result<Self> {
        let state = Arc::new(Mutex::new(State::default()));
        let shared = Arc::clone(&state);
        let receiver = Receiver::start(move |request, client| serve(&shared, &request, client))?;
        Ok(Self { receiver, state })
    }

    /// Returns the value for `registry_url`.
    pub fn url(&self) -> String {
        format!("http://{}", self.receiver.address())
    }

    /// Adds a version of the type `AVRO`, `JSON` or `PROTOBUF`, and returns its id. The first id
    /// is 1. A trailing `*` in the subject matches any rest.
    pub fn register(&self, subject: &str, schema_type: &str, schema: &str) -> u32 {
        lock(&self.state).add(subject, json!({ "schemaType": schema_type, "schema": schema }))
    }

    /// Returns the subject of each version, in the order of their ids.
    pub fn list_subjects(&self) -> Vec<String> {
        lock(&self.state).versions.iter().map(|(subject, _)| subject.clone()).collect()
    }

    /// Sets or ends a fault for all later requests.
    pub fn set_fault(&self, fault: Option<Fault>) {
        self.choose_faults(move |_| fault);
    }

    /// Lets `choose` decide about each later request.
    pub fn choose_faults(&self, choose: impl FnMut(&Request) -> Option<Fault> + Send + 'static) {
        lock(&self.state).choose_fault = Some(Box::new(choose));
    }

    /// Returns all requests so far, each with the fault that it met.
    pub fn list_requests(&self) -> Vec<(Request, Option<Fault>)> {
        lock(&self.state).requests.clone()
    }
}

/// Returns `data` as a registry's clients expect it: behind a zero and the schema's id.
pub fn frame(id: u32, data: &[u8]) -> Vec<u8> {
    [0].into_iter().chain(id.to_be_bytes()).chain(data.iter().copied()).collect()
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

fn serve(state: &Mutex<State>, request: &Request, client: &Connection) -> io::Result<()> {
    let fault = lock(state).choose_fault.as_mut().and_then(|choose| choose(request));
    lock(state).requests.push((request.clone(), fault));
    let (status, body) = match fault {
        Some(Fault::Stopped) => return Err(ErrorKind::ConnectionAborted.into()),
        Some(Fault::Hung) => return io::copy(&mut client.stream(), &mut io::sink()).map(drop),
        Some(Fault::Status(status)) => (status, json!({"error_code": status, "message": REFUSAL})),
        None => match lock(state).answer(request) {
            Some(found) => (200, found),
            None => (404, json!({ "error_code": 40401, "message": "not found" })),
        },
    };
    let headers = if status == 429 { "retry-after: 1\r\n" } else { "" };
    client.answer(status, headers, body.to_string().as_bytes())
}

impl State {
    fn add(&mut self, subject: &str, mut version: Value) -> u32 {
        let id = u32::try_from(self.versions.len() + 1).expect("a test has few schemas");
        version["id"] = id.into();
        self.versions.push((subject.to_owned(), version));
        id
    }

    fn answer(&mut self, request: &Request) -> Option<Value> {
        let path = request.target.strip_prefix("/subjects/")?;
        let (subject, rest) = path.split_once('/').unwrap_or((path, ""));
        let versions = self.versions.iter().rev().filter(|(known, _)| {
            known.strip_suffix('*').map_or(known == subject, |start| subject.starts_with(start))
        });
        let mut versions = versions.map(|(_, version)| version.clone());
        if request.method == "GET" {
            return versions.next().filter(|_| rest == "versions/latest");
        }
        let posted: Value = serde_json::from_slice(&request.body).ok()?;
        let found = versions.find(|version| version["schema"] == posted["schema"]);
        found.or_else(|| (rest == "versions").then(|| json!({ "id": self.add(subject, posted) })))
    }
}
