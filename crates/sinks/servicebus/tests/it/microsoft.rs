//! From the sink to Microsoft's client, through Microsoft's emulator if one is named.
//!
//! `POSTRIDER_TEST_SERVICEBUS` is its connection string. Without it, our own emulator stands in.

use std::process::Command;
use std::time::{Duration, Instant};

use postrider_core::{Record, Secret, Sink};
use postrider_servers::servicebus_sdk::Sdk;
use postrider_servicebus_emulator::{Config, Emulator, Entity};
use postrider_sink_servicebus::ServiceBusConfig;

use crate::{confirm, record, sink};

/// `harness/emulators/microsoft` gives this queue sessions and duplicate detection.
const QUEUE: &str = "orders";
/// Microsoft's emulator first waits for its SQL Server, and then creates its databases.
const START_WITHIN: Duration = Duration::from_secs(180);

/// Prints one line for each message, until each session stays empty.
const RECEIVE: &str = r#"
import sys
from azure.servicebus import ServiceBusClient
with ServiceBusClient.from_connection_string(sys.argv[1]) as bus:
    for key in ["order-0", "order-1", "order-2", "order-3"]:
        with bus.get_queue_receiver(sys.argv[2], session_id=key, max_wait_time=3) as receiver:
            for one in receiver:
                tenant = one.application_properties[b"Tenant"].hex()
                body = b"".join(one.body).hex()
                print(one.session_id, one.message_id, one.subject, one.content_type, tenant, body)
                receiver.complete_message(one)
"#;

fn describe(record: &Record) -> String {
    let to_hex = |bytes: &[u8]| String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}")));
    let event = &record.event;
    let tenant = to_hex("50 % \"é\"".as_bytes());
    let body = to_hex(event.payload());
    format!("{} {} OrderPlaced application/json {tenant} {body}", event.key().as_str(), event.id())
}

#[tokio::test(flavor = "multi_thread")]
async fn microsofts_client_receives_each_keys_events_once_and_in_order() {
    let duplicate_detection_window = Some(Duration::from_secs(300));
    let queue = Entity { requires_session: true, duplicate_detection_window, ..Entity::default() };
    let own = Emulator::start(Config::default().with_queue(QUEUE, queue)).await;
    let own = own.expect("started");
    let named = std::env::var("POSTRIDER_TEST_SERVICEBUS").ok().filter(|text| !text.is_empty());
    let address = named.unwrap_or_else(|| own.connection_string());
    let mut config = ServiceBusConfig::new().connection_string(Secret::new(address.clone()));
    config.entity = Some(QUEUE.into());
    config.tls.allow_plain = true;
    let sink = sink(&config);
    let started = Instant::now();
    while let Err(error) = sink.check().await {
        assert!(started.elapsed() < START_WITHIN, "{error:?}");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }

    // A key's events go as one batch, and the last event goes alone.
    let make =
        |number: u8| record(number.into(), &format!("order-{}", number / 10), &[number, 255]);
    let records = Vec::from_iter((0..=30).map(make));
    confirm(&sink, &records[..15]).await;
    // As after a crash, one batch has both repeated and new events.
    confirm(&sink, &records).await;

    let python = Sdk::Python.find_program().expect("`cargo xtask services install` has the SDK");
    let receive = move || Command::new(python).args(["-c", RECEIVE, &address, QUEUE]).output();
    let output = tokio::task::spawn_blocking(receive).await.expect("no panic").expect("it starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let printed = String::from_utf8(output.stdout).expect("a text");
    let received = Vec::from_iter(printed.lines());
    assert_eq!(received, Vec::from_iter(records.iter().map(describe)));
}
