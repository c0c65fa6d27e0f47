//! Logins with a token in place of a stored password.
//!
//! Invariant: no token and no client secret is in an error, a log line or `Debug`.

mod audience;
#[cfg(feature = "aws")]
mod aws;
mod config;
mod credential;
#[cfg(feature = "entra")]
mod entra;
mod error;
#[cfg(feature = "oauth")]
mod exchange;
mod local;
#[cfg(feature = "oauth")]
mod oauth;
mod source;
mod token;

pub use audience::Audience;
pub use config::{AuthConfig, AuthMethod};
pub use credential::Credential;
pub use token::AccessToken;
