//! What the protocols put on the wire: payloads, compaction, compression and caching.

use std::io::Read;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use postrider_core::{ContentType, Headers};
use postrider_encoding::CloudEvent;
use postrider_store_sqlite::rusqlite::Connection;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::harness::{
    Reply, Server, Store, Stream, assert_complete, build_event, make_reader, open_config, with_json,
};

type Members<'a> = std::collections::HashMap<&'a str, &'a RawValue>;

#[tokio::test]
async fn every_protocol_gives_the_payload_back_byte_for_byte() {
    let large = format!("\"{}\"", "x".repeat(3 << 20));
    let payloads: [&[u8]; 7] = [
        b"{\"b\": 1.50, \"a\":\"\\u00e9\"}",
        b"{\n\"pretty\": true\r\n}",
        b"{\"cursor\":\"x\"}\n\ndata: forged",
        b"\xff\x00",
        b"",
        large.as_bytes(),
        b"null",
    ];
    let store = Store::sqlite().await;
    let json = ContentType::new("application/json").unwrap();
    let make =
        |bytes: &[u8]| build_event("t", "T", "k").payload(json.clone(), bytes.to_vec()).build();
    store.append_events(payloads.iter().map(|bytes| make(bytes).unwrap()).collect()).await;
    let server = Server::start(&store, open_config()).await;
    let client = server.client(None);
    let decode = |text: &str| CloudEvent::from_structured(text.as_bytes()).unwrap().data.to_vec();
    let decode_line = |line: &str| {
        let members: Members<'_> = serde_json::from_str(line).unwrap();
        let data = members.get("data")?.get();
        Some(match members.get("headers") {
            _ if !members.contains_key("partition") => decode(data),
            Some(_) => BASE64.decode(data.trim_matches('"')).unwrap(),
            None => data.as_bytes().to_vec(),
        })
    };
    let partitions = [client.name_partition("0").await, client.name_partition("1").await];
    let single = |path: &str| vec![path.to_owned()];
    for paths in [partitions.to_vec(), single("?n=1&cursor0="), single("/cloudevents?lastEventId=")]
    {
        let mut got: Vec<Vec<u8>> = Vec::new();
        for path in &paths {
            let mut cursor = "_first".to_owned();
            for _ in 0..4 {
                let reply = client.get(&format!("{path}{cursor}")).await;
                match serde_json::from_slice::<Vec<&RawValue>>(&reply.bytes) {
                    Ok(batch) => got.extend(batch.iter().map(|item| decode(item.get()))),
                    Err(_) => got.extend(reply.text().lines().filter_map(decode_line)),
                }
                cursor = reply.cursor();
            }
        }
        assert!(got == payloads, "{paths:?}");
    }
    let mut stream = Stream::open(client.request("GET", "/sse")).await;
    for payload in payloads {
        assert!(stream.next_line().await.unwrap().starts_with("id: "));
        assert!(decode(&stream.next_line().await.unwrap()["data: ".len()..]) == payload);
    }
}

#[tokio::test]
async fn attributes_and_headers_reach_the_reader_and_cannot_be_forged() {
    let store = Store::sqlite().await;
    let mut headers = Headers::new();
    headers.insert("method", "DELETE").unwrap();
    headers.insert("ce_id", "forged").unwrap();
    let event = build_event("orders", "Removed", "order-1").headers(headers);
    store.append_events(vec![with_json(event, "{}")]).await;
    let server = Server::start(&store, open_config().source("/shop")).await;
    let client = server.client(None);

    let item = client.get("/cloudevents?lastEventId=null").await.lines().remove(0);
    let names = ["source", "topic", "type", "subject", "method"].map(|name| item[name].clone());
    assert_eq!(json!(names), json!(["/shop", "orders", "Removed", "order-1", "DELETE"]));
    let headers: Value = serde_json::from_str(item["headers"].as_str().unwrap()).unwrap();
    assert_eq!(headers, json!({ "method": "DELETE", "ce_id": "forged" }));

    let line = client.get("?n=1&cursor0=_first&headers=ce_id,method").await.lines().remove(0);
    assert_eq!(line["headers"], json!({ "ce_id": item["eventid"], "method": "DELETE" }));
    let line = client.get("?n=1&cursor0=_first&headers=_all").await.lines().remove(0);
    assert_eq!(line["headers"]["postrider-header-ce_id"], "forged");
    let line = client.get("?n=1&cursor0=_first").await.lines().remove(0);
    assert_eq!(line, json!({ "partition": 0, "data": {} }));
}

#[tokio::test]
async fn one_request_of_version_1_reads_several_partitions() {
    let store = Store::sqlite().await;
    store.append(0..30).await;
    let server = Server::start(&store, open_config()).await;
    let client = server.client(None);
    let reply = client.get("?n=3&cursor0=_first&cursor1=_first&cursor2=_first").await;
    assert_complete(&reply.numbers(), 0..30);
    let lines = reply.lines();
    let checkpoints = lines.iter().filter(|line| line["cursor"].is_string());
    assert!(checkpoints.map(|line| &line["partition"]).eq(&[json!(0), json!(1), json!(2)]));
    for query in ["n=2", "cursor0=_first", "n=0&cursor0=_first", "n=2&cursor2=_first"] {
        assert_eq!(client.get(&format!("?{query}")).await.problem(), "400 bad_parameter");
    }
}

#[tokio::test]
async fn compaction_keeps_the_last_event_of_each_key_over_many_pages() {
    let store = Store::sqlite().await;
    store.append(0..2_503).await;
    let server = Server::start(&store, open_config()).await;
    let client = server.client(None);
    let mut seen = Vec::new();
    client.drain("/cloudevents?compact=true&lastEventId=", "", &mut seen).await;
    // A slow machine may need several answers.
    assert!(seen.len() <= 30 && seen.ends_with(&Vec::from_iter(2_493..2_503)), "{seen:?}");
    // With more keys than fit, a page ends before the first key that has no room.
    assert_eq!(
        client.get("/cloudevents?compact=true&pagesizehint=4").await.numbers(),
        [0, 1, 2, 3]
    );
}

#[tokio::test]
async fn a_malformed_row_is_announced_without_its_content() {
    let store = Store::sqlite().await;
    let Store::Sqlite(_, folder) = &store else { unreachable!() };
    store.append(0..3).await;
    let connection = Connection::open(folder.path().join("app.db")).unwrap();
    let damage = "PRAGMA ignore_check_constraints = 1;
        UPDATE postrider_outbox SET headers = '{secret' WHERE key = 'key-1'";
    connection.execute_batch(damage).unwrap();
    let by_topic = make_reader("topic").topics(vec!["other".to_owned()]);
    let by_key = make_reader("key").key_prefixes(vec!["key-2".to_owned()]);
    let server = Server::start(&store, open_config().reader(by_topic).reader(by_key)).await;
    for (reader, expected) in [
        (None, json!([["Placed", "key-0"], ["postrider.malformed", "key-1"], ["Placed", "key-2"]])),
        (Some("topic"), json!([["postrider.malformed", "-"]])),
        (Some("key"), json!([["Placed", "key-2"]])),
    ] {
        let reply = server.client(reader).get("/cloudevents").await;
        let describe = |item: &Value| json!([item["type"], item["subject"]]);
        assert_eq!(reply.lines().iter().map(describe).collect::<Value>(), expected);
        assert!(!reply.text().contains("secret") && !reply.numbers().contains(&1));
    }
    // A filter must not reveal the hidden key.
    assert_eq!(
        server.client(Some("topic")).get("/cloudevents?key-prefix=x").await.lines().len(),
        1
    );
}

#[tokio::test]
async fn a_page_is_compressed_as_the_reader_asks() {
    let store = Store::sqlite().await;
    store.append(0..100).await;
    let server = Server::start(&store, open_config()).await;
    let client = server.client(None);
    let plain = client.get("/cloudevents").await.bytes;
    for (accepted, coding) in
        [("gzip", "gzip"), ("gzip, zstd", "zstd"), ("zstd;q=0, GZIP;q=0.5", "gzip"), ("br", "")]
    {
        let request = client.request("GET", "/cloudevents").header("accept-encoding", accepted);
        let reply = Reply::fetch(request).await;
        assert_eq!(reply.header("content-encoding"), coding);
        let mut unpacked = vec![0; plain.len()];
        match coding {
            "gzip" => {
                flate2::read::GzDecoder::new(&*reply.bytes).read_exact(&mut unpacked).unwrap()
            }
            "zstd" => drop(zstd_safe::decompress(&mut unpacked[..], &reply.bytes).unwrap()),
            _ => unpacked.clone_from(&reply.bytes),
        }
        assert!(unpacked == plain && (coding.is_empty() || reply.bytes.len() < plain.len() / 3));
    }
}

#[tokio::test]
async fn only_a_page_that_stays_true_is_cached_and_with_a_token_only_privately() {
    let store = Store::sqlite().await;
    store.append(0..10).await;
    let config = open_config().reader(make_reader("billing"));
    let mut with_retention = config.clone();
    with_retention.retention = Some(Duration::from_secs(1_000));
    let server = Server::start(&store, with_retention).await;
    let client = server.client(None);
    let first = client.get("/cloudevents?pagesizehint=2").await;
    let head = client.get("/cloudevents?lastEventId=_last").await.cursor();
    let path = format!("/cloudevents?lastEventId={}", first.cursor());
    assert_eq!((first.header("cache-control"), first.header("etag")), ("no-store", ""));
    let empty = client.get(&format!("/cloudevents?lastEventId={head}")).await;
    assert_eq!(empty.header("cache-control"), "no-store");

    let path = format!("{path}&pagesizehint=2");
    let public = client.get(&path).await;
    let caching = public.header("cache-control");
    let seconds = caching.strip_prefix("public, max-age=").unwrap().strip_suffix(", immutable");
    assert!((700..=1_000).contains(&seconds.unwrap().parse::<u32>().unwrap()), "{caching}");
    let private = server.client(Some("billing")).get(&path).await;
    assert!(private.header("cache-control").starts_with("private, max-age="));
    assert!([&public, &private].iter().all(|reply| reply.header("vary").contains("Authorization")));

    let other = Server::start(&store, config).await;
    for (tag, status) in [(public.header("etag"), 304), ("W/\"other\"", 200)] {
        let request = other.client(None).request("GET", &path).header("if-none-match", tag);
        assert_eq!(Reply::fetch(request).await.status, status);
    }
}
