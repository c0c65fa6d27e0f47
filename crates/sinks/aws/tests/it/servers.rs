//! The sink on ElasticMQ and moto. Each server starts once, for all behaviours.

use std::process::Command;
use std::sync::Arc;

use postrider_conformance::sink::{ReceivedMessage, delivery, failures};
use postrider_core::Sink;
use postrider_servers::aws::{AwsServer, REGION, format_queue_url, locate_moto};

use crate::suite::{BACKEND, Backend, Harness};
use crate::{convert, describe, list_awkward_records, list_records, open_queue, open_topic, start};

macro_rules! run {
    ($area:ident: $($name:ident)+) => {
        $(eprintln!(stringify!($name)); Box::pin($area::$name::<Harness>()).await;)+
    };
}

async fn run_suite(backend: &Backend) {
    BACKEND.set(Some(Backend { suffix: "", ..backend.clone() }));
    run!(delivery: bytes_and_attributes_arrive_unchanged a_redelivery_carries_the_same_id);
    BACKEND.set(Some(backend.clone()));
    run! { delivery:
        bytes_and_attributes_arrive_unchanged texts_that_are_not_ascii_arrive_unchanged
        empty_and_large_payloads_arrive_whole order_within_a_key_is_kept
        a_redelivery_carries_the_same_id an_empty_call_is_answered_with_nothing
        nothing_is_confirmed_before_the_receiver_has_it a_cancelled_call_confirms_nothing
        what_was_confirmed_is_there_after_closing a_check_finds_a_working_receiver
        capabilities_can_be_kept_to secrets_are_never_printed
    }
    run! { failures:
        each_event_has_its_own_outcome nothing_of_a_key_follows_its_failure
        an_unreachable_receiver_is_transient a_refusal_is_permanent a_throttled_sink_names_the_wait
        a_lost_confirmation_is_not_a_confirmation an_oversize_event_is_refused_and_others_pass
    }
    BACKEND.set(None);
}

/// A missing destination holds events back. Once it exists, awkward ones arrive, each once.
async fn check_own_behaviours(Backend { server, create, open, .. }: &Backend) {
    let address = server.address();
    let (front, _) = start(move |request| request.send_to(address).expect("an answer"));
    let sink = open(&front, "late.fifo", "accept = []");
    assert_eq!(sink.check().await.expect_err("missing").code_id(), Some("sink.destination"));
    assert_eq!(describe(&sink, &list_records(1)).await, ["throttled sink.destination"]);
    create(server, "late.fifo").expect("created");
    let records = list_awkward_records();
    for _ in 0..2 {
        assert_eq!(describe(&sink, &records).await, ["Confirmed"; 5]);
    }
    let arrived = Vec::from_iter(server.drain("late.fifo").expect("received").iter().map(convert));
    assert_eq!(arrived.len(), records.len());
    for record in &records {
        assert!(arrived.contains(&ReceivedMessage::from_event(&record.event)), "{arrived:?}");
    }
    let records = list_awkward_records();
    assert_eq!(describe(&sink, &records).await, ["Confirmed"; 5]);
    let printed = run_guide_consumer(server, "late.fifo");
    for (record, rest) in
        records[1..].iter().zip(["'a b' b''", "'ten'", r"'\uffff' b'\xef\xbf\xbe'"])
    {
        assert!(printed.contains(&format!("{} {rest}", record.event.id())), "{printed}");
    }
}

fn run_guide_consumer(server: &AwsServer, queue: &str) -> String {
    let script = include_str!("../../../../../samples/consumers/print/from_sqs.py");
    let script = script.replace("WaitTimeSeconds=20", "WaitTimeSeconds=0");
    let output = Command::new(locate_moto().0.join("bin/python3"))
        .args(["-c", &script, &format_queue_url(server.address().port(), queue)])
        .env_clear()
        .env("AWS_ENDPOINT_URL", format!("http://{}", server.address()))
        .envs([("AWS_ACCESS_KEY_ID", "dummy"), ("AWS_SECRET_ACCESS_KEY", "dummy")])
        .envs([("AWS_DEFAULT_REGION", REGION), ("AWS_EC2_METADATA_DISABLED", "true")])
        .envs([("AWS_CONFIG_FILE", "/dev/null"), ("AWS_SHARED_CREDENTIALS_FILE", "/dev/null")])
        .output()
        .expect("Python starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[tokio::test]
#[ignore = "slow"]
async fn sqs_keeps_its_promises_on_elasticmq() {
    let server = Arc::new(AwsServer::start_elasticmq().unwrap());
    let backend =
        Backend { server, create: AwsServer::create_queue, open: open_queue, suffix: ".fifo" };
    check_own_behaviours(&backend).await;
    run_suite(&backend).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn sns_keeps_its_promises_on_moto() {
    let server = Arc::new(AwsServer::start_moto().unwrap());
    let backend =
        Backend { server, create: AwsServer::create_topic, open: open_topic, suffix: ".fifo" };
    check_own_behaviours(&backend).await;
    run_suite(&backend).await;
}
