//! How the fault runner itself reaches PostgreSQL.

use postrider_servers::postgres::Server;

/// The application's database.
pub const DATABASE: &str = "app";

/// The slot and the publication, by the names that they have unless the configuration says other.
pub(crate) const SLOT: &str = "postrider_outbox";

/// The user behind everything.
pub(super) const USER: &str = "postgres";

/// The harness's own way to a server, on which it may write at any time.
pub fn direct_url(server: &Server) -> String {
    let options = "options=-c%20default_transaction_read_only%3Doff&connect_timeout=2";
    format!("{}?application_name=harness&{options}", server.url(USER, DATABASE))
}
