//! Connects the driver to the server through a local socket, in order to add TLS and size limits.
//!
//! The TLS of `mysql_async` 0.37 cannot replace this bridge:
//!
//! - The driver opens its own socket and accepts no stream, so no filter can see the decrypted
//!   bytes. The driver's own limit, `max_allowed_packet`, applies to each packet. It does not bound
//!   a whole answer or the login, and the driver reserves memory for any column count that a server
//!   declares. SECURITY.md promises all three bounds, also without TLS.
//! - The driver accepts no rustls configuration. To skip the host name check, it looks for
//!   `NotValidForName` in the error's text, and rustls 0.23 words that error differently. So
//!   `VERIFY_CA` would refuse the certificate that MySQL generates.
//! - The driver refuses X.509 v1 certificates. Postrider accepts them for the client, and under
//!   `REQUIRED` for the server.
//!
//! The driver sends a password in clear text over a Unix socket, and encrypts it over TCP. So the
//! local socket is a Unix socket only if the connection to the server has TLS or is a Unix socket.
//!
//! Invariant: if the connection to the server has TLS or is a Unix socket, the local socket accepts
//! only this process. So no other process can log in with this one's certificate or system user.

use std::io;
use std::net::Ipv4Addr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::FutureExt;
use mysql_async::{Conn, OptsBuilder};
use postrider_core::{Error, Result};
use postrider_transport::tls::{ClientConfig, ServerName};
use postrider_transport::{
    AnswerLimit, Filter, FilterHandle, MAX_LOGIN_BYTES, Stream, connect_tcp, describe_violation,
    network_error,
};
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt, copy_bidirectional_with_sizes};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;

use crate::address::Address;
use crate::bounds::{Conflicts, PacketScanner};
use crate::codes;
use crate::error::mysql_error;
use crate::platform::{self, PrivateListener};

const ACTION: &str = "connect to MySQL";
/// The capability `CLIENT_SSL`, in the second byte of the flags.
const SSL_FLAG: u8 = 0x08;
/// The length of the packet `SSLRequest`, which equals the start of the client's handshake
/// response.
const SSL_REQUEST_BYTES: usize = 32;
/// The most packets that a server may send after its greeting during the login. The longest real
/// login has four.
const MAX_LOGIN_ANSWERS: usize = 8;
const BUFFER_BYTES: usize = 64 << 10;
/// The packet `COM_QUIT`.
const QUIT: [u8; 5] = [1, 0, 0, 0, 1];

/// A connection that is logged in. Dropping it closes it, and the server rolls back.
pub(crate) struct Connection {
    /// This field must be dropped before the driver, which closes its socket without `COM_QUIT`.
    /// A running bridge would pass that on, and [`ServerSocket`] could then no longer write.
    bridge: JoinSet<()>,
    pub(crate) driver: Conn,
    pub(crate) limit: AnswerLimit,
    pub(crate) filter: FilterHandle,
    /// Whether no statement is running, so that `COM_QUIT` can be sent when the connection closes.
    pub(crate) is_idle: Arc<AtomicBool>,
    pub(crate) conflicts: Arc<Conflicts>,
}

/// The socket to the server. When it is dropped, even at the runtime's shutdown, it sends
/// `COM_QUIT` for an idle session. Otherwise the server would log an aborted connection.
struct ServerSocket<S: AsyncWrite + Unpin> {
    stream: S,
    is_idle: Arc<AtomicBool>,
}

impl<S: AsyncWrite + Unpin> Drop for ServerSocket<S> {
    fn drop(&mut self) {
        if self.is_idle.load(Ordering::Acquire) {
            let quit = async { self.stream.write_all(&QUIT).await.and(self.stream.flush().await) };
            let _ = quit.now_or_never();
        }
    }
}

impl Connection {
    pub(crate) async fn open(
        address: &Address,
        tls: Option<Arc<ClientConfig>>,
        options: OptsBuilder,
    ) -> Result<Self> {
        // `source` skips the error inside an `io::Error`, which would hide the remedy of our own.
        let convert = |cause: io::Error| match cause.downcast::<Error>() {
            Ok(own) => network_error(ACTION, own),
            Err(cause) => network_error(ACTION, cause),
        };
        let is_private = tls.is_some() || address.socket.is_some();
        if is_private {
            platform::require_unix_sockets()?;
        }
        let server: Stream = match &address.socket {
            Some(path) => platform::connect_socket(path).await.map_err(|cause| {
                network_error("open the socket that url names", cause).with_code(codes::NET_CONNECT)
            })?,
            None => Box::new(connect_tcp(&address.host, address.port).await.map_err(convert)?),
        };
        let (listener, options) = Listener::bind(is_private, options).await.map_err(convert)?;
        let forward = async {
            let mut client = listener.accept().await.map_err(convert)?;
            let server = forward_login(&mut client, server, tls, &address.host).await;
            Ok::<_, Error>((client, server.map_err(convert)?))
        };
        // The driver panics on a malformed public key from the server, and on an authentication
        // plugin that it was built without.
        let login = async {
            let result = AssertUnwindSafe(Conn::new(options)).catch_unwind().await;
            let result = result.map_err(|_| {
                Error::permanent("the server's way to log in is not supported")
                    .with_remedy(
                        "give the account caching_sha2_password, mysql_native_password or ed25519",
                    )
                    .with_code(codes::NET_LOGIN)
            })?;
            result.map_err(|error| mysql_error("log in to MySQL", error))
        };
        let (driver, (mut client, server)) = tokio::try_join!(login, forward)?;
        let limit = AnswerLimit::default();
        let scanner = PacketScanner::new(limit.clone());
        let conflicts = Arc::clone(&scanner.conflicts);
        let (stream, filter) = Filter::new(server, scanner);
        filter.finish_login();
        let is_idle = Arc::default();
        let mut server = ServerSocket { stream, is_idle: Arc::clone(&is_idle) };
        let mut bridge = JoinSet::new();
        bridge.spawn(async move {
            let server = &mut server;
            // An error is ignored here, because the driver reports one when it finds its socket
            // closed.
            let size = BUFFER_BYTES;
            let _ =
                copy_bidirectional_with_sizes(&mut client, &mut server.stream, size, size).await;
        });
        Ok(Self { bridge, driver, limit, filter, is_idle, conflicts })
    }

    /// Returns whether the forwarding task has ended. That also happens when the runtime that
    /// opened the connection shuts down.
    pub(crate) fn is_closed(&mut self) -> bool {
        self.bridge.try_join_next();
        self.bridge.is_empty()
    }
}

enum Listener {
    Unix(PrivateListener),
    Tcp(TcpListener),
}

impl Listener {
    async fn bind(is_private: bool, options: OptsBuilder) -> io::Result<(Self, OptsBuilder)> {
        if !is_private {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
            let port = listener.local_addr()?.port();
            return Ok((Self::Tcp(listener), options.ip_or_hostname("127.0.0.1").tcp_port(port)));
        }
        let (listener, path) = PrivateListener::bind()?;
        Ok((Self::Unix(listener), options.socket(Some(path))))
    }

    async fn accept(&self) -> io::Result<Stream> {
        match self {
            Self::Tcp(listener) => {
                let (stream, _) = listener.accept().await?;
                stream.set_nodelay(true)?;
                Ok(Box::new(stream))
            }
            Self::Unix(listener) => listener.accept().await,
        }
    }
}

/// Forwards the login's packets between driver and server, and starts TLS if `tls` is given. The
/// driver does not know of the extra `SSLRequest` packet, so later sequence numbers are shifted by
/// one.
async fn forward_login(
    client: &mut Stream,
    mut server: Stream,
    tls: Option<Arc<ClientConfig>>,
    host: &str,
) -> io::Result<Stream> {
    let (_, greeting) = read_packet(&mut server).await?;
    if !matches!(greeting.first(), Some(10 | 0xff)) {
        return Err(describe_violation("a greeting of another protocol"));
    }
    write_packet(client, 0, &greeting).await?;
    let (_, mut response) = read_packet(client).await?;
    let shift = u8::from(tls.is_some());
    if let Some(tls) = tls {
        // In the greeting, the capability flags follow the version's NUL, a connection id of 4
        // bytes, 8 bytes of the nonce, and a filler byte.
        let flags = greeting.iter().skip_while(|byte| **byte != 0).nth(15);
        if flags.is_none_or(|flags| flags & SSL_FLAG == 0) || response.len() < SSL_REQUEST_BYTES {
            return Err(io::Error::other(
                Error::transient("the server does not offer TLS")
                    .with_remedy("turn it on there, or add ssl-mode=DISABLED to url"),
            ));
        }
        response[1] |= SSL_FLAG;
        write_packet(&mut server, 1, &response[..SSL_REQUEST_BYTES]).await?;
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        server = Box::new(TlsConnector::from(tls).connect(name, server).await?);
    }
    write_packet(&mut server, 1 + shift, &response).await?;
    for _ in 0..MAX_LOGIN_ANSWERS {
        let (number, answer) = read_packet(&mut server).await?;
        write_packet(client, number.wrapping_sub(shift), &answer).await?;
        match answer[..] {
            [0x00 | 0xff, ..] => return Ok(server),
            // `caching_sha2_password` found the password in its cache. The server's OK packet
            // follows without a reply from the client.
            [0x01, 0x03] => {}
            _ => {
                let (number, reply) = read_packet(client).await?;
                write_packet(&mut server, number.wrapping_add(shift), &reply).await?;
            }
        }
    }
    Err(describe_violation("a login that does not end"))
}

async fn read_packet(stream: &mut Stream) -> io::Result<(u8, Vec<u8>)> {
    let head = stream.read_u32_le().await?;
    let length = (head & 0xff_ffff) as usize;
    if length > MAX_LOGIN_BYTES / MAX_LOGIN_ANSWERS {
        return Err(describe_violation("a packet that is too long for a login"));
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;
    Ok((head.to_le_bytes()[3], body))
}

async fn write_packet(stream: &mut Stream, number: u8, body: &[u8]) -> io::Result<()> {
    let packet = [&body.len().to_le_bytes()[..3], &[number], body].concat();
    stream.write_all(&packet).await?;
    stream.flush().await
}
