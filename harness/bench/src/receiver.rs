//! A webhook receiver behind TLS that answers 204 and notes each event's id.
//!
//! Invariant: the receiver speaks only one version of HTTP, on a thread of its own.

use std::collections::HashMap;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::TryStreamExt;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use postrider_core::{Secret, Sink};
use postrider_sink_webhook::{WEBHOOK_ID_HEADER, Webhook, WebhookConfig};
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::fixtures::clock;
use crate::machine::Process;

/// Signs the requests. The receiver does not verify them, so that it stays fast.
pub(crate) const SIGNING_KEY: &str = "whsec_AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";
const AUTHORITY: &str = "authority.crt";

/// A version of HTTP.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Protocol {
    Http1,
    Http2,
}

/// The ids that arrived, by the name in the request's path.
#[derive(Default, Clone)]
struct ReceivedIds(Arc<Mutex<HashMap<String, Vec<String>>>>);

impl ReceivedIds {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, Vec<String>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A running receiver. It ends with this value.
pub(crate) struct Receiver {
    pub(crate) address: SocketAddr,
    arrived: ReceivedIds,
    /// Its thread's folder in `/proc`.
    thread: PathBuf,
    certificates: TempDir,
    _running: DropGuard,
}

impl Receiver {
    pub(crate) fn start(protocol: Protocol) -> Result<Self> {
        let certificates = tempfile::tempdir()?;
        let folder = certificates.path();
        postrider_servers::certificate::make(folder, &folder.join(AUTHORITY))?;
        let tls = build_acceptor(folder, protocol)?;
        let listener = TcpListener::bind("127.0.0.1:0")?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let arrived = ReceivedIds::default();
        let stop = CancellationToken::new();
        let serving = stop.clone();
        let serving = serving.run_until_cancelled_owned(serve(listener, tls, arrived.clone()));
        let (sender, thread) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            sender.send(std::fs::canonicalize("/proc/thread-self")?)?;
            runtime.block_on(serving).unwrap_or(Ok(()))
        });
        let thread = thread.recv().context("start the receiver's thread")?;
        Ok(Self { address, arrived, thread, certificates, _running: stop.drop_guard() })
    }

    pub(crate) fn url(&self, name: &str) -> String {
        format!("https://{}/{name}", self.address)
    }

    /// Returns the file with the certificate that clients must trust.
    pub(crate) fn ca_file(&self) -> PathBuf {
        self.certificates.path().join(AUTHORITY)
    }

    pub(crate) fn count(&self, name: &str) -> u64 {
        self.arrived.lock().get(name).map_or(0, |ids| ids.len() as u64)
    }

    /// Returns the ids that arrived under this name, and forgets them.
    pub(crate) fn take_ids(&self, name: &str) -> Vec<String> {
        self.arrived.lock().remove(name).unwrap_or_default()
    }

    /// Returns the processor time that it has used.
    pub(crate) fn read_cpu(&self) -> Result<Duration> {
        Ok(Process::read(&self.thread)?.cpu())
    }
}

/// Builds a sink with default settings that signs and sends to a receiver.
pub(crate) fn build_sink(url: &str, authority: &Path) -> Result<Arc<dyn Sink>> {
    let mut config = WebhookConfig::new(Secret::new(url));
    config.signing_keys = vec![Secret::new(SIGNING_KEY)];
    config.allow_private = true;
    config.tls.ca_file = Some(authority.to_owned());
    Ok(Arc::new(Webhook::new(&config, clock())?))
}

fn build_acceptor(folder: &Path, protocol: Protocol) -> Result<TlsAcceptor> {
    let certificate = CertificateDer::from_pem_file(folder.join("server.crt"))?;
    let key = PrivateKeyDer::from_pem_file(folder.join("server.key"))?;
    let mut config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key)?;
    config.alpn_protocols = vec![match protocol {
        Protocol::Http1 => b"http/1.1".to_vec(),
        Protocol::Http2 => b"h2".to_vec(),
    }];
    Ok(Arc::new(config).into())
}

async fn serve(listener: TcpListener, tls: TlsAcceptor, arrived: ReceivedIds) -> Result<()> {
    let listener = tokio::net::TcpListener::from_std(listener)?;
    let mut connections = JoinSet::new();
    loop {
        let (socket, _) = listener.accept().await?;
        // A connection's error shows at its client.
        connections.spawn(serve_connection(socket, tls.clone(), arrived.clone()));
    }
}

async fn serve_connection(socket: TcpStream, tls: TlsAcceptor, arrived: ReceivedIds) -> Result<()> {
    socket.set_nodelay(true)?;
    let stream = tls.accept(socket).await?;
    let agreed = stream.get_ref().1.alpn_protocol().context("the client offers no protocol")?;
    let is_http2 = agreed == b"h2";
    let stream = TokioIo::new(stream);
    let service = hyper::service::service_fn(move |request| answer(request, arrived.clone()));
    Ok(if is_http2 {
        http2::Builder::new(TokioExecutor::new()).serve_connection(stream, service).await
    } else {
        http1::Builder::new().serve_connection(stream, service).await
    }?)
}

async fn answer(request: Request<Incoming>, arrived: ReceivedIds) -> Result<Response<String>> {
    let (head, body) = request.into_parts();
    let mut chunks = axum::body::Body::new(body).into_data_stream();
    while chunks.try_next().await?.is_some() {}
    let id = head.headers.get(WEBHOOK_ID_HEADER).context("a request has no id")?.to_str()?;
    let name = head.uri.path().trim_start_matches('/');
    arrived.lock().entry(name.to_owned()).or_default().push(id.to_owned());
    Ok(Response::builder().status(StatusCode::NO_CONTENT).body(String::new())?)
}
