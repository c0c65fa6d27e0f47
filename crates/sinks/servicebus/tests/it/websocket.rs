//! Tests AMQP over a WebSocket, directly and through a proxy.
//!
//! Invariant: an error names its reason, so a timeout cannot pass for a refusal.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::SinkExt;
use postrider_core::{ErrorKind, Secret, Sink};
use postrider_servers::hostile::{Peer, Script};
use postrider_servicebus_emulator::{Entity, MESSAGE_BYTES_MAX};
use postrider_sink_servicebus::{ServiceBusConfig, Transport};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_tungstenite::accept_hdr_async;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::server::{Request, Response};

use crate::tls::{config_of, create_certificates, start_tls_proxy};
use crate::{Bus, QUEUE, confirm, confirm_in_the_end, fail, ids, record, sink};

const TIMEOUT: Duration = Duration::from_secs(60);
/// For `relay` and `p@ss word`.
const AUTHORIZATION: &str = "\r\nProxy-Authorization: Basic cmVsYXk6cEBzcyB3b3Jk\r\n";

/// Returns settings for a WebSocket without TLS. They avoid the tap, which reads AMQP.
fn configure(port: u16) -> ServiceBusConfig {
    let text = format!(
        "Endpoint=sb://127.0.0.1:{port};SharedAccessKeyName=RootManageSharedAccessKey;\
         SharedAccessKey=SAS_KEY_VALUE;EntityPath={QUEUE};UseDevelopmentEmulator=true"
    );
    let config = ServiceBusConfig::new().connection_string(Secret::new(text));
    config.transport(Transport::WebSocket).timeout(TIMEOUT).connect_timeout(TIMEOUT)
}

/// Serves each connection until the returned tasks are dropped.
async fn listen<F: Future<Output = ()> + Send + 'static>(
    serve: impl Fn(TcpStream) -> F + Send + 'static,
) -> (SocketAddr, JoinSet<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound");
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((client, _)) = listener.accept().await {
            connections.spawn(serve(client));
        }
    });
    (address, tasks)
}

/// A proxy that wants a password, and leads `localhost:443` to `upstream` and nothing else.
async fn serve_proxy(mut client: TcpStream, upstream: u16) {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        let Ok(byte) = client.read_u8().await else { return };
        head.push(byte.into());
    }
    let status = if !head.contains(AUTHORIZATION) {
        407
    } else if head.starts_with("CONNECT localhost:443 HTTP/1.1\r\n") {
        200
    } else {
        403
    };
    client.write_all(format!("HTTP/1.1 {status} Words\r\n\r\n").as_bytes()).await.expect("open");
    if status == 200 {
        let mut server = TcpStream::connect(("127.0.0.1", upstream)).await.expect("it listens");
        let _ = copy_bidirectional(&mut client, &mut server).await;
    }
}

#[tokio::test]
async fn batches_and_a_large_message_arrive_over_a_websocket_also_after_it_broke() {
    let bus = Bus::with(Entity { max_message_bytes: MESSAGE_BYTES_MAX, ..Entity::default() }).await;
    let sink = sink(&configure(bus.emulator.address().port()));
    let large: Vec<u8> = (0..=250).cycle().take(3 << 20).collect();
    let mut records = vec![record(0, "k", &large)];
    records.extend((1..200).map(|n| record(n, "k", b"{}")));
    confirm(&sink, &records).await;
    assert_eq!(bus.session_ids("k"), ids(&records));
    assert!(bus.stored()[0].body == large);
    bus.emulator.faults().drop_connections();
    confirm_in_the_end(&sink, record(200, "k", b"{}")).await;
    sink.close().await.expect("closed");
    assert_eq!((bus.emulator.connections(), bus.emulator.websockets()), (2, 2));
}

#[tokio::test]
async fn a_proxy_gets_its_credentials_and_the_namespace_is_verified_through_the_tunnel() {
    let bus = Bus::start().await;
    let folder = tempfile::tempdir().expect("a folder");
    create_certificates(folder.path());
    let (namespace, _namespace) = start_tls_proxy(folder.path(), bus.emulator.address()).await;
    let (proxy, _proxy) = listen(move |client| serve_proxy(client, namespace)).await;
    let (secure, _secure) = start_tls_proxy(folder.path(), proxy).await;
    let configure = |port, proxy: &str, is_trusted: bool| {
        let mut config = config_of(&bus, "localhost", port).transport(Transport::WebSocket);
        config.tls.ca_file = is_trusted.then(|| folder.path().join("ca.pem"));
        config.proxy(Secret::new(proxy))
    };
    let plain = format!("http://relay:p%40ss%20word@{proxy}");
    let secure = format!("https://relay:p%40ss%20word@localhost:{secure}");
    for (config, reason) in [
        (configure(443, &format!("relay:hunter2@{proxy}"), true), "407; check the user"),
        (configure(444, &plain, true), "403; it must allow CONNECT to localhost:444"),
        (configure(443, &plain, false), "connect: the TLS handshake failed"),
        (configure(443, &secure, false), "connect to the proxy: the TLS handshake failed"),
    ] {
        let error = fail(&sink(&config), record(1, "k", b"{}")).await;
        assert_eq!(error.kind(), ErrorKind::Transient);
        assert!(error.chain().contains(reason), "{reason}: {}", error.chain());
        assert!(!format!("{error:?} {config:?}").contains("hunter2"));
    }
    for proxy in [plain, secure] {
        confirm(&sink(&configure(443, &proxy, true)), &[record(1, "k", b"{}")]).await;
    }
    assert_eq!((bus.stored().len(), bus.emulator.websockets()), (2, 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_answer_to_the_handshake_or_the_proxy_request_is_refused_with_the_reason() {
    let endless = format!("HTTP/1.1 200 OK\r\nName: {}", "x".repeat(100_000));
    for (is_proxy, answer, reason) in [
        (true, endless.as_str(), "more than 16 KiB"),
        (true, "SSH-2.0\r\n\r\n", "is not HTTP"),
        (false, &endless, "open the WebSocket: Attack attempt"),
        (false, "HTTP/1.1 404 Not Found\r\n\r\n", "open the WebSocket: HTTP error: 404"),
    ] {
        let script = Script::new().receive().send(answer.as_bytes()).receive();
        let peer = Peer::start_with_script(script).expect("it listens");
        let mut config = configure(peer.port());
        config.proxy = is_proxy.then(|| Secret::new(format!("127.0.0.1:{}", peer.port())));
        let error = fail(&sink(&config), record(1, "k", b"{}")).await;
        assert!(error.chain().contains(reason), "{reason}: {}", error.chain());
    }
}

/// Makes the handshake, and then sends `bytes` as they are.
async fn serve_attack(client: TcpStream, bytes: Vec<u8>) {
    let agree = |request: &Request, mut response: Response| {
        let name = "sec-websocket-protocol";
        response.headers_mut().insert(name, request.headers()[name].clone());
        Ok(response)
    };
    let mut socket = accept_hdr_async(client, agree).await.expect("a handshake");
    socket.send(Message::Ping("harmless".into())).await.expect("open");
    let (mut reader, mut writer) = socket.get_mut().split();
    // It reads on, so that the answers to pings do not stop the sink.
    let mut nowhere = tokio::io::sink();
    let _ = tokio::join!(writer.write_all(&bytes), copy(&mut reader, &mut nowhere));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_breaks_a_limit_of_the_websocket_is_refused_with_the_reason() {
    let ping = [&b"\x89\x7d"[..], &[0; 125]].concat();
    for (bytes, reason) in [
        (b"\x82\x7f\0\0\0\0\0\x10\0\x01".to_vec(), "more than 1 MiB"),
        (b"\x81\x04AMQP".to_vec(), "a text message over the WebSocket"),
        (ping.repeat(4_000), "far more data"),
        // A message whose empty fragments never end.
        ([&b"\x02\0"[..], &vec![0; 300_000]].concat(), "far more data"),
        // AMQP's own limits hold inside the WebSocket.
        (b"\x82\x10AMQP\x03\x01\0\0\x7f\0\0\0\x02\x01\0\0".to_vec(), "more than 64 KiB"),
    ] {
        let (server, _tasks) = listen(move |client| serve_attack(client, bytes.clone())).await;
        let error = fail(&sink(&configure(server.port())), record(1, "k", b"{}")).await;
        assert!(error.chain().contains(reason), "{reason}: {}", error.chain());
        assert_eq!(error.kind(), ErrorKind::Transient);
    }
}
