//! The shared sink suite.
//!
//! Invariant: a request counts as taken only if its signature is genuine.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex, MutexGuard};

use async_trait::async_trait;
use postrider_conformance::sink::{ReceivedMessage, ReceiverFault, SinkHarness};
use postrider_core::{Clock, EventId, Secret, Sink};
use postrider_encoding::decode_header_value;
use postrider_servers::receiver::{Connection, Receiver, Request};
use postrider_sink_webhook::verify::{SignedRequest, Verifier};
use postrider_sink_webhook::{Webhook, WebhookConfig};
use tokio::runtime::Handle;
use tokio::sync::watch;
use uuid::Uuid;

use crate::{KEY, RealClock, config};

const EVENT_HEADER: &str = "postrider-header-";

#[derive(Default)]
struct State {
    taken: Vec<ReceivedMessage>,
    next: Option<(u32, ReceiverFault)>,
    poisoned: HashMap<EventId, ReceiverFault>,
    waiting: bool,
}

struct Harness {
    state: Arc<Mutex<State>>,
    held: watch::Sender<bool>,
    config: WebhookConfig,
    sink: Arc<Webhook>,
    _server: Receiver,
}

fn read_message(request: &Request) -> ReceivedMessage {
    let text = |name: &str| request.find_header(name).expect("a header");
    let decode = |value: &str| decode_header_value(value.as_bytes()).expect("percent-encoded");
    let signed = SignedRequest {
        id: text("webhook-id"),
        timestamp: text("webhook-timestamp"),
        signature: text("webhook-signature"),
        body: &request.body,
    };
    let verifier = Verifier::new(&[Secret::new(KEY)]).expect("a valid key");
    verifier.verify(&signed, RealClock.now()).expect("genuine");
    let mut headers = Vec::from_iter(request.headers.iter().filter_map(|(name, value)| {
        Some((name.strip_prefix(EVENT_HEADER)?.to_owned(), decode(value)))
    }));
    headers.sort();
    ReceivedMessage {
        id: EventId::from_uuid(text("webhook-id").parse::<Uuid>().expect("a UUID")),
        key: decode(text("postrider-key")),
        topic: decode(text("postrider-topic")),
        event_type: decode(text("postrider-type")),
        content_type: text("content-type").to_owned(),
        headers,
        payload: request.body.clone(),
    }
}

fn take_fault(state: &mut State, id: EventId) -> Option<ReceiverFault> {
    if let Some(fault) = state.poisoned.get(&id) {
        return Some(*fault);
    }
    let (times, fault) = state.next.take()?;
    if times > 1 {
        state.next = Some((times - 1, fault));
    }
    Some(fault)
}

fn answer(request: &Request, connection: &Connection, state: &Mutex<State>) -> io::Result<()> {
    let message = read_message(request);
    let mut state = state.lock().expect("not poisoned");
    let fault = take_fault(&mut state, message.id);
    if matches!(fault, None | Some(ReceiverFault::LosingConfirms)) {
        state.taken.push(message);
    }
    let (status, headers) = match fault {
        None => (200, String::new()),
        Some(ReceiverFault::Refusing) => (422, String::new()),
        Some(ReceiverFault::Throttling { retry_after }) => {
            (429, format!("retry-after: {}\r\n", retry_after.as_secs()))
        }
        Some(ReceiverFault::Unreachable | ReceiverFault::LosingConfirms) => {
            return Err(ErrorKind::ConnectionAborted.into());
        }
    };
    connection.answer(status, &(headers + "connection: close\r\n"), b"")
}

impl Harness {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("not poisoned")
    }
}

#[async_trait]
impl SinkHarness for Harness {
    async fn fresh() -> Self {
        let state: Arc<Mutex<State>> = Arc::default();
        let (held, holding) = watch::channel(false);
        let shared = state.clone();
        let runtime = Handle::current();
        let server = Receiver::start(move |request, connection| {
            if *holding.borrow() {
                shared.lock().expect("not poisoned").waiting = true;
                runtime
                    .block_on(holding.clone().wait_for(|held| !held))
                    .map_err(io::Error::other)?;
            }
            answer(&request, connection, &shared)
        });
        let server = server.expect("a free port");
        let url = format!("http://user:passw0rd@{}/t0ken?secret=qu3ry", server.address());
        let mut config = config(url);
        config.headers = BTreeMap::from([("authorization".into(), Secret::new("Bearer b3arer"))]);
        let sink = Arc::new(Webhook::new(&config, Arc::new(RealClock)).expect("valid settings"));
        Self { state, held, config, sink, _server: server }
    }
    fn sink(&self) -> Arc<dyn Sink> {
        self.sink.clone()
    }
    async fn delivered(&self) -> Vec<ReceivedMessage> {
        self.state().taken.clone()
    }
    fn can(&self, _: ReceiverFault) -> bool {
        true
    }
    async fn fail_next(&self, times: u32, fault: ReceiverFault) {
        self.state().next = Some((times, fault));
    }
    async fn fail_event(&self, id: EventId, fault: ReceiverFault) {
        self.state().poisoned.insert(id, fault);
    }
    fn can_hold(&self) -> bool {
        true
    }
    async fn hold(&self) {
        self.held.send_replace(true);
    }
    async fn release(&self) {
        self.held.send_replace(false);
    }
    async fn is_waiting(&self) -> bool {
        self.state().waiting
    }
    fn secrets(&self) -> Vec<String> {
        let key = KEY.trim_start_matches("whsec_");
        [key, "passw0rd", "t0ken", "qu3ry", "b3arer"].map(String::from).to_vec()
    }
    fn printed(&self) -> String {
        format!("{:?} {:?}", self.sink, self.config)
    }
}

postrider_conformance::sink_suite!(Harness);
