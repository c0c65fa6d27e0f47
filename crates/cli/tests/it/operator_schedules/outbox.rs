//! The databases on which the operator's schedules run.

use std::collections::HashMap;

use postrider::cosmos::azure_data_cosmos::TransactionalBatch;
use postrider::cosmos::azure_data_cosmos::clients::ContainerClient;
use postrider::cosmos::{CosmosConfig, CosmosStore};
use postrider_servers::cosmos::Cosmos;
use postrider_servers::{mysql, postgres};
use serde_json::{Value as Json, json};

use crate::harness::Home;

pub(super) enum Outbox {
    Sqlite,
    Feed(postgres::Database),
    Log(postgres::Database),
    MySql(mysql::Database),
    Cosmos(Box<Account>),
}

pub(super) struct Account {
    server: Cosmos,
    container: ContainerClient,
    runtime: tokio::runtime::Runtime,
    last_seqs: HashMap<String, u64>,
}

impl Outbox {
    pub(super) fn start_cosmos() -> Self {
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let server = Cosmos::start().expect("the emulator starts");
        server.create_container("shop", "orders", 2).expect("a container");
        server.create_container("shop", "leases", 1).expect("a container");
        let config = CosmosConfig::new(server.connection_string(), "shop", "orders");
        let container = runtime.block_on(CosmosStore::open(config)).expect("opened").container();
        Self::Cosmos(Box::new(Account { server, container, runtime, last_seqs: HashMap::new() }))
    }

    pub(super) fn format_source(&self) -> String {
        let (kind, url, more) = match self {
            Self::Sqlite => ("sqlite", "app.db".to_owned(), "synchronous = 'normal'".to_owned()),
            Self::Feed(database) => ("postgres-feed", database.url(), String::new()),
            Self::Log(it) => ("postgres-wal", it.url(), format!("slot = '{}'", it.name())),
            Self::MySql(database) => ("mysql", database.url(), String::new()),
            Self::Cosmos(account) => {
                let more = "database = 'shop'\ncontainer = 'orders'\npoll_interval = '100ms'";
                ("cosmos", account.server.connection_string().to_string(), more.to_owned())
            }
        };
        format!("[source]\nkind = '{kind}'\nurl = '{url}'\n{more}\n")
    }

    /// Returns whether `tail` shows the positions that the relays see.
    pub(super) fn has_positions(&self) -> bool {
        matches!(self, Self::Sqlite | Self::Feed(_) | Self::MySql(_))
    }

    /// Appends an event for each key and payload.
    pub(super) fn append(&mut self, home: &Home, events: &[(String, Json)]) {
        let format = |template: &str| {
            let fill = |(key, body): &(String, Json)| {
                template.replace("KEY", key).replace("BODY", &body.to_string())
            };
            format!("BEGIN; {} COMMIT;", String::from_iter(events.iter().map(fill)))
        };
        match self {
            Self::Sqlite => {
                let file = rusqlite::Connection::open(home.path("app.db")).expect("opened");
                file.busy_timeout(crate::harness::DEADLINE).expect("set");
                let sql = format(
                    "INSERT INTO postrider_append (key, topic, type, content_type, payload)
                    VALUES ('KEY', 't', 'T', 'application/json', 'BODY');",
                );
                file.execute_batch(&sql.replacen("BEGIN", "BEGIN IMMEDIATE", 1)).expect("appended");
            }
            Self::Feed(database) | Self::Log(database) => {
                let sql = format("SELECT postrider.append('KEY', 't', 'T', 'BODY');");
                database.psql(&sql).expect("appended");
            }
            Self::MySql(database) => {
                let sql = format("CALL postrider_append_json('KEY', 't', 'T', 'BODY');");
                database.sql(&sql).expect("appended");
            }
            Self::Cosmos(account) => events.iter().for_each(|(key, it)| account.append(key, it)),
        }
    }
}

impl Drop for Outbox {
    /// Slots belong to the server, which has only a few.
    fn drop(&mut self) {
        if let Self::Log(database) = self {
            let sql = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
                WHERE database = current_database()";
            crate::harness::eventually("the slot is free", || database.psql(sql).ok());
        }
    }
}

impl Account {
    fn append(&mut self, key: &str, body: &Json) {
        let seq = self.last_seqs.entry(key.to_owned()).or_default();
        *seq += 1;
        let id = uuid::Uuid::new_v4().to_string();
        let mut data = body.clone();
        (data["action"], data["id"]) = (json!("T"), json!(id));
        let event = json!({
            "id": id, "partitionKey": key, "type": "domainEvent", "data": data, "ttl": -1,
            "seq": *seq,
        });
        let batch = TransactionalBatch::new(key.to_owned()).create_item(event).expect("JSON");
        let saving = async { self.container.execute_transactional_batch(batch, None).await };
        let answer = self.runtime.block_on(saving).and_then(|answer| answer.into_model());
        assert!(answer.expect("an answer").results().iter().all(|result| result.is_success()));
    }
}
