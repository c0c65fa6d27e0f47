//! Restarts, crashes, alarms, and the server's limits and permissions; each test has its own
//! server.
//!
//! Invariant: an event is confirmed only if it is in the stream, and no event is stored twice.

use std::time::Duration;

use postrider_conformance::samples::{record, sized_event};
use postrider_core::{ErrorKind, Outcome, Record, Secret, Sink};
use postrider_servers::rabbitmq::{RabbitMq as Server, Tls};
use postrider_servers::wait::Wait;

use super::{Broker, confirm, fail, ids_of, publish, publish_all, sink};
use crate::{one, run_blocking, start_server};

async fn create_broker(server: &Server) -> Broker {
    Broker::create_on(server.url(), server.stream_url()).await
}

fn events(from: u64) -> Vec<Record> {
    (from..from + 40).map(|n| one(&format!("k{}", n % 5), n)).collect()
}

/// The server ends in order and as by a crash, while events are under way; whoever published then
/// goes on, and another begins afterwards.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_restarted_server_has_each_event_once() {
    let server = start_server("", Tls::Off).await;
    let broker = create_broker(&server).await;
    let config =
        broker.config().timeout(Duration::from_secs(2)).connect_timeout(Duration::from_secs(2));
    let first = sink(&config);
    let mut all = events(0);
    confirm(&first, &all).await;
    let mut server = server;
    for (from, crash) in [(100, false), (200, true)] {
        let under_way = events(from);
        let (is_back, watcher) = tokio::sync::watch::channel(false);
        let work = async {
            for call in under_way.chunks(2) {
                // On a busy machine the server takes over a minute to start. The sink's time to
                // recover counts from then.
                super::publish_through_outage(&first, call, || *watcher.borrow()).await;
            }
        };
        let restart = async {
            let restarted = run_blocking(server, move |server| {
                if crash {
                    server.kill()?
                } else {
                    server.stop()?
                };
                server.start_again()
            });
            let server = restarted.await;
            is_back.send_replace(true);
            server
        };
        ((), server) = tokio::join!(work, restart);
        all.extend(under_way);
    }
    let second = sink(&config);
    let last = events(300);
    publish_all(&second, &[&all[all.len() - 10..], &last].concat()).await;
    all.extend(last);
    assert_eq!(broker.read_ids().await, ids_of(&all));
}

/// A server that is short of disk reads nothing more of a connection. What was sent by then it
/// takes when the shortage is over, from connections that were given up long ago.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn an_alarm_is_waited_for_and_repeats_nothing() {
    let server = start_server("", Tls::Off).await;
    let broker = create_broker(&server).await;
    let sink = sink(&broker.config().timeout(Duration::from_secs(1)));
    let mut all = events(0);
    confirm(&sink, &all).await;
    let server = run_blocking(server, |server| server.is_short_of_disk(true)).await;
    let wait = Wait::new("the alarm stops the sink", Duration::from_secs(30));
    let mut later = vec![one("a", 1_000)];
    let error = loop {
        // The alarm may take a moment to be heard of.
        match publish(&sink, &later).await.remove(0) {
            Outcome::Failed(error) => break error,
            other => assert!(wait.pause_async().await.is_ok(), "{other:?}"),
        }
        all.append(&mut later);
        later.push(one("a", 1_000 + all.len() as u64));
    };
    later.extend(events(100));
    assert_eq!(error.kind(), ErrorKind::Throttled { retry_after: None }, "{}", error.chain());
    for _ in 0..3 {
        fail(&sink, &later[0]).await;
    }
    let server = run_blocking(server, |server| server.is_short_of_disk(false)).await;
    publish_all(&sink, &later).await;
    all.extend(later);
    assert_eq!(broker.read_ids().await, ids_of(&all));
    drop(server);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn limits_and_permissions_are_the_servers_own() {
    let server = start_server("stream.frame_max = 65536", Tls::Off).await;
    let broker = create_broker(&server).await;
    let by_guest = sink(&broker.config());
    let events = [record(sized_event("a", 1, 65_536), 1), one("b", 2)];
    let outcomes = publish(&by_guest, &events).await;
    match &outcomes[0] {
        Outcome::Failed(error) => {
            assert_eq!(error.kind(), ErrorKind::Permanent);
            let text = error.chain();
            assert!(text.contains("65511") && text.contains("stream.frame_max"), "{text}");
        }
        other => panic!("{other:?}"),
    }
    assert!(matches!(outcomes[1], Outcome::Confirmed), "{outcomes:?}");
    let server = run_blocking(server, |server| {
        for (user, write, read) in [("reader", "^$", ".*"), ("writer", ".*", "^$")] {
            server.run_ctl(&["add_user", user, "w0rd"])?;
            server.run_ctl(&["set_permissions", user, "^$", write, read])?;
        }
        Ok(())
    })
    .await;
    for (user, permission) in [("reader", "permission: write"), ("writer", "permission: read")] {
        let config = broker.config().user(user).password(Secret::new("w0rd"));
        let error = fail(&sink(&config), &one("a", 9)).await;
        assert_eq!(error.kind(), ErrorKind::Throttled { retry_after: None });
        assert!(error.chain().contains(permission), "{}", error.chain());
    }
    assert_eq!(broker.read_ids().await, [events[1].event.id()]);
    drop(server);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn certificates_are_verified_on_both_sides() {
    let server = start_server("", Tls::Mutual).await;
    let broker = create_broker(&server).await;
    let (certificate, key) = server.certificate();
    let mut config = broker.config();
    config.servers = vec![Secret::new(server.stream_tls_url())];
    config.tls.ca_file = Some(server.authority());
    config.tls.client_certificate_file = Some(certificate);
    config.tls.client_key_file = Some(key);
    config.user = Some("localhost".into());
    config.password = Some(Secret::new("p4ss"));
    let over_tls = sink(&config);
    over_tls.check().await.expect("it is there");
    let event = one("a", 1);
    confirm(&over_tls, std::slice::from_ref(&event)).await;
    let mut unproven = config.clone();
    unproven.tls.client_certificate_file = None;
    unproven.tls.client_key_file = None;
    assert_eq!(fail(&sink(&unproven), &one("a", 2)).await.kind(), ErrorKind::Transient);
    let mut trusting_nobody = config;
    trusting_nobody.tls.ca_file = None;
    let error = fail(&sink(&trusting_nobody), &one("a", 2)).await;
    assert_eq!(error.kind(), ErrorKind::Transient);
    assert!(error.chain().contains("certificate"), "{}", error.chain());
    assert_eq!(broker.read_ids().await, [event.event.id()]);
}
