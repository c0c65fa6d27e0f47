//! Restarts, alarms, and the server's own limits and permissions; each test has its own server.
//!
//! Invariant: an event is confirmed only if it is in the queue.

use std::time::Duration;

use postrider_conformance::samples::{record, sized_event};
use postrider_core::{ErrorKind, Outcome, Sink};
use postrider_core::{Secret, codes};
use postrider_servers::rabbitmq::{RabbitMq as Server, Tls};
use postrider_servers::wait::Wait;
use postrider_sink_rabbitmq::codes::RABBITMQ_CHANNELS;
use tokio::time::Instant;

use crate::{Broker, confirm, fail, one, publish, run_blocking, sink, start_server};

async fn create_bound_broker(server: &Server) -> Broker {
    let broker = Broker::create_on(server.url(), &[]).await;
    broker.bind("orders").await;
    broker
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn an_event_above_the_servers_limit_parks_with_the_limit_named() {
    let server = start_server("max_message_size = 65536\nframe_max = 0", Tls::Off).await;
    let broker = create_bound_broker(&server).await;
    let sink = sink(&broker.config());
    let events = [
        one("a", 1),
        record(sized_event("b", 2, 70_000), 2),
        one("b", 3),
        record(sized_event("c", 4, 65_536), 4),
    ];
    let outcomes = publish(&sink, &events).await;
    match &outcomes[1] {
        Outcome::Failed(error) => {
            assert_eq!(error.kind(), ErrorKind::Permanent);
            assert!(error.chain().contains("65536"), "{}", error.chain());
        }
        other => panic!("{other:?}"),
    }
    assert!(matches!(outcomes[2], Outcome::HeldBack), "{outcomes:?}");
    assert!(matches!(outcomes[0], Outcome::Confirmed), "{outcomes:?}");
    assert!(matches!(outcomes[3], Outcome::Confirmed), "{outcomes:?}");
    confirm(&sink, &events[2]).await;
    // The server has no limit for frames, and this side has its own.
    let mut headers = postrider_core::Headers::new();
    for n in 0..20 {
        headers.insert(&format!("h{n}"), &"x".repeat(8_000)).expect("valid");
    }
    let error = fail(&sink, &crate::failures::event("a", headers, "1")).await;
    assert!(error.chain().contains("131072"), "{}", error.chain());
    assert_eq!(broker.read_stored().await.len(), 3);
    // A user without write permission gets an error, and loses nothing.
    let server = run_blocking(server, |server| {
        server.run_ctl(&["add_user", "reader", "w0rd"])?;
        server.run_ctl(&["set_permissions", "reader", ".*", "^$", ".*"])
    })
    .await;
    let reader = broker.config().user("reader").password(postrider_core::Secret::new("w0rd"));
    let error = fail(&crate::sink(&reader), &one("a", 9)).await;
    assert_eq!(error.kind(), ErrorKind::Throttled { retry_after: None });
    assert!(error.chain().contains("may not publish"), "{}", error.chain());
    assert_eq!(broker.read_stored().await.len(), 3);
    drop(server);
}

/// A client library that reconnects by itself sends what it still held: here an event that the
/// relay has given up and that another relay may have sent long ago.
#[tokio::test(flavor = "multi_thread")]
async fn what_failed_while_the_server_was_away_is_not_sent_later() {
    let server = start_server("", Tls::Off).await;
    let broker = create_bound_broker(&server).await;
    let sink = sink(&broker.config().connect_timeout(Duration::from_secs(1)));
    let events = [one("a", 1), one("b", 2), one("c", 3)];
    confirm(&sink, &events[0]).await;
    let server = run_blocking(server, Server::stop).await;
    let given_up = one("z", 9);
    // The first notices that the connection is gone, the second finds no server.
    for event in [&given_up, &events[1]] {
        assert_eq!(fail(&sink, event).await.kind(), ErrorKind::Transient);
    }
    let server = run_blocking(server, Server::start_again).await;
    let wait = Wait::new("the server is back", Duration::from_secs(20));
    for event in &events[1..] {
        while !matches!(publish(&sink, std::slice::from_ref(event)).await[0], Outcome::Confirmed) {
            wait.pause_async().await.expect("in time");
        }
    }
    let client = crate::connect(&server.url()).await;
    let expected: Vec<_> = events.iter().map(|one| one.event.id()).collect();
    // A second is what a reconnecting client needs several times over.
    let until = Instant::now() + Duration::from_secs(1);
    while Instant::now() < until {
        let found = crate::read_queue(&client, &broker.queue).await;
        assert_eq!(found.iter().map(|one| one.id).collect::<Vec<_>>(), expected);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_broker_short_of_memory_is_waited_for_without_a_new_connection() {
    let server = start_server("", Tls::Off).await;
    let broker = create_bound_broker(&server).await;
    let sink = sink(&broker.config().timeout(Duration::from_secs(1)));
    confirm(&sink, &one("a", 0)).await;
    let server = run_blocking(server, |server| server.is_short_of_memory(true)).await;
    // The broker tells a connection only once it publishes again.
    let wait = Wait::new("the alarm has come and gone", Duration::from_secs(20));
    let mut confirmed = 1;
    let error = loop {
        wait.pause_async().await.expect("it blocks");
        match publish(&sink, &[one("a", 1)]).await.remove(0) {
            Outcome::Confirmed => confirmed += 1,
            Outcome::Failed(error) => break error,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(error.kind(), ErrorKind::Throttled { retry_after: None }, "{}", error.chain());
    assert!(error.chain().contains("low on memory"), "{}", error.chain());
    let again = fail(&sink, &one("b", 2)).await;
    assert_eq!(again.kind(), ErrorKind::Throttled { retry_after: None });
    // Reported before anything was sent; a sent but unanswered event has an unknown outcome
    // instead.
    assert!(again.chain().contains("low on memory"), "{}", again.chain());
    let server = run_blocking(server, |server| server.is_short_of_memory(false)).await;
    let last = one("c", 3);
    while !matches!(publish(&sink, std::slice::from_ref(&last)).await[0], Outcome::Confirmed) {
        wait.pause_async().await.expect("it takes messages again");
    }
    let found = broker.read_ids().await;
    assert_eq!(found.last(), Some(&last.event.id()));
    // What was under way when it blocked may have been taken in the end.
    assert!((confirmed + 1..=confirmed + 2).contains(&found.len()), "{confirmed}: {found:?}");
    let closes = server.log().matches("closing AMQP connection").count();
    assert_eq!(closes, 0, "{}", server.log());
    sink.close().await.expect("closed");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_user_with_few_rights_and_channels_delivers() {
    let server = run_blocking(start_server("", Tls::Off).await, |server| {
        server.run_ctl(&["add_user", "relay", "w0rd"])?;
        server.run_ctl(&["set_permissions", "relay", "^own-", "^own-[eq]$", "^own-e$"])?;
        server.run_ctl(&["set_user_limits", "relay", r#"{"max-channels": 20}"#])
    })
    .await;
    let config = crate::config(&server.url(), "own-e").user("relay").password(Secret::new("w0rd"));
    let config = config.declare(true).timeout(Duration::from_secs(60));
    let error = sink(&config.clone().queue("own-other")).check().await.expect_err("not bound");
    assert_eq!(error.code(), Some(codes::SINK_RIGHTS));
    assert!(error.chain().contains("write on the queue"), "{}", error.chain());

    let sink = sink(&config.queue("own-q"));
    let large = |n| record(sized_event(&format!("k{n}"), n, 20_000), n);
    let mut pending: Vec<_> = (0..200).map(large).collect();
    let mut refusals = 0;
    let wait =
        Wait::new("all are confirmed", Duration::from_secs(120)).every(Duration::from_millis(500));
    while !pending.is_empty() {
        let outcomes = publish(&sink, &pending).await;
        refusals += usize::from(outcomes.iter().any(
            |one| matches!(one, Outcome::Failed(error) if error.code() == Some(RABBITMQ_CHANNELS)),
        ));
        let mut each = outcomes.iter();
        pending.retain(|_| !matches!(each.next(), Some(Outcome::Confirmed)));
        // A relay waits too, and the broker frees the closed connection's channels meanwhile.
        assert!(wait.pause_async().await.is_ok(), "{:?}", outcomes[0]);
    }
    assert!((1..=2).contains(&refusals), "{refusals}");
    let stored = crate::read_queue(&create_bound_broker(&server).await.client, "own-q").await;
    let ids: std::collections::HashSet<_> = stored.iter().map(|one| one.id).collect();
    assert_eq!(ids.len(), 200);
}
