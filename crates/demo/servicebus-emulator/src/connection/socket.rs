//! A client's connection: AMQP directly over TCP, or inside a WebSocket on the same port.
//!
//! Invariant: a WebSocket is accepted only at the service's path and with its subprotocol.

use std::io;

use bytes::BytesMut;
use futures_util::{SinkExt, StreamExt};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::server::{ErrorResponse, Request, Response};
use tokio_tungstenite::tungstenite::http::header::SEC_WEBSOCKET_PROTOCOL;
use tokio_tungstenite::tungstenite::http::{HeaderValue, StatusCode};
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tokio_tungstenite::{WebSocketStream, accept_hdr_async_with_config};

const PATH: &str = "/$servicebus/websocket";
const SUBPROTOCOL: &str = "AMQPWSB10";
/// The largest WebSocket message, and the most bytes that wait to be written.
const MESSAGE_BYTES_MAX: usize = 4 << 20;
/// The size of the messages that the emulator writes.
const WRITE_BYTES: usize = 64 << 10;

/// A client's socket: plain TCP or a WebSocket.
pub(super) enum Socket {
    Tcp(TcpStream),
    Web(Box<WebSocketStream<TcpStream>>),
}

impl Socket {
    /// Waits for the client's first byte. If that starts an HTTP `GET`, it performs the WebSocket
    /// handshake.
    pub(super) async fn accept(stream: TcpStream) -> io::Result<Self> {
        let mut first = [0];
        stream.peek(&mut first).await?;
        if first != *b"G" {
            return Ok(Self::Tcp(stream));
        }
        let limits = WebSocketConfig::default()
            .max_frame_size(Some(MESSAGE_BYTES_MAX))
            .max_message_size(Some(MESSAGE_BYTES_MAX))
            .max_write_buffer_size(MESSAGE_BYTES_MAX);
        let accepted = accept_hdr_async_with_config(stream, answer_handshake, Some(limits)).await;
        Ok(Self::Web(Box::new(accepted.map_err(io::Error::other)?)))
    }

    /// Appends the next bytes to `input`, and returns their number: 0 at the end. Cancel-safe.
    pub(super) async fn read(&mut self, input: &mut BytesMut) -> io::Result<usize> {
        let messages = match self {
            Self::Tcp(stream) => return stream.read_buf(input).await,
            Self::Web(messages) => messages,
        };
        loop {
            match messages.next().await.transpose().map_err(io::Error::other)? {
                Some(Message::Binary(bytes)) if !bytes.is_empty() => {
                    input.extend_from_slice(&bytes);
                    return Ok(bytes.len());
                }
                Some(Message::Text(_)) => return Err(io::Error::other("a text message")),
                Some(_) => {}
                None => return Ok(0),
            }
        }
    }

    pub(super) async fn write(&mut self, output: &[u8]) -> io::Result<()> {
        let messages = match self {
            Self::Tcp(stream) => return stream.write_all(output).await,
            Self::Web(messages) => messages,
        };
        for part in output.chunks(WRITE_BYTES) {
            messages.send(part.into()).await.map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Closes the writing side of the socket.
    pub(super) async fn shut_down(&mut self) -> io::Result<()> {
        match self {
            Self::Tcp(stream) => stream.shutdown().await,
            Self::Web(messages) => SinkExt::close(messages).await.map_err(io::Error::other),
        }
    }
}

fn answer_handshake(request: &Request, mut response: Response) -> Result<Response, ErrorResponse> {
    let offered = request.headers().get_all(SEC_WEBSOCKET_PROTOCOL).iter();
    let mut offered =
        offered.filter_map(|list| list.to_str().ok()).flat_map(|list| list.split(','));
    let is_service_path = request.uri().path().trim_end_matches('/') == PATH;
    if is_service_path && offered.any(|name| name.trim() == SUBPROTOCOL) {
        response
            .headers_mut()
            .insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(SUBPROTOCOL));
        return Ok(response);
    }
    let mut refusal = ErrorResponse::new(Some(format!("Ask for {SUBPROTOCOL} at {PATH}.")));
    *refusal.status_mut() = StatusCode::BAD_REQUEST;
    Err(refusal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handshake_needs_the_path_and_the_subprotocol() {
        for (path, offered, is_accepted) in [
            (PATH, "amqp, AMQPWSB10", true),
            ("/$servicebus/websocket/", SUBPROTOCOL, true),
            (PATH, "chat", false),
            ("/", SUBPROTOCOL, false),
        ] {
            let request = Request::get(path).header(SEC_WEBSOCKET_PROTOCOL, offered).body(());
            let answer = answer_handshake(&request.expect("valid"), Response::default());
            assert_eq!(answer.is_ok(), is_accepted, "{path} {offered}");
        }
    }
}
