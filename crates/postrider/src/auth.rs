//! Logins with a token in place of a stored password.
//!
//! Pass an [`AuthConfig`] as the `login` of a store or sink. A [`Credential`] gives the same tokens
//! to your own connections.

pub use postrider_transport::{AccessToken, Audience, AuthConfig, AuthMethod, Credential};
