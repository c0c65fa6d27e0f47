//! The client against other servers: those that follow the specification, and hostile ones.
//!
//! A script maps `PARTITION CURSOR`, or an empty text for the discovery, to an answer.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use axum::extract::Query;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use postrider_core::{Error, ErrorKind};
use postrider_feed_client::{CursorStore, FeedClient, FeedConfig};

use crate::harness::{Feed, ReceivedNumbers, TOKEN, with_deadline};

const ONE_PARTITION: &str = r#"{"id":"0"}"#;

async fn start(script: impl Fn(&str) -> Response + Send + Sync + 'static) -> Feed {
    let script = Arc::new(script);
    let answer = move |Query(query): Query<HashMap<String, String>>| {
        let place = query.get("partition").map(|id| format!("{id} {}", query["cursor"]));
        std::future::ready(script(&place.unwrap_or_default()))
    };
    Feed::start(Router::new().fallback(answer)).await
}

fn list(partitions: &str) -> Response {
    format!(r#"{{"token":"t","partitions":[{partitions}]}}"#).into_response()
}

fn page(numbers: &[u64], cursor: &str) -> Response {
    let events: String = numbers.iter().map(|n| format!("{{\"data\":{n}}}\n")).collect();
    format!("{events}{{\"cursor\":\"{cursor}\"}}\n").into_response()
}

fn send_for_ever(text: &'static str) -> Response {
    let chunks = futures_util::stream::repeat(Ok::<_, Infallible>(text));
    Body::from_stream(chunks).into_response()
}

#[tokio::test]
async fn a_child_starts_at_first_when_its_parents_cursor_stands_still() {
    let feed = start(|place| match place {
        "" => list(r#"{"id":"1","startsAfterPartition":0},{"id":"0","closed":true}"#),
        "0 _first" => page(&[1], "a"),
        "0 a" => page(&[], "b"),
        "0 b" => page(&[2], "c"),
        "0 c" => page(&[], "c"),
        "1 _first" => page(&[3], "d"),
        _ => StatusCode::BAD_REQUEST.into_response(),
    });
    assert_eq!(feed.await.read(3).await.unwrap(), [1, 2, 3]);
}

#[tokio::test]
async fn after_a_split_a_child_continues_with_its_nearest_ancestors_cursor() {
    let discoveries = AtomicUsize::new(0);
    let feed = start(move |place| match place {
        "" if discoveries.fetch_add(1, SeqCst) == 0 => {
            list(r#"{"id":"1","cursorFromPartitions":["0"]}"#)
        }
        "" => list(r#"{"id":"3","cursorFromPartitions":["2","1","0"]}"#),
        "1 old" => page(&[1], "a"),
        "1 a" => StatusCode::CONFLICT.into_response(),
        "3 a" => page(&[2], "b"),
        _ => StatusCode::BAD_REQUEST.into_response(),
    })
    .await;
    feed.cursors.save(0, "old").await.unwrap();
    assert_eq!(feed.read(2).await.unwrap(), [1, 2]);
}

#[tokio::test]
async fn status_410_drops_the_cursors_of_all_partitions() {
    let mut feed = start(|place| match place {
        "" => list(r#"{"id":"0"},{"id":"1"}"#),
        "0 old" => StatusCode::GONE.into_response(),
        "1 _first" => page(&[1], "a"),
        _ => page(&[], &place[2..]),
    })
    .await;
    feed.cursors.save(0, "old").await.unwrap();
    feed.cursors.save(1, "old").await.unwrap();
    feed.config = feed.config.restart_when_gone(true);
    assert_eq!(feed.read(1).await.unwrap(), [1]);
}

#[tokio::test]
async fn unknown_lines_are_ignored_and_events_without_a_cursor_are_read_again() {
    let feed = start(|place| match place {
        "" => list(ONE_PARTITION),
        "0 _first" => {
            "{\"data\":1}\r\n\n{\"new\":1}\n{\"cursor\":\"a\"}\n{\"data\":2}".into_response()
        }
        _ => page(&[2, 3], "b"),
    });
    assert_eq!(feed.await.read(3).await.unwrap(), [1, 2, 3]);
}

#[tokio::test]
async fn failures_are_retried_and_retry_after_is_obeyed() {
    let times = Arc::new(Mutex::new(Vec::new()));
    let noted = Arc::clone(&times);
    let feed = start(move |place| {
        let mut times = noted.lock().unwrap();
        times.push(Instant::now());
        match (place, times.len()) {
            ("", _) => list(ONE_PARTITION),
            (_, 2) => (StatusCode::TOO_MANY_REQUESTS, [("retry-after", "1")]).into_response(),
            (_, 3) => StatusCode::BAD_GATEWAY.into_response(),
            (_, 4) => "<html>".into_response(),
            (_, 5) => "{\"data\":9}\n".into_response(),
            _ => page(&[1], "a"),
        }
    });
    assert_eq!(feed.await.read(1).await.unwrap(), [1]);
    let times = times.lock().unwrap();
    assert!(times[2] - times[1] >= Duration::from_secs(1));
}

#[tokio::test]
async fn a_cursor_is_saved_only_after_the_handler_has_succeeded_also_at_a_stop() {
    let feed = start(|place| if place.is_empty() { list(ONE_PARTITION) } else { page(&[1], "a") });
    let feed = feed.await;
    let seen = ReceivedNumbers::default();
    let calls = AtomicUsize::new(0);
    let client = feed.build_client();
    let stop = seen.stop.clone();
    let fail = move |_| {
        let kind = [ErrorKind::Transient, ErrorKind::Permanent][calls.fetch_add(1, SeqCst)];
        async move { Err(Error::new(kind, "no")) }
    };
    let failed = with_deadline(client.run(feed.cursors.clone(), fail, stop.clone())).await;
    assert_eq!(failed.unwrap_err().kind(), ErrorKind::Permanent);
    assert!(feed.cursors.load().await.unwrap().is_empty());

    let stop_and_go_on = move |_| {
        seen.stop.cancel();
        async {
            tokio::time::sleep(Duration::from_millis(50)).await;
            Ok(())
        }
    };
    with_deadline(client.run(feed.cursors.clone(), stop_and_go_on, stop)).await.unwrap();
    assert_eq!(feed.cursors.load().await.unwrap()[&0], "a");
}

#[tokio::test]
async fn an_endless_answer_is_read_up_to_its_last_cursor_within_the_limit() {
    let mut feed = start(|place| match place {
        "" => list(ONE_PARTITION),
        _ => send_for_ever("{\"data\":1}\n{\"cursor\":\"a\"}\n"),
    })
    .await;
    feed.config = feed.config.max_page_bytes(70);
    assert_eq!(feed.read(1).await.unwrap(), [1, 1]);
}

#[tokio::test]
async fn a_hostile_server_ends_the_run_with_an_error_that_has_no_token() {
    let circle = r#"{"id":"0","startsAfterPartition":"1"},{"id":"1","startsAfterPartition":"0"}"#;
    let many: Vec<_> = (0..5_000).map(|id| format!(r#"{{"id":{id}}}"#)).collect();
    type Responder = fn() -> Response;
    let cases: [(&str, Responder, &str); 9] = [
        (ONE_PARTITION, || send_for_ever("{\"data\":1}\n"), "max_page_bytes"),
        (ONE_PARTITION, || send_for_ever("one line without an end"), "max_page_bytes"),
        (ONE_PARTITION, || page(&[1], &"a".repeat(40_000)), "cursor of over"),
        (ONE_PARTITION, || Redirect::temporary("/elsewhere").into_response(), "307; redirects"),
        (ONE_PARTITION, || (StatusCode::FORBIDDEN, send_for_ever("no")).into_response(), "403;"),
        (
            ONE_PARTITION,
            || (StatusCode::UNAUTHORIZED, format!(r#"{{"code":"{TOKEN}"}}"#)).into_response(),
            "401; check the token",
        ),
        (r#"{"id":"0"},{"id":0}"#, || page(&[], "a"), "twice"),
        (&many.join(","), || page(&[], "a"), "more than 4096"),
        (circle, || page(&[], "a"), "in a cycle"),
    ];
    for (partitions, answer, expected) in cases {
        let partitions = partitions.to_owned();
        let script = move |place: &str| if place.is_empty() { list(&partitions) } else { answer() };
        let mut feed = start(script).await;
        feed.config = feed.config.max_page_bytes(50_000);
        let text = feed.read(1).await.unwrap_err().chain();
        assert!(text.contains(expected) && !text.contains(TOKEN), "{expected}: {text}");
    }
}

#[test]
fn plain_text_stays_on_this_host_unless_it_is_allowed() {
    let is_allowed = |config: FeedConfig| FeedClient::new(config.token(TOKEN)).is_ok();
    for url in ["http://localhost/feed", "http://127.0.0.2:1/feed", "http://[::1]/feed"] {
        assert!(is_allowed(FeedConfig::new(url)), "{url}");
    }
    for url in ["http://10.0.0.1/feed", "http://localhost.example/feed"] {
        assert!(!is_allowed(FeedConfig::new(url)), "{url}");
        assert!(is_allowed(FeedConfig::new(url).allow_plain(true)), "{url}");
    }
    assert!(!is_allowed(FeedConfig::new("http://a:b@localhost/feed")));
    assert!(!format!("{:?}", FeedConfig::new("").token(TOKEN)).contains(TOKEN));
}
