//! An emulated account of Cosmos DB, and its documents as JSON lines.
//!
//! The emulator numbers its writes. So the same writes in the same order make the stored positions
//! valid again.

use std::cell::RefCell;

use futures_util::TryStreamExt;
use postrider::cosmos::azure_data_cosmos::clients::ContainerClient;
use postrider::cosmos::azure_data_cosmos::feed::FeedScope;
use postrider::cosmos::azure_data_cosmos::{Query, TransactionalBatch};
use postrider::cosmos::{CosmosConfig, CosmosStore};
use postrider_servers::cosmos::Cosmos;
use serde_json::{Value, json};

use super::build::parse_documents;
use super::source::{Event, Source};

pub(super) struct Account {
    emulator: Cosmos,
    orders: ContainerClient,
    leases: ContainerClient,
    /// What the application wrote, in order.
    written: RefCell<Vec<Value>>,
    runtime: tokio::runtime::Runtime,
}

impl Account {
    pub(super) fn start() -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("a runtime");
        let emulator = Cosmos::start().expect("the emulator starts");
        emulator.create_container("shop", "orders", 2).expect("a container");
        emulator.create_container("shop", "leases", 1).expect("a container");
        let open = |container: &str, other: &str| {
            let mut config = CosmosConfig::new(emulator.connection_string(), "shop", container);
            config.lease_container = other.to_owned();
            runtime.block_on(CosmosStore::open(config)).expect("the store opens").container()
        };
        let orders = open("orders", "leases");
        let leases = open("leases", "orders");
        Self { emulator, orders, leases, written: RefCell::default(), runtime }
    }

    fn put(&self, container: &ContainerClient, document: &Value) {
        let key = document["partitionKey"].as_str().expect("a partition key").to_owned();
        let batch = TransactionalBatch::new(key).upsert_item(document.clone(), None).expect("JSON");
        let answer = self.runtime.block_on(container.execute_transactional_batch(batch, None));
        let answer = answer.and_then(|answer| answer.into_model()).expect("an answer");
        assert!(answer.results().iter().all(|result| result.is_success()), "{document}");
    }

    fn write(&self, document: Value) {
        self.put(&self.orders, &document);
        self.written.borrow_mut().push(document);
    }

    /// Returns all documents, without the properties that the service sets.
    fn read_all(&self, container: &ContainerClient) -> Vec<Value> {
        let query = Query::from("SELECT * FROM c");
        let mut documents: Vec<Value> = self.runtime.block_on(async {
            let found =
                container.query_items::<Value>(query, FeedScope::full_container(), None).await;
            found.expect("a query").try_collect().await.expect("documents")
        });
        let fields = documents.iter_mut().filter_map(Value::as_object_mut);
        fields.for_each(|fields| fields.retain(|name, _| !name.starts_with('_')));
        documents.sort_by_key(|document| document["id"].to_string());
        documents
    }

    pub(super) fn add_documents(&self) {
        let note = format!("inbox-{}-billing", Event { key: "p", number: 0 }.id());
        self.write(json!({"id": "d", "partitionKey": "p", "type": "order", "data": {}, "ttl": -1}));
        self.write(json!({"id": note, "partitionKey": "p", "type": "inboxNote", "ttl": 604_800}));
    }

    /// Appends an event in which these fields replace the usual ones.
    pub(super) fn append_with(&self, event: Event, fields: &Value) {
        let mut document = self.encode(event);
        for (name, value) in fields.as_object().expect("fields") {
            document[name] = value.clone();
        }
        self.write(document);
    }

    fn encode(&self, event: Event) -> Value {
        let written = self.written.borrow();
        let seq = written.iter().filter(|one| one["partitionKey"] == event.key).count() + 1;
        let headers = event.headers();
        json!({
            "id": event.id(), "partitionKey": event.key, "type": "domainEvent", "seq": seq,
            "eventType": "Placed", "contentType": event.content_type(), "data": event.payload(),
            "headers": Vec::from_iter(headers.as_object().expect("headers")), "ttl": 864_000,
        })
    }

    /// Returns the documents of the application's container and of the relay's.
    pub(super) fn dump(&self) -> [String; 2] {
        [self.written.borrow().clone(), self.read_all(&self.leases)]
            .map(|documents| documents.iter().map(|one| one.to_string() + "\n").collect())
    }

    pub(super) fn restore(&self, orders: &str, leases: &str) {
        parse_documents(orders).into_iter().for_each(|document| self.write(document));
        parse_documents(leases).iter().for_each(|document| self.put(&self.leases, document));
    }
}

impl Source for Account {
    fn name(&self) -> &'static str {
        "cosmos"
    }

    fn format_keys(&self) -> String {
        let url = self.emulator.connection_string();
        format!("kind = 'cosmos'\nurl = '{url}'\ndatabase = 'shop'\ncontainer = 'orders'")
    }

    fn append(&self, events: &[Event]) {
        events.iter().for_each(|event| self.write(self.encode(*event)));
    }

    fn list_documents(&self) -> Vec<String> {
        let all = self.read_all(&self.orders);
        all.iter().filter(|one| one["type"] != "domainEvent").map(Value::to_string).collect()
    }
}
