//! Connections as a receiver and a proxy see them: their number, logins, TLS and HTTP/2.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use postrider_core::{ErrorKind, Secret};
use postrider_sink_webhook::{Webhook, WebhookConfig};
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::mpsc::unbounded_channel;
use tokio_rustls::TlsAcceptor;

use crate::receiver::{RawServer, Receiver};
use crate::{config, confirm, fail, record, webhook};

const NO_CONTENT: &[u8] = b"HTTP/1.1 204 No Content\r\n\r\n";
/// A login in a URL, and in a header.
const LOGIN: (&str, &str) = ("u:p%40ss", "Basic dTpwQHNz");

struct Certificates(TempDir);

impl Certificates {
    fn make() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        postrider_servers::certificate::make(folder.path(), &folder.path().join("ca.crt"))
            .expect("made");
        Self(folder)
    }

    fn build_acceptor(&self, protocol: &str) -> TlsAcceptor {
        let chain = CertificateDer::from_pem_file(self.0.path().join("server.crt")).expect("PEM");
        let key = PrivateKeyDer::from_pem_file(self.0.path().join("server.key")).expect("PEM");
        let mut config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()
            .expect("supported")
            .with_no_client_auth()
            .with_single_cert(vec![chain], key)
            .expect("a pair");
        config.alpn_protocols = vec![protocol.into()];
        Arc::new(config).into()
    }

    fn configure(&self, server: &RawServer) -> WebhookConfig {
        let mut config = config(format!("https://{}/hook?a=1#b", server.address));
        config.tls.ca_file = Some(self.0.path().join("ca.crt"));
        config
    }
}

async fn read_head(stream: &mut (impl AsyncRead + Unpin)) -> Option<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await.ok()?.into());
    }
    Some(head)
}

/// Answers one request without a body, and returns its head.
async fn answer(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), text: &[u8]) -> Option<String> {
    let head = read_head(stream).await?;
    stream.write_all(text).await.ok()?;
    stream.flush().await.ok().map(|()| head)
}

async fn confirm_four_at_a_time(sink: &Webhook) {
    let send = |key| async move {
        for number in 0..50 {
            confirm(sink, record(number, key, b"")).await;
        }
    };
    join_all(["a", "b", "c", "d"].map(send)).await;
}

#[tokio::test]
#[ignore = "needs: tools"]
async fn requests_share_an_open_connection_while_handshakes_hang_and_start_no_more() {
    let certificates = Certificates::make();
    let tls = certificates.build_acceptor("http/1.1");
    let opened = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&opened);
    let server = RawServer::start(move |number, stream| {
        counter.store(number, Ordering::SeqCst);
        let handshake = tls.accept(stream);
        async move {
            if number > 1 {
                std::future::pending::<()>().await;
            }
            let mut stream = BufReader::new(handshake.await.unwrap());
            while answer(&mut stream, NO_CONTENT).await.is_some() {}
        }
    })
    .await;
    let long = Duration::from_secs(20);
    let config = certificates.configure(&server).timeout(long);
    confirm_four_at_a_time(&webhook(&config.clone().connect_timeout(long))).await;
    assert!(opened.load(Ordering::SeqCst) <= 4, "{opened:?}");

    let impatient = webhook(&config.connect_timeout(Duration::from_millis(100)));
    for error in join_all(["a", "b"].map(|key| fail(&impatient, record(1, key, b"")))).await {
        assert!(error.to_string().contains("connecting took too long"), "{error:?}");
    }
}

#[tokio::test]
async fn a_receiver_that_serves_one_connection_at_a_time_gets_none_without_a_request() {
    let turn = Arc::new(tokio::sync::Mutex::new(()));
    let server = RawServer::start(move |_, stream| {
        let turn = Arc::clone(&turn).lock_owned();
        async move {
            let _turn = turn.await;
            answer(&mut BufReader::new(stream), b"HTTP/1.0 200 OK\r\n\r\n").await;
        }
    })
    .await;
    confirm_four_at_a_time(&webhook(&config(server.url()))).await;
}

#[tokio::test]
#[ignore = "needs: tools"]
async fn http2_keeps_its_connection_and_repeats_a_refused_request_twice() {
    let certificates = Certificates::make();
    let tls = certificates.build_acceptor("h2");
    let server = RawServer::start(move |number, stream| {
        assert_eq!(number, 1);
        stream.set_nodelay(true).unwrap();
        let handshake = tls.accept(stream);
        async move {
            let mut connection = h2::server::handshake(handshake.await.unwrap()).await.unwrap();
            let mut refusals = 0..5;
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                assert!(request.uri().to_string().ends_with("/hook?a=1"));
                assert!(request.uri().host().is_some() && !request.headers().contains_key("host"));
                if refusals.next().is_some() {
                    respond.send_reset(h2::Reason::REFUSED_STREAM);
                } else {
                    respond.send_response(http::Response::new(()), true).unwrap();
                }
            }
        }
    })
    .await;
    let sink = webhook(&certificates.configure(&server));
    assert_eq!(fail(&sink, record(1, "k", b"")).await.kind(), ErrorKind::Transient);
    confirm(&sink, record(1, "k", b"")).await;
    confirm_four_at_a_time(&sink).await;
}

#[tokio::test]
#[ignore = "needs: tools"]
async fn a_tunnel_takes_the_proxys_login_and_the_receiver_never_sees_it() {
    let certificates = Certificates::make();
    let tls = certificates.build_acceptor("http/1.1");
    let (sender, mut heads) = unbounded_channel();
    // It is the proxy, and then the receiver inside the tunnel.
    let server = RawServer::start(move |_, stream| {
        let tls = tls.clone();
        let sender = sender.clone();
        async move {
            let mut outer = tls.accept(stream).await.unwrap();
            let tunnel = answer(&mut outer, b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
            let request = answer(&mut tls.accept(outer).await.unwrap(), NO_CONTENT).await.unwrap();
            sender.send((tunnel, request)).unwrap();
        }
    })
    .await;
    let address = server.address;
    let mut config = certificates.configure(&server);
    config.proxy = Some(Secret::new(format!("https://{}@{address}", LOGIN.0)));
    confirm(&webhook(&config), record(1, "k", b"")).await;
    let (tunnel, request) = heads.recv().await.unwrap();
    assert!(
        tunnel.starts_with(&format!("CONNECT {address} ")) && tunnel.contains(LOGIN.1),
        "{tunnel}"
    );
    assert!(request.starts_with("POST /hook?a=1 ") && !request.contains(LOGIN.1), "{request}");
    assert!(request.contains(&format!("host: {address}\r\n")), "{request}");
}

#[tokio::test]
async fn logins_become_headers_unless_the_configuration_has_those() {
    let proxy = Receiver::start_with_status(200);
    let mut config = config(format!("http://{}@webhook.invalid:80/{{key}}", LOGIN.0));
    config.tls.allow_plain = true;
    config.proxy = Some(Secret::new(proxy.url("").replace("http://", "p@")));
    confirm(&webhook(&config), record(1, "k", b"")).await;
    config.headers.insert("Authorization".into(), Secret::new("Bearer b"));
    confirm(&webhook(&config), record(2, "k", b"")).await;
    let requests = proxy.received();
    assert_eq!(requests[0].target, "http://webhook.invalid/k");
    let names = ["host", "accept", "content-length", "authorization", "proxy-authorization"];
    let expected = ["webhook.invalid", "*/*", "0", LOGIN.1, "Basic cDo="];
    assert_eq!(names.map(|name| requests[0].header(name)), expected);
    assert_eq!(requests[1].header("authorization"), "Bearer b");
}
