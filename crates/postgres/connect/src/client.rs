//! Logs in with the driver, `tokio_postgres`, over a connection whose filter limits the size of the
//! server's messages (`rules.rs`).
//!
//! Invariant: the driver reads no byte that has not passed the filter.

use std::future::{Ready, ready};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use postrider_transport::{AnswerLimit, Filter, FrameScanner, Stream};
use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::task::JoinSet;
use tokio_postgres::config::{SslMode, SslNegotiation};
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};
use tokio_postgres::{Client, Config, Error};

use crate::channel::Channel;
use crate::rules::ResponseRules;

/// The size of the read buffer. The driver reads 8 KiB at a time, which would cost a system call
/// for every 30 rows of a backlog.
const READ_BYTES: usize = 64 << 10;

/// The background task that does the I/O of one client. Dropping it closes the connection.
pub struct ClientTask {
    /// Limits the size of the server's answers to this client.
    pub limit: AnswerLimit,
    task: JoinSet<()>,
}

impl ClientTask {
    /// Waits until the driver has ended the session, as it does once its client is dropped.
    pub async fn finish(mut self) {
        self.task.join_next().await;
    }
}

/// Logs in over `channel` for SQL statements. If the server sends a message or an answer that is
/// too long (`rules.rs`), the connection is closed.
///
/// # Errors
/// The driver's error, which [`connect_error`](crate::error::connect_error) converts.
pub async fn log_in(channel: Channel, config: &Config) -> Result<(Client, ClientTask), Error> {
    let limit = AnswerLimit::default();
    let scanner = FrameScanner::new(ResponseRules::new(limit.clone()));
    let (stream, filter) =
        Filter::new(BufReader::with_capacity(READ_BYTES, channel.stream), scanner);
    let established = ConnectedStream { stream, certificate_hash: channel.certificate_hash };
    // In this mode the driver sends no request for TLS, and takes the connector's stream as it is.
    let mut config = config.clone();
    config.ssl_mode(SslMode::Require).ssl_negotiation(SslNegotiation::Direct);
    let (client, connection) = config.connect_raw(tokio::io::empty(), established).await?;
    filter.finish_login();
    let mut task = JoinSet::new();
    task.spawn(async move {
        // If the filter refused a message, its reason is logged here, because waiting calls learn
        // only that the connection is closed.
        if connection.await.is_err()
            && let Some(error) = filter.error()
        {
            tracing::warn!(
                event = "postgres_connection_closed",
                %error,
                "closed a connection to PostgreSQL"
            );
        }
    });
    Ok((client, ClientTask { limit, task }))
}

/// An open connection that poses as a TLS connector, to give the driver its channel binding.
struct ConnectedStream {
    stream: Filter<BufReader<Stream>>,
    certificate_hash: Option<Vec<u8>>,
}

impl<S> TlsConnect<S> for ConnectedStream {
    type Stream = Self;
    type Error = io::Error;
    type Future = Ready<io::Result<Self>>;

    fn connect(self, _: S) -> Self::Future {
        ready(Ok(self))
    }
}

impl TlsStream for ConnectedStream {
    fn channel_binding(&self) -> ChannelBinding {
        let hash = self.certificate_hash.clone();
        hash.map_or_else(ChannelBinding::none, ChannelBinding::tls_server_end_point)
    }
}

impl AsyncRead for ConnectedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, into)
    }
}

impl AsyncWrite for ConnectedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
