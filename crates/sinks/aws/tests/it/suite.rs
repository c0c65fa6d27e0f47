//! The shared suite. A front makes the faults, and stores messages itself or passes them on.

use std::cell::RefCell;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use postrider_conformance::samples::fresh_id;
use postrider_conformance::sink::{ReceivedMessage, ReceiverFault, SinkHarness};
use postrider_core::{EventId, Sink};
use postrider_servers::aws::{AwsServer, Front, Message, Reply, Request};
use postrider_sink_aws::AwsSink;

use crate::{Open, convert, open_queue};

/// A server behind the front.
#[derive(Clone)]
pub(crate) struct Backend {
    pub server: Arc<AwsServer>,
    pub create: fn(&AwsServer, &str) -> postrider_servers::Result<()>,
    pub open: Open,
    /// `.fifo` or nothing.
    pub suffix: &'static str,
}

thread_local! {
    /// Lets one test run many behaviours on one server, although `fresh` takes no arguments.
    pub(crate) static BACKEND: RefCell<Option<Backend>> = const { RefCell::new(None) };
}

#[derive(Default)]
struct State {
    next: Vec<ReceiverFault>,
    by_id: Option<(EventId, ReceiverFault)>,
    is_held: bool,
    is_waiting: bool,
    stored: Vec<Message>,
}

pub(crate) struct Harness {
    _front: Front,
    sink: Arc<AwsSink>,
    state: Arc<Mutex<State>>,
    server: Option<Arc<AwsServer>>,
    name: String,
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().expect("no panic")
}

fn answer(state: &Mutex<State>, server: Option<&AwsServer>, request: &Request) -> Option<Reply> {
    while lock(state).is_held {
        lock(state).is_waiting = true;
        std::thread::sleep(Duration::from_millis(2));
    }
    let mut state = lock(state);
    let own = state.by_id.filter(|(id, _)| request.body.contains(&id.to_string()));
    let fault = state.next.pop().or(own.map(|(_, fault)| fault));
    let mut store = || match server {
        Some(server) => request.send_to(server.address()).ok(),
        None => {
            state.stored.extend(request.list_entries().iter().filter_map(Message::decode));
            Some(request.confirm())
        }
    };
    match fault {
        None => store(),
        Some(ReceiverFault::LosingConfirms) => store().and(None),
        Some(ReceiverFault::Unreachable) => None,
        Some(ReceiverFault::Refusing) => Some(request.refuse(400, "InvalidMessageContents", "")),
        Some(ReceiverFault::Throttling { retry_after }) => {
            let mut reply = request.refuse(400, "ThrottlingException", "");
            reply.headers.insert("retry-after".into(), retry_after.as_secs().to_string());
            Some(reply)
        }
    }
}

#[async_trait]
impl SinkHarness for Harness {
    async fn fresh() -> Self {
        let backend = BACKEND.with_borrow(Clone::clone);
        let name = fresh_id().to_string() + backend.as_ref().map_or(".fifo", |one| one.suffix);
        let open = backend.as_ref().map_or(open_queue as Open, |one| one.open);
        let server = backend.map(|Backend { server, create, .. }| {
            create(&server, &name).expect("created");
            server
        });
        let state = Arc::<Mutex<State>>::default();
        let shared = (Arc::clone(&state), server.clone());
        let front = Front::start(move |request| answer(&shared.0, shared.1.as_deref(), request));
        let front = front.expect("a port");
        let sink = Arc::new(open(&front, &name, "session_token = 'tok3n'"));
        Self { _front: front, sink, state, server, name }
    }

    fn sink(&self) -> Arc<dyn Sink> {
        self.sink.clone()
    }

    async fn delivered(&self) -> Vec<ReceivedMessage> {
        let mut state = lock(&self.state);
        if let Some(server) = &self.server {
            state.stored.extend(server.drain(&self.name).expect("received"));
        }
        state.stored.iter().map(convert).collect()
    }

    fn can(&self, _: ReceiverFault) -> bool {
        true
    }

    async fn fail_next(&self, times: u32, fault: ReceiverFault) {
        lock(&self.state).next.extend((0..times).map(|_| fault));
    }

    async fn fail_event(&self, id: EventId, fault: ReceiverFault) {
        lock(&self.state).by_id = Some((id, fault));
    }

    fn can_hold(&self) -> bool {
        true
    }

    async fn hold(&self) {
        lock(&self.state).is_held = true;
    }

    async fn release(&self) {
        lock(&self.state).is_held = false;
    }

    async fn is_waiting(&self) -> bool {
        lock(&self.state).is_waiting
    }

    fn secrets(&self) -> Vec<String> {
        vec!["hunter2".to_owned(), "tok3n".to_owned()]
    }

    fn printed(&self) -> String {
        format!("{:?}", self.sink)
    }
}

postrider_conformance::sink_suite!(Harness);
