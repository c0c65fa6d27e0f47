//! An HTTP/1.1 server for an axum router, with timeouts, limits, and checks of `Host` and `Origin`.

pub use postrider_http::{ServerOptions, serve};
