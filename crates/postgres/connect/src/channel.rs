//! Opens the socket and the TLS session on which a client logs in, for SQL and for replication.
//!
//! Invariant: if the address asks for TLS, a channel exists only after a successful handshake.

use std::io;
use std::net::SocketAddr;

use postrider_core::{Error, Result};
use postrider_transport::connection_string::url_error;
use postrider_transport::{Stream, connect_tcp};
use rustls::pki_types::ServerName;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_postgres::Config;
use tokio_postgres::config::{Host as HostName, SslNegotiation};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use x509_cert::Certificate;
use x509_cert::der::Decode;
use x509_cert::der::oid::db::rfc5912 as oid;

use crate::error::{NO_TLS, connect_io_error, diagnosed_error};
use crate::hosts::Host;
use crate::tls::TlsMode;

/// The message SSLRequest: its length, then 1234 and 5679.
const TLS_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];

/// A connection that is ready for the startup message.
#[non_exhaustive]
pub struct Channel {
    /// Carries the protocol's messages.
    pub stream: Stream,
    /// Whether the connection uses a Unix socket or leads to a loopback address.
    pub is_local: bool,
    /// Whether the connection is encrypted.
    pub has_tls: bool,
    /// The hash of the server's certificate for channel binding, if RFC 5929 defines one.
    pub certificate_hash: Option<Vec<u8>>,
}

impl Channel {
    /// Connects to `host`, with TLS unless its `sslmode` is `disable`.
    ///
    /// # Errors
    /// `Transient` if the host can't be reached; `Permanent` if it offers no TLS or is not trusted.
    pub async fn open(host: &Host) -> Result<Self> {
        let config = &host.place.config;
        let convert_error = |error| connect_io_error(&host.place.name, error);
        let plain = |stream: Stream, is_local| Self {
            stream,
            is_local,
            has_tls: false,
            certificate_hash: None,
        };
        let port = config.get_ports().first().copied().unwrap_or_default();
        let host_name = match config.get_hosts() {
            [HostName::Tcp(host)] => host.as_str(),
            #[cfg(unix)]
            [HostName::Unix(folder)] => {
                let path = folder.join(format!(".s.PGSQL.{port}"));
                let socket = tokio::net::UnixStream::connect(path).await.map_err(convert_error)?;
                return Ok(plain(Box::new(socket), true));
            }
            _ => return Err(url_error("the host is missing")),
        };
        let address = config.get_hostaddrs().first().map(ToString::to_string);
        let socket = connect_tcp(address.as_deref().unwrap_or(host_name), port)
            .await
            .map_err(convert_error)?;
        let is_local = set_options(&socket, config).map_err(convert_error)?.ip().is_loopback();
        if host.place.tls == TlsMode::Disable {
            return Ok(plain(Box::new(socket), is_local));
        }
        let stream = encrypt(host, host_name, socket).await?;
        let certificate_hash = hash_certificate(&stream);
        Ok(Self { stream: Box::new(stream), is_local, has_tls: true, certificate_hash })
    }
}

/// Sets the URL's socket options, and returns the server's address.
fn set_options(socket: &TcpStream, config: &Config) -> io::Result<SocketAddr> {
    let reference = SockRef::from(socket);
    if let Some(time) = config.get_tcp_user_timeout() {
        crate::platform::set_user_timeout(socket, *time)?;
    }
    if config.get_keepalives() {
        let mut keepalive = TcpKeepalive::new().with_time(config.get_keepalives_idle());
        if let Some(interval) = config.get_keepalives_interval() {
            keepalive = keepalive.with_interval(interval);
        }
        if let Some(retries) = config.get_keepalives_retries() {
            keepalive = keepalive.with_retries(retries);
        }
        reference.set_tcp_keepalive(&keepalive)?;
    }
    socket.peer_addr()
}

async fn encrypt(
    host: &Host,
    host_name: &str,
    mut socket: TcpStream,
) -> Result<TlsStream<TcpStream>> {
    let name = host.place.name.as_str();
    let convert_error = |error| connect_io_error(name, error);
    if host.place.config.get_ssl_negotiation() == SslNegotiation::Postgres {
        socket.write_all(&TLS_REQUEST).await.map_err(convert_error)?;
        // Read exactly one byte. Anything after it is not yet protected by TLS, so an attacker
        // could have injected it.
        if socket.read_u8().await.map_err(convert_error)? != b'S' {
            return Err(diagnosed_error(&format!("connect to {name}"), NO_TLS));
        }
    }
    let server = ServerName::try_from(host_name.to_owned()).map_err(|error| {
        Error::permanent(format!("connect to {name}: TLS needs a host name")).with_source(error)
    })?;
    let connector = TlsConnector::from(std::sync::Arc::clone(&host.login.get().tls));
    connector.connect(server, socket).await.map_err(convert_error)
}

/// Returns the channel binding `tls-server-end-point` of RFC 5929: the certificate's hash, by the
/// hash function of its signature. SHA-256 replaces SHA-1. Returns `None` for a signature algorithm
/// that is not listed here.
fn hash_certificate(stream: &TlsStream<TcpStream>) -> Option<Vec<u8>> {
    use sha2::Digest;
    let (_, session) = stream.get_ref();
    let bytes = session.peer_certificates()?.first()?;
    let certificate = Certificate::from_der(bytes).ok()?;
    match certificate.signature_algorithm().oid {
        oid::ID_SHA_1
        | oid::ID_SHA_256
        | oid::SHA_1_WITH_RSA_ENCRYPTION
        | oid::SHA_256_WITH_RSA_ENCRYPTION
        | oid::ECDSA_WITH_SHA_256 => Some(sha2::Sha256::digest(bytes).to_vec()),
        oid::ID_SHA_384 | oid::SHA_384_WITH_RSA_ENCRYPTION | oid::ECDSA_WITH_SHA_384 => {
            Some(sha2::Sha384::digest(bytes).to_vec())
        }
        oid::ID_SHA_512 | oid::SHA_512_WITH_RSA_ENCRYPTION | oid::ECDSA_WITH_SHA_512 => {
            Some(sha2::Sha512::digest(bytes).to_vec())
        }
        _ => None,
    }
}
