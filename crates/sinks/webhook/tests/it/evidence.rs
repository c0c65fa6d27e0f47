//! What a failure keeps of the receiver's answer.

use std::io::Read;
use std::time::Duration;

use flate2::Compression;
use flate2::read::{DeflateEncoder, GzEncoder, ZlibEncoder};
use postrider_core::limits::MAX_ANSWER_BYTES;
use postrider_core::{ErrorKind, Evidence};
use postrider_sink_webhook::WebhookConfig;
use tokio::io::AsyncWriteExt;

use crate::receiver::{RawServer, Receiver, read_request, write};
use crate::{KEY, config, fail, record, webhook};

const WORDS: &str = "<b>vat_id</b> für Zoë";

async fn expect_evidence(config: WebhookConfig) -> Evidence {
    // Only the bounds on the body can end a request.
    let sink = webhook(&config.timeout(Duration::from_secs(300)));
    let error = fail(&sink, record(1, "k", b"{}")).await;
    assert_eq!(error.kind(), ErrorKind::Permanent, "{error:?}");
    assert!(!format!("{error:?}").contains("vat_id"), "{error:?}");
    let evidence = error.evidence().expect("the receiver answered");
    assert_eq!(evidence.status(), Some("422"));
    evidence.clone()
}

async fn answer_with(name: &'static str, value: &'static str, body: Vec<u8>) -> Evidence {
    let header = format!("{name}: {value}\r\n");
    let receiver = Receiver::start(move |_, connection| connection.answer(422, &header, &body));
    expect_evidence(config(receiver.url("/"))).await
}

fn read_all(mut reader: impl Read) -> Vec<u8> {
    let mut bytes = Vec::new();
    reader.read_to_end(&mut bytes).expect("in memory");
    bytes
}

#[tokio::test]
async fn an_answer_becomes_text_in_any_character_set() {
    let marked = format!("\u{feff}{WORDS}");
    let cases: [(_, Vec<u8>, _); 6] = [
        ("text/html", WORDS.into(), WORDS),
        ("text/html; charset=\"ISO-8859-1\"", b"f\xfcr".into(), "für"),
        ("text/xml; charset=utf-16", b"f\0\xfc\0r\0".into(), "für"),
        ("text/xml", marked.encode_utf16().flat_map(u16::to_be_bytes).collect(), WORDS),
        ("image/png", b"a\0\x1b\xff".into(), "a\u{fffd}\u{fffd}\u{fffd}"),
        ("text/plain", Vec::new(), ""),
    ];
    for (content_type, body, text) in cases {
        let evidence = answer_with("content-type", content_type, body).await;
        assert_eq!((evidence.answer(), evidence.is_truncated()), (text, false));
    }
}

#[tokio::test]
async fn a_compressed_answer_is_unpacked_up_to_the_bound() {
    let level = Compression::default();
    let bomb = read_all(GzEncoder::new(std::io::repeat(b'x').take(1 << 20), level)).repeat(100);
    let start = "x".repeat(MAX_ANSWER_BYTES);
    for (coding, body, text) in [
        ("gzip", read_all(GzEncoder::new(WORDS.as_bytes(), level)), WORDS),
        ("deflate", read_all(ZlibEncoder::new(WORDS.as_bytes(), level)), WORDS),
        ("deflate", read_all(DeflateEncoder::new(WORDS.as_bytes(), level)), WORDS),
        ("gzip", WORDS.into(), WORDS),
        ("gzip", bomb, start.as_str()),
        ("br", vec![0x8b, 0xff], "[Postrider cannot decompress this answer]"),
    ] {
        assert_eq!(answer_with("content-encoding", coding, body).await.answer(), text);
    }
}

#[tokio::test]
async fn a_huge_or_endless_answer_is_not_read_to_its_end() {
    for header in ["content-length: 100000000", "connection: close"] {
        let (sender, mut totals) = tokio::sync::mpsc::unbounded_channel();
        let server = RawServer::start(move |_, mut stream| {
            let sender = sender.clone();
            async move {
                read_request(&mut stream).await;
                write(&mut stream, &format!("HTTP/1.1 422 No\r\n{header}\r\n\r\n")).await;
                let mut sent = 0_u64;
                while stream.write_all(&[b'x'; 10_000]).await.is_ok() {
                    sent += 10_000;
                }
                sender.send(sent).expect("the test waits");
            }
        })
        .await;
        let evidence = expect_evidence(config(server.url())).await;
        assert_eq!((evidence.answer().len(), evidence.is_truncated()), (MAX_ANSWER_BYTES, true));
        // The sockets' buffers take some megabytes.
        assert!(totals.recv().await.expect("a total") < 50_000_000);
    }
}

#[tokio::test]
async fn a_dripping_or_broken_answer_keeps_what_came() {
    for drips in [true, false] {
        let server = RawServer::start(move |_, mut stream| async move {
            read_request(&mut stream).await;
            write(&mut stream, "HTTP/1.1 422 No\r\ncontent-length: 60000\r\n\r\nvat_id").await;
            let mut ticks = tokio::time::interval(Duration::from_millis(50));
            while drips && stream.write_all(b".").await.is_ok() {
                ticks.tick().await;
            }
        })
        .await;
        let evidence = expect_evidence(config(server.url())).await;
        assert_eq!(evidence.answer().replace('.', ""), "vat_id…");
    }
}

#[tokio::test]
async fn an_echo_of_the_request_has_no_credentials() {
    let receiver = Receiver::start(|request, connection| {
        let names = ["authorization", "x-api-key", "webhook-signature", "postrider-topic"];
        let headers = names.map(|name| request.header(name)).join("|");
        let echo = format!("{}|{headers}|{KEY}|hunter@2", request.target);
        connection.answer(422, "content-type: text/plain; charset=utf-8\r\n", echo.as_bytes())
    });
    let url = receiver.url("/orders/T0kenInPath?code=in%2Fquery");
    let mut config = config(url.replace("//", "//u:hunter%402@"));
    config.headers.insert("x-api-key".into(), "in-header".into());
    let shown = expect_evidence(config).await.answer().replace("[redacted]", "*");
    assert_eq!(shown, "/orders/*?code=*|*|*|*|orders|*|*");
}
