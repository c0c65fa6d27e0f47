//! The broker clients that the routes and members of a process share.
//!
//! Invariant: sinks share a client only if their settings are equal, apart from those that
//! `SinkAdapter::list_unshared_keys` names, such as a NATS subject. Only a client's last sink
//! closes it, so stopping one member never closes another member's connection.

use std::sync::{Arc, Mutex, Weak};

use async_trait::async_trait;
use postrider_adapter::{SharedParts, SinkAdapter};
use postrider_core::{Capabilities, Code, Notice, Outcome, Publish, Result, Secret, Sink, lock};
use postrider_settings::{Section, SinkContext, Value};

use super::weak::list_secrets;

/// All clients of the process. The list outlives a reload, so that an old and a new sink never both
/// open the same file.
static CLIENTS: Mutex<Vec<Weak<Client>>> = Mutex::new(Vec::new());

/// A broker client that several sinks share. Each sink holds one reference until it is closed.
struct Client {
    kind: &'static str,
    settings: Vec<Value>,
    parts: Mutex<SharedParts>,
}

/// Builds a sink without connecting. If the kind allows it, the sink shares the client of other
/// sinks that have the same settings.
pub(super) fn build_shared(
    kind: &'static str,
    adapter: &dyn SinkAdapter,
    section: &Section,
    context: SinkContext,
) -> Result<Arc<dyn Sink>> {
    let Some(own) = adapter.list_unshared_keys(section) else {
        return adapter.build(section, context);
    };
    let mut keys = adapter.keys();
    keys.retain(|key| !own.contains(&key.name));
    let values = section.list_values().filter(|(key, _)| keys.iter().any(|it| it.name == key.name));
    let client = find_client(kind, values.flat_map(|(_, value)| add_files(value)).collect());
    let sink = adapter.build_shared(section, context, &mut lock(&client.parts))?;
    Ok(Arc::new(SharedSink { sink, client: Mutex::new(Some(client)) }))
}

/// Returns the value together with the files of its secrets, for comparing two sinks. A sink
/// reloads those files, so equal texts from different files are different settings.
pub(super) fn add_files(value: Value) -> Vec<Value> {
    let locate = |it: &Secret| it.file().map_or(Value::Absent, |file| Value::Path(file.into()));
    let mut all = Vec::from_iter(list_secrets(&value).into_iter().map(locate));
    all.push(value);
    all
}

fn find_client(kind: &'static str, settings: Vec<Value>) -> Arc<Client> {
    let mut clients = lock(&CLIENTS);
    clients.retain(|client| client.strong_count() > 0);
    let mut open = clients.iter().filter_map(Weak::upgrade);
    if let Some(client) = open.find(|client| client.kind == kind && client.settings == settings) {
        return client;
    }
    let client = Arc::new(Client { kind, settings, parts: Mutex::default() });
    clients.push(Arc::downgrade(&client));
    client
}

struct SharedSink {
    sink: Arc<dyn Sink>,
    client: Mutex<Option<Arc<Client>>>,
}

impl SharedSink {
    /// Releases this sink's reference to the client. Returns whether it was the last reference.
    fn leave(&self) -> bool {
        // `find_client` briefly holds a reference to each client. The lock keeps such a reference
        // from being counted here.
        let _no_search = lock(&CLIENTS);
        lock(&self.client).take().and_then(Arc::into_inner).is_some()
    }
}

#[async_trait]
impl Sink for SharedSink {
    fn capabilities(&self) -> Capabilities {
        self.sink.capabilities()
    }

    fn size_code(&self) -> Option<&'static Code> {
        self.sink.size_code()
    }

    async fn publish(&self, batch: Publish<'_>) -> Vec<Outcome> {
        self.sink.publish(batch).await
    }

    async fn check(&self) -> Result<()> {
        self.sink.check().await
    }

    async fn examine(&self) -> Result<Vec<Notice>> {
        self.sink.examine().await
    }

    async fn close(&self) -> Result<()> {
        if self.leave() { self.sink.close().await } else { Ok(()) }
    }
}
