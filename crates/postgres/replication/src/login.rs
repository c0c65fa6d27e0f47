//! Connects to a host and authenticates for replication, which the SQL driver does not support.
//!
//! Invariant: a password is sent in clear text only over TLS or a local connection, and no error
//! contains it.

use std::io;

use bytes::{Buf, Bytes, BytesMut};
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{
    ChannelBinding, SCRAM_SHA_256, SCRAM_SHA_256_PLUS, ScramSha256,
};
use postgres_protocol::message::frontend;
use postrider_core::{Error, ErrorKind, Result};
pub(crate) use postrider_postgres_connect::AsyncStream as Stream;
use postrider_postgres_connect::codes;
use postrider_postgres_connect::error::{
    LOGIN_AS_ASKED, ServerError, code_of, connect_io_error, diagnosed_error,
};
use postrider_postgres_connect::{Channel, Host, format_text_settings};
use tokio_postgres::Config;
use tokio_postgres::config::ChannelBinding as Binding;

use crate::error::replication_error;
use crate::frames::{self, FrameError, FramedStream, Message};

/// The settings of a replication session. Timeouts are off, because a new slot's snapshot lives in
/// a transaction that stays idle while the snapshot is used. Keepalives notice a client that has
/// vanished. There is no `tcp_user_timeout`, because a client may stop reading for a while.
const SETTINGS: &str = "-c idle_session_timeout=0 \
    -c idle_in_transaction_session_timeout=0 -c statement_timeout=0 \
    -c lock_timeout=0 -c tcp_keepalives_idle=10 \
    -c tcp_keepalives_interval=5 -c tcp_keepalives_count=4 \
    -c search_path=pg_catalog,pg_temp";

/// Makes the server cancel a command whose client has vanished. A server on Windows refuses it.
const CLIENT_CHECK: &str = " -c client_connection_check_interval=1000";
const INVALID_SETTING: &str = "22023";

/// The most messages that a server may send between authentication and `ReadyForQuery`.
const GREETING_MESSAGES_MAX: u32 = 1_000;

/// A connection that has passed authentication.
pub(crate) struct AuthenticatedConnection {
    pub(crate) frames: FramedStream<Box<dyn Stream>>,
    /// The server's version, in the form of `server_version_num`.
    pub(crate) version: u32,
    /// The id of the server process.
    pub(crate) pid: u32,
}

/// Connects and authenticates.
///
/// # Errors
/// The same errors as for a SQL connection, and `Permanent` behind a pooler without replication.
pub(crate) async fn log_in(host: &Host) -> Result<AuthenticatedConnection> {
    let attempt = |config: Config| async move {
        match start_session(host, &config, CLIENT_CHECK).await {
            Err(error) if code_of(&error) == Some(INVALID_SETTING) => {
                start_session(host, &config, "").await
            }
            other => other,
        }
    };
    host.log_in(attempt).await
}

async fn start_session(
    host: &Host,
    config: &Config,
    check: &str,
) -> Result<AuthenticatedConnection> {
    let name = host.place.name.as_str();
    let channel = Channel::open(host).await?;
    let user = match config.get_user() {
        Some(user) => user.to_owned(),
        None => whoami::username().map_err(|error| {
            Error::permanent(
                "url: the user is missing, and the operating system's user name is unknown",
            )
            .with_remedy("add a user to the url")
            .with_source(error)
        })?,
    };
    let texts = format_text_settings(" -c ", "");
    let options = format!("{} {SETTINGS}{check}{texts}", config.get_options().unwrap_or_default());
    let mut parameters = vec![
        ("user", user.as_str()),
        ("client_encoding", "UTF8"),
        ("replication", "database"),
        ("options", options.as_str()),
    ];
    parameters.extend(config.get_dbname().map(|name| ("database", name)));
    parameters.extend(config.get_application_name().map(|name| ("application_name", name)));
    let mut session = Handshake {
        name,
        config,
        user: &user,
        is_private: channel.is_local || channel.has_tls,
        certificate: channel.certificate_hash,
        tls: channel.has_tls,
        frames: FramedStream::new(channel.stream),
    };
    session.frames.allow_bytes(frames::MAX_LOGIN_BYTES);
    session.send(|output| frontend::startup_message(parameters, output)).await?;
    session.authenticate().await?;
    session.read_greeting().await
}

fn refusal_error(name: &str, problem: &str) -> Error {
    Error::permanent(format!("connect to {name}: {problem}"))
}

/// Returns the error for a pooler that does not support replication.
pub(crate) fn pooler_error(name: &str) -> Error {
    refusal_error(name, "logical replication does not work through this pooler (PgBouncer?)")
        .with_remedy("connect to the server directly")
        .with_code(codes::WAL_POOLER)
}

/// A connection during startup and authentication.
struct Handshake<'a> {
    name: &'a str,
    config: &'a Config,
    user: &'a str,
    /// Whether the connection is local or encrypted, so that a clear-text password may be sent.
    is_private: bool,
    certificate: Option<Vec<u8>>,
    tls: bool,
    frames: FramedStream<Box<dyn Stream>>,
}

impl Handshake<'_> {
    async fn send(&mut self, put: impl FnOnce(&mut BytesMut) -> io::Result<()>) -> Result<()> {
        // Encoding a message fails only if a text contains a zero byte.
        let unwritable = |error| {
            refusal_error(self.name, "a value in the url contains a zero byte").with_source(error)
        };
        put(self.frames.output()).map_err(unwritable)?;
        self.frames.flush().await.map_err(|error| connect_io_error(self.name, error))
    }

    /// Returns the next message, skipping notices. An error from the server becomes `Err`.
    async fn read_message(&mut self) -> Result<Message> {
        loop {
            let (tag, body) = self.frames.read_message().await.map_err(|broken| match broken {
                FrameError::Io(error) => connect_io_error(self.name, error),
                FrameError::Corrupt(error) => self.protocol_error().with_source(error),
            })?;
            match tag {
                frames::NOTICE => {}
                frames::ERROR => return Err(self.login_error(frames::parse_server_error(&body)?)),
                _ => return Ok((tag, body)),
            }
        }
    }

    fn login_error(&self, error: ServerError) -> Error {
        match error.code.as_str() {
            // PgBouncer gives this code for an unknown startup parameter, such as `replication`.
            "08P01" => pooler_error(self.name).with_source(error),
            // Neon forwards PgBouncer's refusal, but with the code that it uses for every error.
            "XX000" if error.message.starts_with("unsupported startup parameter") => {
                pooler_error(self.name).with_source(error)
            }
            INVALID_SETTING => {
                refusal_error(self.name, "the server refused a setting").with_source(error)
            }
            _ => replication_error(&format!("connect to {}", self.name), error),
        }
    }

    fn protocol_error(&self) -> Error {
        refusal_error(self.name, "the server does not answer like a supported PostgreSQL")
            .with_remedy("check host and port")
    }

    fn auth_method_error(&self) -> Error {
        diagnosed_error(&format!("connect to {}", self.name), LOGIN_AS_ASKED)
            .with_code(codes::NET_LOGIN)
    }

    async fn authenticate(&mut self) -> Result<()> {
        let (kind, mut body) = self.read_auth_request().await?;
        if kind == 0 {
            return self.check_binding_optional();
        }
        let password = self.config.get_password().ok_or_else(|| self.auth_method_error())?.to_vec();
        match kind {
            3 => {
                self.check_binding_optional()?;
                if !self.is_private {
                    let problem = "the server asks for the password in clear text, and the \
                                   connection is not encrypted";
                    return Err(refusal_error(self.name, problem).with_remedy(
                        "use TLS (sslmode=verify-full), or set scram-sha-256 in pg_hba.conf",
                    ));
                }
                self.send(|output| frontend::password_message(&password, output)).await?;
            }
            5 if body.len() == 4 => {
                self.check_binding_optional()?;
                let salt = body.get_u32().to_be_bytes();
                let hash = md5_hash(self.user.as_bytes(), &password, salt);
                self.send(|output| frontend::password_message(hash.as_bytes(), output)).await?;
            }
            10 => self.authenticate_scram(&password, &body).await?,
            _ => return Err(self.auth_method_error()),
        }
        match self.read_auth_request().await? {
            (0, _) => Ok(()),
            _ => Err(self.protocol_error()),
        }
    }

    /// Reads the server's authentication request: its code and its data.
    async fn read_auth_request(&mut self) -> Result<(u32, Bytes)> {
        match self.read_message().await? {
            (b'R', mut body) if body.len() >= 4 => Ok((body.get_u32(), body)),
            _ => Err(self.protocol_error()),
        }
    }

    /// Fails if the URL requires channel binding. Call it for each method that has no channel
    /// binding.
    fn check_binding_optional(&self) -> Result<()> {
        match self.config.get_channel_binding() {
            Binding::Require => Err(self.auth_method_error()),
            _ => Ok(()),
        }
    }

    async fn authenticate_scram(&mut self, password: &[u8], body: &[u8]) -> Result<()> {
        let offered: Vec<_> = body.split(|byte| *byte == 0).collect();
        let offers = |mechanism: &str| offered.contains(&mechanism.as_bytes());
        let wanted = self.config.get_channel_binding() != Binding::Disable;
        let can_bind = wanted && self.tls;
        let (mechanism, binding) = match self.certificate.take() {
            Some(hash) if can_bind && offers(SCRAM_SHA_256_PLUS) => {
                (SCRAM_SHA_256_PLUS, ChannelBinding::tls_server_end_point(hash))
            }
            // This tells the server that the client supports channel binding. If an attacker has
            // removed the server's offer, the server then refuses the login.
            Some(_) if can_bind => (SCRAM_SHA_256, ChannelBinding::unrequested()),
            _ => (SCRAM_SHA_256, ChannelBinding::unsupported()),
        };
        if !offers(mechanism) {
            return Err(self.auth_method_error());
        }
        if mechanism == SCRAM_SHA_256 {
            self.check_binding_optional()?;
        }
        let mut scram = ScramSha256::new(password, binding);
        let first = scram.message().to_vec();
        self.send(|output| frontend::sasl_initial_response(mechanism, &first, output)).await?;
        let (11, challenge) = self.read_auth_request().await? else {
            return Err(self.protocol_error());
        };
        scram.update(&challenge).map_err(|error| self.server_proof_error(error))?;
        let proof = scram.message().to_vec();
        self.send(|output| frontend::sasl_response(&proof, output)).await?;
        let (12, verdict) = self.read_auth_request().await? else {
            return Err(self.protocol_error());
        };
        scram.finish(&verdict).map_err(|error| self.server_proof_error(error))
    }

    fn server_proof_error(&self, error: io::Error) -> Error {
        refusal_error(self.name, "the server could not prove that it knows the password")
            .with_remedy("check that this is the right server")
            .with_source(error)
    }

    async fn read_greeting(mut self) -> Result<AuthenticatedConnection> {
        let mut version = None;
        let mut pid = 0;
        for _ in 0..GREETING_MESSAGES_MAX {
            let (tag, body) = self.read_message().await?;
            match tag {
                frames::PARAMETER => {
                    let (name, rest) = frames::split_text(&body)?;
                    if name == "server_version" {
                        version = parse_version(&frames::split_text(rest)?.0);
                    }
                }
                frames::KEY_DATA => {
                    pid = body.first_chunk().map_or(0, |number| u32::from_be_bytes(*number));
                }
                frames::READY => {
                    let version = version.ok_or_else(|| self.protocol_error())?;
                    return Ok(AuthenticatedConnection { frames: self.frames, version, pid });
                }
                _ => {}
            }
        }
        Err(self.protocol_error())
    }
}

/// Parses a version: `15.18 (Debian 15.18-0+deb12u1)` is 150018, `18beta1` is 180000.
fn parse_version(text: &str) -> Option<u32> {
    let mut numbers = text.split(|letter: char| !letter.is_ascii_digit());
    let major: u32 = numbers.next()?.parse().ok()?;
    let minor = match text.trim_start_matches(|letter: char| letter.is_ascii_digit()) {
        rest if rest.starts_with('.') => numbers.next()?.parse().ok()?,
        _ => 0,
    };
    (major < 10_000 && minor < 10_000).then_some(major * 10_000 + minor)
}

/// Returns whether a login failed because the other side does not support replication.
pub(crate) fn is_replication_unsupported(error: &Error) -> bool {
    // A pooler that drops the parameter `replication` passes the command on as SQL, which gives a
    // syntax error.
    error.kind() == ErrorKind::Permanent && code_of(error) == Some("42601")
}

#[cfg(test)]
mod tests;
