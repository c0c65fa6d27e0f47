//! The flags of `serve`.
//!
//! Invariant: no flag grants access to the feed; only the configuration file does.

use std::net::SocketAddr;

use clap::Args;
use postrider_host::config::parse_listen;

const EXAMPLES: &str = r#"Examples:
  In postrider.toml:
    [[serve.reader]]
    name = "billing"
    token = "env:BILLING_TOKEN"
    topics = "orders"

  postrider serve
  curl -N -H "Authorization: Bearer $BILLING_TOKEN" http://127.0.0.1:9181/feed/sse

postrider run serves the feed, too, if the file has [serve] or a reader."#;

/// The flags of `serve`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ServeArgs {
    /// The admin listener's address; overrides [admin] listen
    #[arg(long, value_name = "ADDRESS", value_parser = parse_listen)]
    pub(crate) admin: Option<SocketAddr>,
}
