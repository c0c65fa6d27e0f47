//! Tests how the sink reports statuses, redirects, resets and timeouts.
//!
//! Invariant: only a 2xx status confirms an event, and no error shows a secret or a body.

use std::io::Write;
use std::time::{Duration, Instant};

use postrider_core::{Error, ErrorKind, Sink};
use postrider_sink_webhook::WebhookConfig;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

use crate::receiver::{RawServer, Receiver, read_request, write};
use crate::{config, confirm, fail, record, webhook};

async fn expect_error(config: &WebhookConfig) -> Error {
    let error = fail(&webhook(config), record(1, "k", b"{}")).await;
    let text = format!("{} {error:?}", error.chain());
    assert!(!text.contains("hunter2"), "{text}");
    error
}

#[tokio::test]
async fn statuses_become_reactions_without_the_answers_body() {
    for (status, kind) in [
        (301, ErrorKind::Transient),
        (400, ErrorKind::Permanent),
        (401, ErrorKind::Transient),
        (410, ErrorKind::Transient),
        (422, ErrorKind::Permanent),
        (429, ErrorKind::Throttled { retry_after: Some(Duration::from_secs(7)) }),
        (500, ErrorKind::Transient),
        (503, ErrorKind::Throttled { retry_after: Some(Duration::from_secs(7)) }),
    ] {
        let receiver = Receiver::start(move |_, connection| {
            connection.answer(status, "retry-after: 7\r\nlocation: /else\r\n", b"hunter2")
        });
        let url = receiver.url("/?token=hunter2").replace("//127", "//u:hunter2@127");
        let error = expect_error(&config(url)).await;
        assert_eq!(error.kind(), kind, "{status}");
        assert_eq!(error.is_over_quota(), status == 429, "{status}");
        assert!(error.to_string().contains(&status.to_string()), "{error}");
        assert_eq!(receiver.received().len(), 1, "no redirect is followed, nothing is repeated");
    }
}

#[tokio::test]
async fn the_standard_backoff_throttles_and_each_refusal_has_a_code() {
    let wait = |seconds: Option<u64>| ErrorKind::Throttled {
        retry_after: seconds.map(Duration::from_secs),
    };
    for (status, retry_after, kind, id) in [
        (402, "", ErrorKind::Transient, "webhook.refused"),
        (409, "7", wait(Some(7)), "webhook.refused"),
        (410, "", wait(Some(3_600)), "webhook.path"),
        (413, "", ErrorKind::Permanent, "webhook.size"),
        (422, "7", ErrorKind::Permanent, "webhook.refused"),
        (500, "", ErrorKind::Transient, "webhook.server"),
        (500, "7", wait(Some(7)), "webhook.server"),
        (502, "", wait(None), "webhook.server"),
        (504, "", wait(None), "webhook.server"),
    ] {
        let header = format!("retry-after: {retry_after}\r\n");
        let receiver =
            Receiver::start(move |_, connection| connection.answer(status, &header, b""));
        let error = expect_error(&config(receiver.url("/")).standard_backoff(true)).await;
        assert_eq!((error.kind(), error.code().map(|code| code.id)), (kind, Some(id)), "{status}");
    }
}

#[tokio::test]
async fn connection_failures_are_distinguished_and_transient() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let free = listener.local_addr().expect("bound");
    drop(listener);
    let reset = RawServer::start(|_, mut stream| async move {
        read_request(&mut stream).await;
        // Unread bytes or a zero linger time make the system send a reset.
        stream.set_zero_linger().expect("set");
    })
    .await;
    let closed = RawServer::start(|_, mut stream| async move {
        read_request(&mut stream).await;
        let _ = stream.shutdown().await;
    })
    .await;
    let garbage = RawServer::start(|_, mut stream| async move {
        read_request(&mut stream).await;
        write(&mut stream, "hello\r\n\r\n").await;
    })
    .await;
    let plain = RawServer::start(|_, mut stream| async move {
        write(&mut stream, "HTTP/1.1 400 Bad Request\r\n\r\n").await;
        read_request(&mut stream).await;
    })
    .await;
    for (url, expected) in [
        (format!("http://u:hunter2@{free}/hunter2"), "refused"),
        (reset.url(), "reset"),
        (closed.url(), "closed before an answer"),
        (garbage.url(), "no answer"),
        (plain.url().replace("http:", "https:"), "TLS"),
        ("http://nowhere.invalid/hunter2".into(), "cannot be resolved"),
    ] {
        let mut config = config(url.as_str());
        config.tls.allow_plain = true;
        let error = expect_error(&config).await;
        assert_eq!(error.kind(), ErrorKind::Transient, "{url}");
        assert!(error.to_string().contains(expected), "{url}: {error:?}");
    }
    let refused = webhook(&config(format!("http://{free}/")));
    assert!(refused.check().await.is_err());
}

#[tokio::test]
async fn a_silent_or_dripping_receiver_is_given_up_in_time() {
    let silent = RawServer::start(|_, mut stream| async move {
        read_request(&mut stream).await;
        std::future::pending::<()>().await;
    })
    .await;
    let dripping = RawServer::start(|_, mut stream| async move {
        read_request(&mut stream).await;
        let mut ticks = tokio::time::interval(Duration::from_millis(20));
        loop {
            ticks.tick().await;
            write(&mut stream, "H").await;
        }
    })
    .await;
    for server in [&silent, &dripping] {
        let config = config(server.url()).timeout(Duration::from_millis(300));
        let begin = Instant::now();
        let error = expect_error(&config).await;
        assert_eq!(error.kind(), ErrorKind::Transient);
        assert!(begin.elapsed() < Duration::from_secs(5));
    }
}

#[tokio::test]
async fn a_2xx_confirms_whatever_becomes_of_its_body() {
    let endless = Receiver::start(|_, connection| {
        let chunk = format!("4000\r\n{}\r\n", "x".repeat(0x4000));
        connection.stream().write_all(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n")?;
        loop {
            connection.stream().write_all(chunk.as_bytes())?;
        }
    });
    let sink = webhook(&config(endless.url("/")));
    confirm(&sink, record(1, "k", b"{}")).await;
    let cut = RawServer::start(|_, mut stream| async move {
        read_request(&mut stream).await;
        write(&mut stream, "HTTP/1.1 202 Accepted\r\ncontent-length: 100\r\n\r\nabc").await;
    })
    .await;
    confirm(&webhook(&config(cut.url())), record(2, "k", b"{}")).await;
    let held = RawServer::start(|_, mut stream| async move {
        read_request(&mut stream).await;
        write(&mut stream, "HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\n").await;
        std::future::pending::<()>().await;
    })
    .await;
    let begin = Instant::now();
    confirm(&webhook(&config(held.url())), record(3, "k", b"{}")).await;
    assert!(begin.elapsed() < Duration::from_secs(5));
}

#[tokio::test]
async fn a_connection_closed_while_idle_costs_no_event() {
    let server = RawServer::start(|_, mut stream| async move {
        read_request(&mut stream).await;
        write(&mut stream, "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await;
        // Announced nothing, and closes nevertheless.
        let _ = stream.shutdown().await;
    })
    .await;
    let sink = webhook(&config(server.url()));
    let mut confirmed = 0;
    for number in 0..20 {
        // A close that meets a request on its way is an unknown outcome: transient, sent again.
        let partition = postrider_core::PartitionId::numbered(0, 1);
        let records = [record(number, "k", b"{}")];
        let outcomes = sink.publish(postrider_core::Publish::new(&partition, &records)).await;
        match &outcomes[..] {
            [postrider_core::Outcome::Confirmed] => confirmed += 1,
            [postrider_core::Outcome::Failed(error)] => {
                assert_eq!(error.kind(), ErrorKind::Transient);
            }
            other => panic!("{other:?}"),
        }
    }
    assert!(confirmed >= 10, "{confirmed}");
}

#[tokio::test]
async fn informational_answers_are_not_the_answer() {
    let server = RawServer::start(|_, mut stream| async move {
        read_request(&mut stream).await;
        write(&mut stream, "HTTP/1.1 103 Early Hints\r\n\r\n").await;
        write(&mut stream, "HTTP/1.1 500 Oh\r\ncontent-length: 0\r\n\r\n").await;
    })
    .await;
    assert_eq!(expect_error(&config(server.url())).await.kind(), ErrorKind::Transient);
}
