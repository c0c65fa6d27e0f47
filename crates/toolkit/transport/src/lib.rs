//! How stores and sinks reach a server: TLS, tokens, sockets and shared connections.
//!
//! **This crate is internal.** Depend on `postrider` or `postrider-app` instead.
//!
//! Invariant: a TLS setting means the same in every adapter, because only this crate interprets it.

mod allowance;
mod answer;
mod auth;
mod config;
mod connection;
pub mod connection_string;
mod error;
pub mod fields;
mod filter;
mod liveness;
pub mod outcomes;
mod plain_text;
mod race;
mod reload;
mod scanner;
mod socket;
mod tcp;
pub mod tls;
mod verifier;

pub use allowance::Allowance;
pub use answer::{AnswerLimit, AnswerSize, MAX_ANSWER_BYTES};
pub use auth::{AccessToken, Audience, AuthConfig, AuthMethod, Credential};
pub use config::TlsConfig;
pub use connection::SharedConnection;
pub use error::{find_code, find_trust_error, list_causes, network_error};
pub use filter::{Filter, FilterHandle, MAX_LOGIN_BYTES, describe_violation};
pub use liveness::Liveness;
pub use plain_text::{check_plain_text, is_loopback, normalize_host};
pub use race::{SERVER_HEAD_START, race_attempts};
pub use reload::{Reload, Reloading};
pub use scanner::{FrameBody, FrameRules, FrameScanner, Scanner, Violation};
pub use socket::{AsyncStream, CutOnDrop, Cutter, Socket, Stream};
pub use tcp::{connect_tcp, connect_to_any, describe_network_error};
